//! Region state in memory, for tests and the model.
//!
//! It is the reference implementation of the state traits: the store must behave the same.

use alloc::collections::BTreeMap;
use alloc::vec;
use alloc::vec::Vec;

use bytes::Bytes;
use polyfs_schema::kv::{Kv, KvError, KvRead, Pair};
use polyfs_schema::limits::{CHUNK_BYTES, PAGE_BYTES};
use polyfs_schema::records::key;
use polyfs_schema::request::ChunkName;

use super::snapshot::old_pages::{OldChunk, PageMask};
use super::split::ChildRegion;

/// State in memory. Equality compares the contents.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct MemKv {
    pairs: BTreeMap<Vec<u8>, Vec<u8>>,
    chunks: BTreeMap<ChunkName, Vec<u8>>,
    old_chunks: BTreeMap<OldChunk, Vec<u8>>,
}

/// A range of bytes, with zeros beyond their end.
fn read_padded(bytes: &[u8], offset: u32, len: u32) -> Bytes {
    let rest = bytes.get(offset as usize..).unwrap_or_default();
    let mut read = vec![0; len as usize];
    let common = rest.len().min(read.len());
    read[..common].copy_from_slice(&rest[..common]);
    read.into()
}

/// Copies `pages`, and zeroes them in the source unless they are `kept`.
fn move_pages(from: &mut [u8], to: &mut Vec<u8>, pages: PageMask, kept: PageMask) {
    let len = from.len();
    let at = |page: u16| len.min(usize::from(page) * PAGE_BYTES);
    for range in pages.ranges().map(|it| at(it.start)..at(it.end)) {
        to.extend_from_slice(&vec![0; range.end.saturating_sub(to.len())]);
        to[range.clone()].copy_from_slice(&from[range]);
    }
    for moved in pages.without(kept).ranges() {
        from[at(moved.start)..at(moved.end)].fill(0);
    }
}

impl MemKv {
    fn chunk(&mut self, name: &ChunkName, offset: u32, len: usize) -> &mut [u8] {
        let bytes = self.chunks.entry(*name).or_default();
        let start = usize::try_from(offset).expect("offsets fit");
        let end = start + len;
        assert!(
            end <= usize::try_from(CHUNK_BYTES).expect("chunks fit"),
            "within a chunk"
        );
        if bytes.len() < end {
            bytes.resize(end, 0);
        }
        &mut bytes[start..end]
    }

    /// Moves the records of a split's child into a state of its own.
    #[must_use]
    pub fn split_off(&mut self, child: &ChildRegion) -> Self {
        let places = child.places;
        let goes = |key: &[u8]| key::place_of(key).is_some_and(|place| places.contains(place));
        let pairs = self.pairs.extract_if(.., |key, _| goes(key));
        let chunks = self
            .chunks
            .extract_if(.., |name, _| places.contains(name.place()));
        Self {
            pairs: pairs.chain(child.records.iter().cloned()).collect(),
            chunks: chunks.collect(),
            old_chunks: self
                .old_chunks
                .extract_if(.., |old, _| places.contains(old.chunk.place()))
                .collect(),
        }
    }

    /// The chunks that have bytes here.
    pub fn chunk_names(&self) -> impl Iterator<Item = ChunkName> {
        self.chunks.keys().copied()
    }

    /// The number of old chunk versions that have pages here.
    #[must_use]
    pub fn old_chunk_count(&self) -> usize {
        self.old_chunks.len()
    }

    /// All pairs, for audits and comparisons.
    #[must_use]
    pub fn pairs(&self) -> &BTreeMap<Vec<u8>, Vec<u8>> {
        &self.pairs
    }
}

impl KvRead for MemKv {
    fn get(&self, key: &[u8]) -> Result<Option<Vec<u8>>, KvError> {
        Ok(self.pairs.get(key).cloned())
    }

    fn scan(&self, from: &[u8], to: &[u8], limit: usize) -> Result<Vec<Pair>, KvError> {
        if from >= to {
            return Ok(Vec::new());
        }
        let range = self.pairs.range(from.to_vec()..to.to_vec()).take(limit);
        Ok(range
            .map(|(key, value)| (key.clone(), value.clone()))
            .collect())
    }

    fn read_chunk(
        &self,
        chunk: &ChunkName,
        offset: u32,
        len: u32,
    ) -> Result<Option<Bytes>, KvError> {
        Ok(self
            .chunks
            .get(chunk)
            .map(|it| read_padded(it, offset, len)))
    }

    fn read_old_pages(
        &self,
        old: &OldChunk,
        offset: u32,
        len: u32,
    ) -> Result<Option<Bytes>, KvError> {
        Ok(self
            .old_chunks
            .get(old)
            .map(|it| read_padded(it, offset, len)))
    }
}

impl Kv for MemKv {
    fn put(&mut self, key: &[u8], value: &[u8]) -> Result<(), KvError> {
        self.pairs.insert(key.to_vec(), value.to_vec());
        Ok(())
    }

    fn delete(&mut self, key: &[u8]) -> Result<(), KvError> {
        self.pairs.remove(key);
        Ok(())
    }

    fn write_chunk(
        &mut self,
        chunk: &ChunkName,
        offset: u32,
        payload: &Bytes,
    ) -> Result<(), KvError> {
        self.chunk(chunk, offset, payload.len())
            .copy_from_slice(payload);
        Ok(())
    }

    fn zero_chunk(&mut self, chunk: &ChunkName, offset: u32, len: u32) -> Result<(), KvError> {
        self.chunk(chunk, offset, usize::try_from(len).expect("lengths fit"))
            .fill(0);
        Ok(())
    }

    fn delete_chunk(&mut self, chunk: &ChunkName) -> Result<(), KvError> {
        self.chunks.remove(chunk);
        Ok(())
    }

    fn save_pages(
        &mut self,
        old: &OldChunk,
        pages: PageMask,
        kept: PageMask,
    ) -> Result<(), KvError> {
        let to = self.old_chunks.entry(*old).or_default();
        if let Some(live) = self.chunks.get_mut(&old.chunk) {
            move_pages(live, to, pages, kept);
        }
        Ok(())
    }

    fn move_old_pages(
        &mut self,
        from: &OldChunk,
        to: &OldChunk,
        pages: PageMask,
    ) -> Result<(), KvError> {
        let mut target = self.old_chunks.remove(to).unwrap_or_default();
        if let Some(source) = self.old_chunks.get_mut(from) {
            move_pages(source, &mut target, pages, PageMask::NONE);
        }
        self.old_chunks.insert(*to, target);
        Ok(())
    }

    fn delete_old_pages(&mut self, old: &OldChunk) -> Result<(), KvError> {
        self.old_chunks.remove(old);
        Ok(())
    }
}
