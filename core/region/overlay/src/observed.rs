//! A state that shows each change of a record to an observer before it makes it.

use alloc::vec::Vec;

use bytes::Bytes;
use polyfs_schema::kv::{Kv, KvError, KvRead, Pair};
use polyfs_schema::request::ChunkName;

/// Gets the state before a change, the key, and its new value unless it is deleted.
type Observer<'a> = dyn FnMut(&dyn KvRead, &[u8], Option<&[u8]>) -> Result<(), KvError> + 'a;

/// A state with an observer.
pub struct Observed<'a> {
    /// The state that is read and changed.
    pub state: &'a mut dyn Kv,
    /// It is called before each change.
    pub observe: &'a mut Observer<'a>,
}

impl KvRead for Observed<'_> {
    fn get(&self, key: &[u8]) -> Result<Option<Vec<u8>>, KvError> {
        self.state.get(key)
    }

    fn scan(&self, from: &[u8], to: &[u8], limit: usize) -> Result<Vec<Pair>, KvError> {
        self.state.scan(from, to, limit)
    }

    fn read_chunk(
        &self,
        chunk: &ChunkName,
        offset: u32,
        len: u32,
    ) -> Result<Option<Bytes>, KvError> {
        self.state.read_chunk(chunk, offset, len)
    }
}

impl Kv for Observed<'_> {
    fn put(&mut self, key: &[u8], value: &[u8]) -> Result<(), KvError> {
        (self.observe)(self.state, key, Some(value))?;
        self.state.put(key, value)
    }

    fn delete(&mut self, key: &[u8]) -> Result<(), KvError> {
        (self.observe)(self.state, key, None)?;
        self.state.delete(key)
    }

    fn write_chunk(
        &mut self,
        chunk: &ChunkName,
        offset: u32,
        payload: &Bytes,
    ) -> Result<(), KvError> {
        self.state.write_chunk(chunk, offset, payload)
    }

    fn zero_chunk(&mut self, chunk: &ChunkName, offset: u32, len: u32) -> Result<(), KvError> {
        self.state.zero_chunk(chunk, offset, len)
    }

    fn delete_chunk(&mut self, chunk: &ChunkName) -> Result<(), KvError> {
        self.state.delete_chunk(chunk)
    }
}
