//! What a mount remembers about sealed blocks between reads.

use alloc::collections::VecDeque;
use core::time::Duration;

use polyfs_collections::SortedMap;
use polyfs_schema::erasure::{Layout, ReadReply, SealedRead};
use polyfs_schema::ids::{Fence, SessionId};
use polyfs_schema::old_pages::PageMask;
use polyfs_schema::request::{ChunkName, ChunkRead, LogPosition, Request};
use polyfs_schema::time::Instant;

/// Enough for 8 GiB of file data.
const LAYOUTS_MAX: usize = 8192;
/// Failures that are further apart belong to separate outages.
const OUTAGE_GAP: Duration = Duration::from_secs(15);

type Validity = (SessionId, Fence, LogPosition);

/// A read that any replica may serve from a log position on.
#[derive(Clone, Copy, Debug)]
pub struct LayoutKey {
    read: ChunkRead,
    validity: Validity,
}

impl LayoutKey {
    /// The key of a request, if it is such a read.
    #[must_use]
    pub fn of(request: &Request) -> Option<Self> {
        let (position, read) = (request.body.read_position()?, request.body.chunk_read()?);
        Some(Self {
            read,
            validity: (request.header.session, read.fence, position),
        })
    }
}

/// Saves the round trip to the region. The cache acts as a follower that has stopped at a read's log position: that position
/// follows all writes to the bytes that are read, so each of them changes the key (P8).
#[derive(Debug, Default)]
pub struct LayoutCache {
    layouts: SortedMap<ChunkName, (Validity, Layout)>,
    oldest_first: VecDeque<ChunkName>,
}

impl LayoutCache {
    /// The reply that a follower would give.
    #[must_use]
    pub fn get(&self, key: &LayoutKey) -> Option<SealedRead> {
        let ChunkRead {
            chunk, offset, len, ..
        } = key.read;
        let (validity, layout) = self.layouts.get(&chunk)?;
        (*validity == key.validity).then(|| SealedRead {
            chunk,
            offset,
            len,
            layout: layout.clone(),
            overlay: PageMask::NONE,
            reply: ReadReply::Done,
        })
    }

    /// Keeps the layout that a replica has returned.
    pub fn insert(&mut self, key: &LayoutKey, layout: Layout) {
        if self
            .layouts
            .insert(key.read.chunk, (key.validity, layout))
            .is_none()
        {
            self.oldest_first.push_back(key.read.chunk);
        }
        if self.oldest_first.len() > LAYOUTS_MAX
            && let Some(oldest) = self.oldest_first.pop_front()
        {
            self.layouts.remove(&oldest);
        }
    }

    /// Drops a layout whose shards may have moved.
    pub fn remove(&mut self, chunk: ChunkName) {
        self.layouts.remove(&chunk);
    }
}

/// The first and the latest failure of each block that is unreadable at present.
#[derive(Debug, Default)]
pub struct Outages(SortedMap<ChunkName, (Instant, Instant)>);

impl Outages {
    /// Records a read that began at `began` and has failed. Returns how long the block has been unreadable.
    pub fn failed(&mut self, now: Instant, began: Instant, chunk: ChunkName) -> Duration {
        self.0.retain(|_, (_, latest)| began < *latest + OUTAGE_GAP);
        let (first, latest) = self.0.entry(chunk).or_insert((began, now));
        *latest = now;
        now.since(*first)
    }

    /// Records a successful read.
    pub fn end(&mut self, chunk: ChunkName) {
        self.0.remove(&chunk);
    }
}
