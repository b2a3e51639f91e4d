//! Chunk data that was prefetched for requests.
//!
//! A reader thread fetches the bytes. The group's task uses them only if the chunk's page map is unchanged. They live
//! as long as their request. Memory is bounded: data that does not fit is read again.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use bytes::Bytes;
use parking_lot::Mutex;
use polyfs_schema::ids::Lineage;
use polyfs_store::extents::PageMap;

/// The most prefetched bytes of one group.
const WAITING_BYTES_MAX: usize = 32 << 20;

/// A range of a chunk.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Part {
    pub(crate) lineage: Lineage,
    pub(crate) key: Vec<u8>,
    pub(crate) offset: u64,
    pub(crate) len: usize,
}

/// Prefetched bytes, and the page map that they were read with.
#[derive(Debug)]
pub struct Fetched {
    part: Part,
    map: Arc<PageMap>,
    bytes: Bytes,
    _room: Reservation,
}

/// A reservation of memory, released when it is dropped.
#[derive(Debug)]
struct Reservation {
    bytes: usize,
    taken: Arc<AtomicUsize>,
}

impl Drop for Reservation {
    fn drop(&mut self) {
        self.taken.fetch_sub(self.bytes, Ordering::AcqRel);
    }
}

/// What one group has fetched.
#[derive(Debug, Default)]
pub struct Waiting {
    taken: Arc<AtomicUsize>,
    /// The data of the requests that are being handled.
    offered: Mutex<Vec<Fetched>>,
}

impl Waiting {
    /// Keeps bytes that were read with `map`, if they fit.
    pub(crate) fn hold(&self, part: Part, map: Arc<PageMap>, bytes: Bytes) -> Option<Fetched> {
        let room = Reservation {
            bytes: bytes.len(),
            taken: Arc::clone(&self.taken),
        };
        let before = self.taken.fetch_add(room.bytes, Ordering::AcqRel);
        (before + room.bytes <= WAITING_BYTES_MAX).then_some(Fetched {
            part,
            map,
            bytes,
            _room: room,
        })
    }

    /// Offers the data for the next requests, and drops what earlier ones left.
    pub fn offer(&self, fetched: Vec<Fetched>) {
        *self.offered.lock() = fetched;
    }

    /// Hands out what was read of `part`, if its chunk still has this map.
    pub fn take(&self, part: &Part, map: &PageMap) -> Option<Bytes> {
        let mut offered = self.offered.lock();
        let fits = |fetched: &Fetched| fetched.part == *part && *fetched.map == *map;
        let place = offered.iter().position(fits)?;
        Some(offered.swap_remove(place).bytes)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn part(offset: u64) -> Part {
        Part {
            lineage: Lineage(7),
            key: b"chunk".to_vec(),
            offset,
            len: 4,
        }
    }

    fn other_map() -> PageMap {
        let piece = polyfs_store::extents::Piece {
            page: 3,
            file: 0,
            block: 9,
            crcs: vec![[1; 4]],
        };
        PageMap::of(&[piece])
    }

    fn hold(
        waiting: &Waiting,
        offset: u64,
        map: &PageMap,
        bytes: &'static [u8],
    ) -> Option<Fetched> {
        let map = Arc::new(map.clone());
        waiting.hold(part(offset), map, Bytes::from_static(bytes))
    }

    #[test]
    fn prefetched_bytes_are_used_once_and_only_with_their_page_map() {
        let (waiting, map) = (Waiting::default(), PageMap::default());
        let fetched = [
            hold(&waiting, 0, &other_map(), b"gone"),
            hold(&waiting, 0, &map, b"here"),
        ];
        waiting.offer(fetched.into_iter().flatten().collect());
        assert_eq!(waiting.take(&part(4), &map), None);
        assert_eq!(waiting.take(&part(0), &map).as_deref(), Some(&b"here"[..]));
        assert_eq!(waiting.take(&part(0), &map), None);
        waiting.offer(Vec::new());
        assert_eq!(waiting.take(&part(0), &other_map()), None);
    }

    #[test]
    fn prefetching_is_bounded_and_releases_its_memory() {
        static HALF: [u8; WAITING_BYTES_MAX / 2] = [0; WAITING_BYTES_MAX / 2];
        let (waiting, map) = (Waiting::default(), PageMap::default());
        let first = hold(&waiting, 0, &map, &HALF).expect("there is room");
        let second = hold(&waiting, 1, &map, &HALF).expect("there is room");
        assert!(hold(&waiting, 2, &map, b"more").is_none());
        drop(first);
        assert!(hold(&waiting, 2, &map, b"more").is_some());
        waiting.offer(vec![second]);
        waiting.offer(Vec::new());
        assert_eq!(waiting.taken.load(Ordering::Acquire), 0);
    }
}
