//! Edits in memory, on top of read-only state.

use alloc::vec::Vec;

use bytes::Bytes;
use polyfs_collections::CompactSort as _;
use polyfs_schema::kv::{Kv, KvError, KvRead, Pair};
use polyfs_schema::recovery::Edits;
use polyfs_schema::request::ChunkName;

fn no_content<T>() -> Result<T, KvError> {
    Err(KvError::Failed(
        "chunk content is not available during a repair".into(),
    ))
}

/// Writable records over read-only state.
pub struct Patch<'a> {
    /// The state below the edits.
    pub base: &'a dyn KvRead,
    /// The new value of each changed key, unless it is deleted.
    pub edits: Edits,
}

impl<'a> Patch<'a> {
    /// Starts without edits.
    #[must_use]
    pub fn new(base: &'a dyn KvRead) -> Self {
        let edits = Edits::new();
        Self { base, edits }
    }

    /// The changes that it has collected.
    #[must_use]
    pub fn into_edits(self) -> Edits {
        self.edits
    }
}

impl KvRead for Patch<'_> {
    fn get(&self, key: &[u8]) -> Result<Option<Vec<u8>>, KvError> {
        let edited = self.edits.get(key).cloned();
        edited.map_or_else(|| self.base.get(key), Ok)
    }

    fn scan(&self, from: &[u8], to: &[u8], limit: usize) -> Result<Vec<Pair>, KvError> {
        let (mut found, mut from) = (Vec::new(), from.to_vec());
        while found.len() < limit && from.as_slice() < to {
            let wanted = limit - found.len();
            let mut pairs = self.base.scan(&from, to, wanted)?;
            let last = pairs.get(wanted - 1);
            let end = last.map_or_else(|| to.to_vec(), |(key, _)| [&key[..], &[0]].concat());
            pairs.retain(|(key, _)| !self.edits.contains_key(key));
            let edits = self.edits.range(from..end.clone());
            let puts = edits.filter_map(|(key, value)| Some((key.clone(), value.clone()?)));
            pairs.extend(puts.take(wanted));
            pairs.compact_sort();
            pairs.truncate(wanted);
            found.extend(pairs);
            from = end;
        }
        Ok(found)
    }

    fn read_chunk(
        &self,
        chunk: &ChunkName,
        offset: u32,
        len: u32,
    ) -> Result<Option<Bytes>, KvError> {
        self.base.read_chunk(chunk, offset, len)
    }
}

impl Kv for Patch<'_> {
    fn put(&mut self, key: &[u8], value: &[u8]) -> Result<(), KvError> {
        self.edits.insert(key.to_vec(), Some(value.to_vec()));
        Ok(())
    }

    fn delete(&mut self, key: &[u8]) -> Result<(), KvError> {
        self.edits.insert(key.to_vec(), None);
        Ok(())
    }

    fn write_chunk(&mut self, _: &ChunkName, _: u32, _: &Bytes) -> Result<(), KvError> {
        no_content()
    }

    fn zero_chunk(&mut self, _: &ChunkName, _: u32, _: u32) -> Result<(), KvError> {
        no_content()
    }

    fn delete_chunk(&mut self, _: &ChunkName) -> Result<(), KvError> {
        no_content()
    }
}
