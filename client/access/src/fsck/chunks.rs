//! The lists of chunks that an audit has to probe, in temporary files.

use polyfs_region::audit::Auditor;
use polyfs_region::spill::{Pairs, Scratch, SpillMap};
use polyfs_schema::codec;
use polyfs_schema::kv::{KvError, Pair};
use polyfs_schema::records::key::{self, Kind};
use polyfs_schema::request::ChunkName;
use polyfs_schema::volume::Origin;

/// The written chunks that are verified together.
const PAGE: usize = 4096;

/// A key that sorts chunks by file.
pub(super) fn by_file(chunk: &ChunkName) -> Vec<u8> {
    [chunk.ino.0, chunk.number, chunk.version]
        .map(u64::to_be_bytes)
        .concat()
}

/// The chunks that files have written, in order of place.
pub(super) struct Written {
    chunks: SpillMap,
    pub(super) count: usize,
    /// Where the next page starts.
    from: Vec<u8>,
}

impl Written {
    pub(super) fn new(scratch: &Scratch) -> Self {
        Self {
            chunks: SpillMap::new(scratch),
            count: 0,
            from: Vec::new(),
        }
    }

    pub(super) fn add_all(&mut self, census: &Auditor) -> Result<(), KvError> {
        for chunk in census.written() {
            self.chunks.insert(&key::chunk(Kind::Chunk, &chunk), &[])?;
            self.count += 1;
        }
        Ok(())
    }

    pub(super) fn next_page(&mut self) -> Result<Option<Vec<ChunkName>>, KvError> {
        let mut page = Vec::new();
        for pair in self.chunks.starting_at(&self.from)?.take(PAGE) {
            self.from = pair?.0;
            page.extend(key::chunk_name(&self.from));
            self.from.push(0);
        }
        Ok((!page.is_empty()).then_some(page))
    }
}

/// The chunks that files read from snapshots, in order of file.
pub(super) struct Borrowed {
    chunks: SpillMap,
    pub(super) count: usize,
}

impl Borrowed {
    pub(super) fn new(scratch: &Scratch) -> Self {
        Self {
            chunks: SpillMap::new(scratch),
            count: 0,
        }
    }

    pub(super) fn add(
        &mut self,
        census: &Auditor,
        chunk: ChunkName,
        origin: Origin,
    ) -> Result<(), KvError> {
        self.count += 1;
        let value = codec::encode(&(chunk, origin, census.length_of(&chunk)));
        self.chunks.insert(&by_file(&chunk), &value)
    }

    pub(super) fn add_all(
        &mut self,
        census: &Auditor,
        is_wanted: &dyn Fn(&ChunkName) -> bool,
    ) -> Result<(), KvError> {
        for (chunk, origin) in census.borrowed() {
            if let Some(origin) = origin.filter(|_| is_wanted(&chunk)) {
                self.add(census, chunk, origin)?;
            }
        }
        Ok(())
    }

    /// The items, for [`Self::decode`].
    pub(super) fn items(&self) -> Result<Pairs<'_>, KvError> {
        self.chunks.starting_at(&[])
    }

    /// A chunk, its origin, and how many of its bytes lie within its file.
    pub(super) fn decode(item: &Pair) -> Result<(ChunkName, Origin, u32), KvError> {
        Ok(codec::decode("borrowed chunk", &item.1)?)
    }
}

/// The key of the chunk at a snapshot that `chunk` reads.
pub(super) fn source_key(chunk: &ChunkName, origin: &Origin) -> Vec<u8> {
    [
        codec::encode(&origin.snapshot),
        by_file(&origin.chunk(chunk.number)),
    ]
    .concat()
}
