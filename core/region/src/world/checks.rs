//! Compares the regions with the model.

use alloc::collections::{BTreeMap, BTreeSet};
use alloc::vec;
use alloc::vec::Vec;

use bytes::Bytes;
use polyfs_schema::error::FsError;
use polyfs_schema::ids::{Fence, VolumeId};
use polyfs_schema::old_pages::PageMask;
use polyfs_schema::request::{ChunkName, ChunkRead, DataQuery, DataReply};
use polyfs_schema::snapshot::{Era, VolumeEra};

use super::{Chunks, PAGE, PAGES, SPAN, World};
use crate::erasure::sealed;
use crate::query::{self, DataFound};
use crate::snapshot::{changed_pages, old_pages};

/// Which pages a query for changes must report.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Reported {
    /// At least those whose bytes differ. Zeroing the unwritten rest of a sealed block changes none.
    Different,
    /// At least those that a write has touched.
    Touched,
    /// Those that a write has touched, and no other.
    OnlyTouched,
}

impl World {
    /// Reads the live chunk, or that of a snapshot.
    pub(crate) fn read(
        &self,
        at: Option<Era>,
        chunk: ChunkName,
        (offset, len): (u32, u32),
        absent_is_hole: bool,
    ) -> DataFound {
        let (state, position) = (&self.regions[self.region_of(chunk)], None);
        let read = ChunkRead {
            chunk,
            fence: Fence(0),
            offset,
            len,
            absent_is_hole,
        };
        let found = match at {
            Some(era) => old_pages::read(state, era, &read),
            None => query::data(state, &DataQuery::ReadAt { read, position }),
        };
        found.unwrap()
    }

    /// As a client reads: a sealed block comes from its holders. `None` if the chunk is absent.
    fn content(
        &mut self,
        at: Option<Era>,
        chunk: ChunkName,
        (offset, len): (u32, u32),
    ) -> Option<Bytes> {
        let (reply, payload) = match self.read(at, chunk, (offset, len), false) {
            DataFound::Reply(DataReply::Sealed(reply), payload) => (reply, payload),
            DataFound::Reply(DataReply::Done, payload) => return Some(payload),
            DataFound::Error(FsError::Io) => return None,
            other @ (DataFound::Reply(..)
            | DataFound::Error(_)
            | DataFound::Refused(_)
            | DataFound::RaiseFence { .. }) => panic!("unexpected {other:?}"),
        };
        self.covered
            .extend((!payload.is_empty()).then_some("overlay"));
        self.covered
            .extend((!self.live.contains_key(&chunk)).then_some("deleted block"));
        let block =
            Bytes::from([&self.fetch(chunk, &reply.layout)[..], &[0; SPAN as usize]].concat());
        reply.merge(
            block.slice(offset as usize..(offset + len) as usize),
            &payload,
        )
    }

    /// Checks a range of every chunk in every snapshot, the changes between snapshots, and the shards.
    pub(crate) fn check(&mut self, range: (u32, u32)) {
        let eras = Vec::from_iter(self.snapshots.keys().copied().map(Some).chain([None]));
        for chunk in self.names.clone() {
            for &at in &eras {
                let found = self.content(at, chunk, range);
                let content = at
                    .map_or(&self.live, |era| &self.snapshots[&era])
                    .get(&chunk);
                let expected = content.map(|it| &it.bytes[range.0 as usize..][..range.1 as usize]);
                assert!(
                    found.as_deref() == expected,
                    "a read changed: {chunk:?} at {at:?}"
                );
            }
        }
        self.check_changes(&self.snapshots, Reported::Different);
        let mut owned = BTreeSet::new();
        for state in &self.regions {
            assert_eq!(sealed::audit(state), Ok(vec![]));
            for (chunk, block) in sealed::blocks(state, None, usize::MAX).unwrap() {
                owned.extend(block.owned(chunk).map(|(id, _)| id));
            }
        }
        assert!(
            self.shards.keys().all(|it| owned.contains(it)),
            "a shard leaked"
        );
    }

    pub(crate) fn changed(&self, since: Era, era: Era, chunk: ChunkName) -> DataFound {
        let (state, volume) = (&self.regions[self.region_of(chunk)], VolumeId::DEFAULT);
        changed_pages::query(state, VolumeEra { volume, era }, &[(chunk, since)]).unwrap()
    }

    /// Checks that each snapshot reports all its pages with data.
    fn check_stored_pages(&self) {
        for (&era, chunks) in &self.snapshots {
            for (chunk, content) in chunks {
                let (state, volume) = (&self.regions[self.region_of(*chunk)], VolumeId::DEFAULT);
                let found = changed_pages::stored(state, VolumeEra { volume, era }, chunk);
                let DataFound::Reply(DataReply::Changed(masks), _) = found.unwrap() else {
                    panic!("no response for {chunk:?}");
                };
                for page in PageMask::of(0..PAGES).without(masks[0]).ranges().flatten() {
                    let is_zeros = content.page(page.into()).iter().all(|it| *it == 0);
                    assert!(is_zeros, "page {page} of {chunk:?} is missed at {era:?}");
                }
            }
        }
    }

    /// Checks the changes between each of `bases` and every later snapshot.
    pub(crate) fn check_changes(&self, bases: &BTreeMap<Era, Chunks>, rule: Reported) {
        self.check_stored_pages();
        for (since, earlier) in bases {
            for (era, later) in self.snapshots.range(since.next()..) {
                for (chunk, content) in later {
                    let touched = (0..PAGES).filter(|&page| match rule {
                        Reported::Different => {
                            content.page(page)
                                != earlier
                                    .get(chunk)
                                    .map_or(&[0; PAGE as usize][..], |it| it.page(page))
                        }
                        Reported::Touched | Reported::OnlyTouched => {
                            content.is_other_version(earlier.get(chunk), page)
                        }
                    });
                    let touched = touched.fold(PageMask::NONE, |all, page| {
                        all.with(PageMask::of(page..page + 1))
                    });
                    let DataFound::Reply(DataReply::Changed(masks), _) =
                        self.changed(*since, *era, *chunk)
                    else {
                        panic!("no response for {chunk:?}");
                    };
                    let is_covered = touched.without(masks[0]) == PageMask::NONE;
                    assert!(is_covered, "a change is missed: {since:?} to {era:?}");
                    if rule == Reported::OnlyTouched {
                        let reported = masks[0].within(PageMask::of(0..PAGES));
                        assert_eq!(reported, touched, "{since:?} to {era:?}");
                    }
                }
            }
        }
    }

    /// The number of page versions that only snapshots read.
    pub(crate) fn old_page_count(&self) -> usize {
        let mut needed = BTreeSet::new();
        for (chunk, content) in self.snapshots.values().flatten() {
            let old =
                (0..PAGES).filter(|page| content.is_other_version(self.live.get(chunk), *page));
            needed.extend(old.map(|page| (chunk, page, content.changes[page as usize])));
        }
        needed.len()
    }
}
