//! Attributes a region's bytes to volumes and snapshots. See docs/design/volumes.md.
//!
//! It reads only records that all releases write, and apply must not use it: the page maps of replicas may differ.

use alloc::vec::Vec;
use core::cmp::Reverse;

use polyfs_collections::{CompactSort as _, SortedMap};
use polyfs_schema::erasure::Block;
use polyfs_schema::ids::VolumeId;
use polyfs_schema::limits::PAGE_BYTES;
use polyfs_schema::old_pages::{OldChunkRecord, PageMask};
use polyfs_schema::records::key::{self, Kind};
use polyfs_schema::request::ChunkName;
use polyfs_schema::snapshot::{Era, OldRecord, RegionEra};
use polyfs_schema::stored::Stored as _;
use polyfs_schema::volume::space::Owner;

use crate::inode_usage;
use crate::snapshot::old_records;

/// A volume's spans grow with the square of its snapshots. Above this many, it keeps three for each snapshot.
const EXACT_SPANS_MAX: usize = 128;
/// Keeps a region within one frame. The smallest further rows count as overhead.
const ROWS_MAX: usize = 16_384;

/// The state of one scan. It must get all records in key order.
#[derive(Debug, Default)]
pub struct SpaceCounter {
    rows: SortedMap<Owner, u64>,
    overhead: u64,
    eras: SortedMap<VolumeId, RegionEra>,
    /// For each run of inodes in one volume: its first key without the kind.
    inode_runs: Vec<(Vec<u8>, VolumeId)>,
    /// The chunk of the previous old version.
    chunk: Option<ChunkName>,
    /// Its pages by the era of the last version that covered them, oldest first.
    layers: Vec<(Era, PageMask)>,
    /// Snapshots before this era read all of the chunk from old versions.
    covered_before: SortedMap<ChunkName, Era>,
    /// The key of the previous old record, split before its era.
    old_record: (Vec<u8>, Era),
}

impl SpaceCounter {
    /// Whether [`Self::add_record`] needs the pages that are stored under this key.
    #[must_use]
    pub fn needs_pages(key: &[u8]) -> bool {
        is_kind(key, Kind::OldChunk)
    }

    /// Counts a record. An undecodable one is overhead; fsck reports it.
    pub fn add_record(&mut self, key: &[u8], value: &[u8], pages: PageMask) {
        let owner = self.examine(key, value, pages).unwrap_or(Owner::Overhead);
        self.add(owner, (key.len() + value.len()) as u64);
    }

    /// Counts a page map, unless [`Self::add_record`] does.
    pub fn add_pages(&mut self, key: &[u8], pages: PageMask) {
        if let Some(chunk) = key::chunk_name(key).filter(|_| is_kind(key, Kind::Chunk)) {
            self.add(Owner::Files(chunk.volume()), bytes_of(pages));
        }
    }

    /// The bytes of each owner.
    #[must_use]
    pub fn finish(mut self) -> Vec<(Owner, u64)> {
        // Each volume's oldest reader, and its number of spans.
        let mut spans = SortedMap::<VolumeId, (Era, usize)>::new();
        for owner in self.rows.keys() {
            if let Owner::Snapshots { volume, first, .. } = owner {
                spans.entry(*volume).or_insert((*first, 0)).1 += 1;
            }
        }
        for (mut owner, bytes) in core::mem::take(&mut self.rows) {
            // The two newest readers still tell shared data from unique data. Fewer readers can only lower a total.
            // The oldest snapshot stays exact, because it is the likeliest to be one that no limit removes.
            if let Owner::Snapshots {
                volume,
                first,
                last,
            } = &mut owner
                && let (oldest, count) = spans[&*volume]
                && count > EXACT_SPANS_MAX
                && *first > oldest
                && let Some(previous) = self
                    .eras
                    .get(&*volume)
                    .and_then(|it| it.newest_before(*last))
            {
                *first = previous.max(*first);
            }
            self.add(owner, bytes);
        }
        let mut rows = Vec::from_iter(self.rows);
        if rows.len() > ROWS_MAX {
            rows.compact_sort_by_key(|(_, bytes)| Reverse(*bytes));
            self.overhead += rows.drain(ROWS_MAX..).map(|it| it.1).sum::<u64>();
        }
        rows.push((Owner::Overhead, self.overhead));
        rows.shrink_to_fit();
        rows
    }

    fn add(&mut self, owner: Owner, bytes: u64) {
        if owner == Owner::Overhead {
            self.overhead += bytes;
        } else if bytes > 0 {
            *self.rows.entry(owner).or_default() += bytes;
        }
    }

    /// Counts the data that a record refers to. Returns the owner of the record itself, unless it is overhead.
    fn examine(&mut self, key: &[u8], value: &[u8], pages: PageMask) -> Option<Owner> {
        let rest = key.get(1..)?;
        if is_kind(key, Kind::Era) {
            let volume = VolumeId(u32::from_be_bytes(*key.last_chunk()?));
            self.eras
                .insert(volume, RegionEra::from_stored(value).ok()?);
        } else if is_kind(key, Kind::Inode) {
            let (volume, _) = inode_usage(value);
            if self.inode_runs.last().is_none_or(|run| run.1 != volume) {
                self.inode_runs.push((rest.to_vec(), volume));
            }
        } else if is_kind(key, Kind::Inline) {
            let runs = self.inode_runs.partition_point(|run| run.0[..] <= *rest);
            return Some(Owner::Files(self.inode_runs[..runs].last()?.1));
        } else if is_kind(key, Kind::OldChunk) {
            let (chunk, era) = (key::chunk_name(key)?, Era(key::number(key, 3)?));
            let record = OldChunkRecord::from_stored(value).ok()?;
            self.add_old_chunk(chunk, era, record.covered(), pages);
        } else if is_kind(key, Kind::Block) {
            let (chunk, block) = (key::chunk_name(key)?, Block::from_stored(value).ok()?);
            let since = self.covered_before.get(&chunk).copied().unwrap_or_default();
            let owner = match block.deleted {
                Some(era) => self.readers(chunk.volume(), since, era),
                None => Owner::Files(chunk.volume()),
            };
            self.add(owner, block.layout?.length.into());
        } else if old_records::is_old(key) {
            let (stem, era) = key.split_last_chunk()?;
            let era = Era(u64::from_be_bytes(*era));
            let previous = core::mem::replace(&mut self.old_record, (stem.to_vec(), era));
            let since = if previous.0 == stem {
                previous.1
            } else {
                Era(0)
            };
            return Some(self.readers(OldRecord::from_stored(value).ok()?.volume, since, era));
        }
        None
    }

    /// A page is read by the snapshots between its version and the previous one that covers it.
    fn add_old_chunk(&mut self, chunk: ChunkName, era: Era, covered: PageMask, stored: PageMask) {
        if self.chunk.replace(chunk) != Some(chunk) {
            self.layers = [(Era(0), PageMask::ALL)].into();
        }
        for (since, pages) in core::mem::take(&mut self.layers) {
            let owner = self.readers(chunk.volume(), since, era);
            self.add(owner, bytes_of(pages.within(stored)));
            if pages.without(covered) != PageMask::NONE {
                self.layers.push((since, pages.without(covered)));
            }
        }
        self.layers.push((era, covered));
        if self.layers[0].0 > Era(0) {
            self.covered_before.insert(chunk, self.layers[0].0);
        }
    }

    /// The snapshots in `since..until` that may exist.
    fn readers(&self, volume: VolumeId, since: Era, until: Era) -> Owner {
        let unknown = RegionEra::default();
        let known = self.eras.get(&volume).unwrap_or(&unknown);
        let unlisted = since.max(known.list.until);
        let listed = known.list.kept.range(since..unlisted).next();
        let first = listed.copied().unwrap_or(unlisted);
        let last = known.newest_before(until).filter(|last| first <= *last);
        last.map_or(Owner::Overhead, |last| Owner::Snapshots {
            volume,
            first,
            last,
        })
    }
}

fn is_kind(key: &[u8], kind: Kind) -> bool {
    key.first() == Some(&(kind as u8))
}

fn bytes_of(pages: PageMask) -> u64 {
    u64::from(pages.count()) * PAGE_BYTES as u64
}

#[cfg(test)]
mod tests {
    use core::ops::Range;

    use polyfs_schema::old_pages::OldChunk;
    use polyfs_schema::place::Ino;
    use polyfs_schema::snapshot::SnapshotList;

    use super::*;

    /// Takes the kept snapshots and, for each version, its chunk, era and pages. Page 0 is a hole. Returns the first and last
    /// reader and the pages of each row.
    fn count(kept: &[u64], versions: &[(u64, u64, Range<u32>)]) -> Vec<[u64; 3]> {
        let (mut counter, era) = (SpaceCounter::default(), Era(100));
        let kept = kept.iter().copied().map(Era).collect();
        let list = SnapshotList {
            revision: 1,
            until: era,
            kept,
        };
        let known = RegionEra { era, list }.to_stored();
        counter.add_record(&key::era(VolumeId::DEFAULT), &known, PageMask::NONE);
        for (number, era, pages) in versions.iter().cloned() {
            let chunk = ChunkName {
                ino: Ino(7),
                version: 1,
                number,
            };
            let (key, pages) = (
                key::old_chunk(&OldChunk {
                    chunk,
                    era: Era(era),
                }),
                PageMask::of(pages),
            );
            let stored = pages.without(PageMask::of(0..1));
            counter.add_record(&key, &OldChunkRecord::Pages(pages).to_stored(), stored);
            counter.add_pages(&key, stored);
        }
        let row = |(owner, bytes)| match owner {
            Owner::Snapshots { first, last, .. } => Some([first.0, last.0, bytes / 4096]),
            Owner::Files(_) => panic!("old pages count as files"),
            Owner::Overhead => None,
        };
        counter.finish().into_iter().filter_map(row).collect()
    }

    #[test]
    fn a_page_belongs_to_the_snapshots_since_its_previous_version() {
        let versions = [(0, 1, 0..5), (0, 3, 3..10), (1, 2, 1..8)];
        assert_eq!(
            count(&[0, 1, 2], &versions),
            [[0, 0, 4], [0, 1, 7], [0, 2, 5], [1, 2, 2]]
        );
        assert_eq!(count(&[1], &versions), [[1, 1, 14]]);
        assert!(count(&[3], &versions).is_empty());
    }

    #[test]
    fn many_snapshots_take_three_rows_each_and_keep_their_totals() {
        let pairs = (1..=40).flat_map(|late| (1..late).map(move |early| [early, late]));
        let versions = (0..)
            .zip(pairs)
            .flat_map(|(chunk, eras)| eras.map(|era| (chunk, era, 1..2)));
        let rows = count(&Vec::from_iter(0..40), &Vec::from_iter(versions));
        assert!(rows.len() <= 120, "{rows:?}");
        assert_eq!(rows.iter().map(|it| it[2]).sum::<u64>(), 40 * 39);
        assert!(rows.contains(&[20, 20, 1]), "{rows:?}");
        assert!(rows.contains(&[0, 20, 19]), "{rows:?}");
    }
}
