//! Reads records and chunks from the replicas of stopped nodes: the freshest first, another where that one is damaged.

use std::collections::BTreeMap;
use std::ops::Range;

use bytes::Bytes;
use polyfs_collections::{CompactSort as _, SortedMap};
use polyfs_recovery::{self as recovery, ReplicaSummary, Tile};
use polyfs_region::erasure::sealed;
use polyfs_region::lost;
use polyfs_region::offline::{self, Patch};
use polyfs_region::snapshot::old_pages;
use polyfs_schema::erasure::{ContentHash, Layout};
use polyfs_schema::ids::Lineage;
use polyfs_schema::kv::{KvError, KvRead};
use polyfs_schema::limits::PAGE_BYTES;
use polyfs_schema::place::{Ino, Place, Places};
use polyfs_schema::records::key::{self, Kind};
use polyfs_schema::request::{ChunkName, Space};
use polyfs_schema::snapshot::Era;
use polyfs_schema::time::Timestamp;
use polyfs_store::disk::Disk;
use polyfs_store::extents::{PAGES_PER_CHUNK, page_checksum};

use super::{Image, shards};

const TOO_FEW_SHARDS: &str = "too few intact shards are in these data directories";

/// One replica.
pub(super) struct Source<'a, K: Disk> {
    pub(super) image: &'a Image<K>,
    pub(super) summary: &'a ReplicaSummary,
    pub(super) lineage: Lineage,
    pub(super) state: Patch<'a>,
    pub(super) is_set_aside: bool,
}

impl<K: Disk> Source<'_, K> {
    fn layout(&self, name: &ChunkName) -> Result<Option<Layout>, KvError> {
        Ok(sealed::block(&self.state, name)?.and_then(|it| it.layout))
    }

    fn pages(&self, chunk: &[u8], pages: &Range<u16>) -> Option<Bytes> {
        let view = &self.image.view;
        view.read_chunk(
            self.lineage,
            chunk,
            offset_of(pages.start),
            pages.len() * PAGE_BYTES,
        )
        .ok()
    }
}

fn offset_of(page: u16) -> u64 {
    u64::from(page) * PAGE_BYTES as u64
}

/// The written ranges of a chunk by offset; an error is one lost page, with the cause.
type ChunkParts = Vec<Part>;
type Part = (u64, Result<Bytes, &'static str>);

/// What a part has within a range of whole pages.
fn clip((offset, bytes): &Part, range: &Range<u64>) -> Option<Part> {
    let len = bytes.as_ref().map_or(PAGE_BYTES, Bytes::len);
    let [start, end] = [range.start, range.end]
        .map(|at| usize::try_from(at.saturating_sub(*offset)).map_or(len, |at| at.min(len)));
    (start < end).then(|| {
        (
            offset + start as u64,
            bytes.clone().map(|it| it.slice(start..end)),
        )
    })
}

/// All regions.
pub(super) struct Regions<'a, K: Disk> {
    /// Also those without a replica, which may hold shards.
    images: &'a [Image<K>],
    sources: Vec<Source<'a, K>>,
    tiles: SortedMap<Space, Vec<Tile>>,
    /// Damage that may affect any path.
    pub(super) problems: Vec<String>,
}

impl<'a, K: Disk> Regions<'a, K> {
    /// Ranks the replicas, and finishes the transactions that were in progress.
    pub(super) fn new(images: &'a [Image<K>], mut sources: Vec<Source<'a, K>>) -> Self {
        // Among equally fresh replicas the first wins.
        sources.compact_sort_by_key(|it| !it.image.damage.is_empty());
        let summaries: Vec<_> = sources.iter().map(|it| it.summary).collect();
        let mut tiles = SortedMap::from(
            [Space::Meta, Space::Data].map(|space| (space, recovery::tiles(space, &summaries))),
        );
        let (mut problems, mut decided) = (Vec::new(), BTreeMap::new());
        for tile in tiles.values_mut().flatten() {
            tile.sources
                .compact_sort_by_key(|index| !sources[*index].is_set_aside);
            let Some(best) = tile.sources.first().map(|index| &sources[*index]) else {
                continue;
            };
            let group = best.summary.group;
            let damage = best.image.damage.iter().chain(&best.summary.defect);
            problems
                .extend(damage.map(|what| format!("changes to {group} may be missing: {what}")));
            let mut copies = tile.sources.iter().map(|index| &sources[*index].state);
            match copies.find_map(|state| offline::decisions(state, tile.places).ok()) {
                Some(found) => decided.extend(found),
                None => problems.push(format!("the transactions of {group} are unreadable")),
            }
        }
        for source in sources.iter_mut().filter(|it| it.summary.region.is_some()) {
            if let Err(error) = offline::finish_transactions(&mut source.state, &decided) {
                problems.push(format!(
                    "cannot finish the transactions of {}: {error}",
                    source.summary.group
                ));
            }
        }
        Self {
            images,
            sources,
            tiles,
            problems,
        }
    }

    fn tiles_from(&self, space: Space, place: u32) -> &[Tile] {
        let tiles = &self.tiles[&space];
        &tiles[tiles.partition_point(|tile| tile.places.end <= place)..]
    }

    /// The parts of `places` that different metadata regions hold.
    pub(super) fn parts(&self, places: Places) -> Vec<Places> {
        let tiles = self.tiles_from(Space::Meta, places.start).iter();
        tiles
            .map_while(|tile| tile.places.overlap(places))
            .collect()
    }

    fn replicas(&self, space: Space, place: Place) -> impl Iterator<Item = &Source<'a, K>> {
        let tile = self.tiles_from(space, place.0).first();
        tile.filter(|tile| tile.places.contains(place))
            .into_iter()
            .flat_map(|tile| &tile.sources)
            .map(|index| &self.sources[*index])
    }

    /// Whether any replica holds a place of the metadata space.
    pub(super) fn covers(&self, place: Place) -> bool {
        self.replicas(Space::Meta, place).next().is_some()
    }

    /// Whether a quorum of the chunk's region is here, and so every acknowledged write to it.
    pub(super) fn has_quorum_for(&self, name: &ChunkName) -> bool {
        let all = || {
            self.replicas(Space::Data, name.place())
                .map(|it| it.summary)
        };
        all().next().is_some_and(|it| it.has_quorum(all()))
    }

    /// The first successful read, and whether it came from a replica that lags behind the freshest.
    fn first<T>(
        &self,
        space: Space,
        place: Place,
        read: impl Fn(&Source<'a, K>) -> Result<T, KvError>,
    ) -> Result<(T, bool), String> {
        let (mut failure, mut freshest) = (None, None);
        for source in self.replicas(space, place) {
            let position = (source.summary.group, source.summary.last);
            let is_stale = *freshest.get_or_insert(position) != position;
            match read(source) {
                Ok(value) => return Ok((value, is_stale)),
                Err(error) => failure = Some(error.to_string()),
            }
        }
        Err(failure
            .unwrap_or_else(|| "no replica of its region is in these data directories".into()))
    }

    /// Reads metadata; also returns whether the result may be stale.
    pub(super) fn meta<T>(
        &self,
        place: Place,
        read: impl Fn(&dyn KvRead) -> Result<T, KvError>,
    ) -> Result<(T, bool), String> {
        self.first(Space::Meta, place, |source| read(&source.state))
    }

    /// Reads a chunk, or `None` if its region does not have it; also returns whether the result may be stale.
    pub(super) fn chunk(&self, name: &ChunkName) -> Result<(Option<ChunkParts>, bool), String> {
        let key = key::chunk(Kind::Chunk, name);
        self.first(Space::Data, name.place(), |source| {
            if !offline::has_chunk(&source.state, name)? {
                return Ok(None);
            }
            if let Some(layout) = source.layout(name)? {
                return Ok(Some(self.read_block(name, &layout)));
            }
            self.read_pages(source, name.place(), &key, 0..PAGES_PER_CHUNK)
        })
    }

    /// As [`Self::chunk`], as of a snapshot.
    pub(super) fn chunk_at(
        &self,
        name: &ChunkName,
        snapshot: Era,
    ) -> Result<(Option<ChunkParts>, bool), String> {
        self.first(Space::Data, name.place(), |source| {
            let Some(located) = old_pages::locate(&source.state, snapshot, name)? else {
                return Ok(None);
            };
            let mut parts = Vec::new();
            let block = source.layout(name)?.map(|it| self.read_block(name, &it));
            for (pages, old) in located {
                if let (Some(block), None) = (&block, &old) {
                    let range = offset_of(pages.start)..offset_of(pages.end);
                    parts.extend(block.iter().filter_map(|part| clip(part, &range)));
                    continue;
                }
                let key = old
                    .as_ref()
                    .map_or_else(|| key::chunk(Kind::Chunk, name), key::old_chunk);
                match self.read_pages(source, name.place(), &key, pages)? {
                    Some(found) => parts.extend(found),
                    None => return Ok(None),
                }
            }
            Ok(Some(parts))
        })
    }

    /// Whether the freshest readable replica has data under this name.
    pub(super) fn has_chunk(&self, name: &ChunkName) -> bool {
        let found = self.first(Space::Data, name.place(), |source| {
            offline::has_chunk(&source.state, name)
        });
        matches!(found, Ok((true, _)))
    }

    /// The ranges within a chunk's first `len` bytes that an earlier recovery lost.
    pub(super) fn lost_ranges(
        &self,
        name: &ChunkName,
        snapshot: Option<Era>,
        len: u32,
    ) -> Result<Vec<Range<u32>>, String> {
        let found = self.first(Space::Data, name.place(), |source| {
            lost::ranges(&source.state, name, snapshot, 0..len)
        });
        found.map(|(ranges, _)| ranges)
    }

    /// Whether a file has an open tail whose data region has no quorum here.
    pub(super) fn may_lack_appends(&self, ino: Ino) -> bool {
        let tail = self.meta(ino.place(), |state| offline::open_tail(state, ino));
        matches!(tail, Ok((Some(tail), _)) if !self.has_quorum_for(&tail.chunk))
    }

    /// The size and the mtime of the appends to a file's open tail, if there are any.
    pub(super) fn appended(&self, ino: Ino) -> Result<Option<(u64, Timestamp)>, String> {
        let (Some(tail), _) = self.meta(ino.place(), |state| offline::open_tail(state, ino))?
        else {
            return Ok(None);
        };
        let (end, _) = self.first(Space::Data, tail.chunk.place(), |source| {
            offline::tail_end(&source.state, &tail.chunk)
        })?;
        Ok(tail.appended(end))
    }

    /// The offset from which the freshest replica of a chunk holds bytes that were truncated.
    pub(super) fn truncated_from(
        &self,
        name: &ChunkName,
        snapshot: Option<Era>,
    ) -> Result<Option<u32>, String> {
        // A clone outlives the metadata of its origin.
        let clears = self.meta(name.ino.place(), |state| {
            offline::TailClears::of(state, name)
        });
        let clears = clears.map(|(clears, _)| clears).unwrap_or_default();
        let found = self.first(Space::Data, name.place(), |source| {
            clears.first_missed(&source.state, name, snapshot)
        });
        found.map(|(offset, _)| offset)
    }

    /// Decodes a block. With too few shards, a lagging replica may still have its pages, or the block may have been sealed
    /// again; otherwise the data shards remain.
    fn read_block(&self, name: &ChunkName, layout: &Layout) -> ChunkParts {
        let shards = shards::gather(self.images, *name, layout);
        let whole = polyfs_erasure::decode(layout, &shards).ok().or_else(|| {
            self.replicas(Space::Data, name.place())
                .filter_map(|it| it.state.read_chunk(name, 0, layout.length).ok()?)
                .find(|bytes| ContentHash::of(bytes) == layout.hash)
        });
        let resealed = || Some(shards::resealed(self.images, *name, layout)?.1);
        if let Some(bytes) = whole.or_else(resealed) {
            return vec![(0, Ok(bytes))];
        }
        let page = |offset: u32| {
            let (index, start) = (
                offset / layout.shard_bytes(),
                (offset % layout.shard_bytes()) as usize,
            );
            let shard = shards.get(index as usize)?.as_ref()?;
            Some(shard.slice_ref(shard.get(start..start + PAGE_BYTES)?))
        };
        let offsets = (0..layout.length).step_by(PAGE_BYTES);
        offsets
            .map(|at| (at.into(), page(at).ok_or(TOO_FEW_SHARDS)))
            .collect()
    }

    /// Reads pages through one replica's page map, if it has one. Damaged pages come from other replicas.
    fn read_pages(
        &self,
        source: &Source<'a, K>,
        place: Place,
        key: &[u8],
        pages: Range<u16>,
    ) -> Result<Option<ChunkParts>, KvError> {
        let map = source.image.view.chunk_map(source.lineage, key);
        let Some(map) = map.map_err(|error| KvError::Corrupt(error.to_string()))? else {
            return Ok(None);
        };
        let mut parts = Vec::new();
        for piece in map.parts(pages) {
            if let Some(bytes) = source.pages(key, &piece.pages()) {
                parts.push((offset_of(piece.pages().start), Ok(bytes)));
                continue;
            }
            for (page, crc) in piece.pages().zip(piece.crcs) {
                // A stale replica may hold older bytes there, so the freshest one's checksum decides.
                let mut copies = self
                    .replicas(Space::Data, place)
                    .filter_map(|it| it.pages(key, &(page..page + 1)));
                parts.push((
                    offset_of(page),
                    copies
                        .find(|it| page_checksum(source.lineage, key, page, it) == crc)
                        .ok_or("no replica has an intact copy"),
                ));
            }
        }
        Ok(Some(parts))
    }
}
