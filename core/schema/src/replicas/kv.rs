//! The storage interface of a region replica: ordered keys and values, and chunk data.
//!
//! The store implements these traits over redb and extents, the model over maps. Keys are built in `records::key`, and
//! values by the modules that own each record.

use alloc::string::String;
use alloc::vec::Vec;

use bytes::Bytes;
use thiserror::Error;

use crate::codec::DecodeError;
use crate::limits::{CHUNK_BYTES, PAGE_BYTES};
use crate::old_pages::{OldChunk, PageMask};
use crate::request::ChunkName;

/// A storage failure. The replica must stop, because it cannot trust its state.
#[derive(Clone, Debug, PartialEq, Eq, Error)]
pub enum KvError {
    /// The data read differs from the data written.
    #[error("region state is corrupt: {0}")]
    Corrupt(String),
    /// The store can no longer read or write.
    #[error("cannot read or write region state: {0}")]
    Failed(String),
}

impl From<DecodeError> for KvError {
    fn from(error: DecodeError) -> Self {
        Self::Corrupt(alloc::format!("{error}"))
    }
}

fn no_old_pages<T>() -> Result<T, KvError> {
    Err(KvError::Failed(
        "this store does not keep pages for snapshots".into(),
    ))
}

/// A key and its value.
pub type Pair = (Vec<u8>, Vec<u8>);

/// Read access to region state. Keys have no lineage prefix here; the store adds it.
pub trait KvRead {
    /// The value of a key.
    ///
    /// # Errors
    /// As [`KvError`].
    fn get(&self, key: &[u8]) -> Result<Option<Vec<u8>>, KvError>;
    /// Pairs with `from <= key < to`, in order, at most `limit`.
    ///
    /// # Errors
    /// As [`KvError`].
    fn scan(&self, from: &[u8], to: &[u8], limit: usize) -> Result<Vec<Pair>, KvError>;
    /// Bytes `offset..offset + len` of a chunk, zeros where nothing was written; `None` when there is no such chunk.
    ///
    /// # Errors
    /// As [`KvError`]; a checksum that does not match is `Corrupt`.
    fn read_chunk(
        &self,
        chunk: &ChunkName,
        offset: u32,
        len: u32,
    ) -> Result<Option<Bytes>, KvError>;
    /// Reads a whole chunk from storage, bypassing caches. Returns false if there is no such chunk.
    ///
    /// # Errors
    /// As [`KvError`]; a checksum mismatch is `Corrupt`.
    fn verify_chunk(&self, chunk: &ChunkName) -> Result<bool, KvError> {
        let bytes = u32::try_from(CHUNK_BYTES).expect("a chunk is small");
        Ok(self.read_chunk(chunk, 0, bytes)?.is_some())
    }
    /// The pages that a chunk stores; all others read as zeros. `None` when there is no such chunk. Replicas may differ.
    ///
    /// # Errors
    /// As [`KvError`].
    fn stored_pages(&self, chunk: &ChunkName) -> Result<Option<PageMask>, KvError> {
        let len = u32::try_from(CHUNK_BYTES).expect("a chunk is small");
        Ok(self.read_chunk(chunk, 0, len)?.map(|bytes| {
            let stored = (0_u32..)
                .zip(bytes.chunks(PAGE_BYTES))
                .filter(|(_, page)| **page != [0; PAGE_BYTES]);
            stored.fold(PageMask::NONE, |all, (page, _)| {
                all.with(PageMask::of(page..page + 1))
            })
        }))
    }
    /// As [`Self::read_chunk`], for an old version.
    ///
    /// # Errors
    /// As [`KvError`].
    fn read_old_pages(
        &self,
        _old: &OldChunk,
        _offset: u32,
        _len: u32,
    ) -> Result<Option<Bytes>, KvError> {
        no_old_pages()
    }
    /// As [`Self::verify_chunk`], for an old version.
    ///
    /// # Errors
    /// As [`KvError`].
    fn verify_old_pages(&self, old: &OldChunk) -> Result<bool, KvError> {
        let bytes = u32::try_from(CHUNK_BYTES).expect("a chunk is small");
        Ok(self.read_old_pages(old, 0, bytes)?.is_some())
    }

    /// If a read has met damaged file data, requests its repair and returns true. The caller must then discard what it
    /// read, and may retry later. Without this call, the damage fails the replica.
    fn request_repair(&self) -> bool {
        false
    }

    /// Whether the last attempt at a requested repair has found no intact copy, so that a retry would be in vain.
    fn is_beyond_repair(&self) -> bool {
        false
    }
}

/// Write access to region state. The changes of one log entry become durable atomically.
pub trait Kv: KvRead {
    /// Sets a key.
    ///
    /// # Errors
    /// As [`KvError`].
    fn put(&mut self, key: &[u8], value: &[u8]) -> Result<(), KvError>;
    /// Removes a key; nothing happens when it is absent.
    ///
    /// # Errors
    /// As [`KvError`].
    fn delete(&mut self, key: &[u8]) -> Result<(), KvError>;
    /// Writes bytes into a chunk, creating it if needed. `payload` is the applied entry's own payload, which a store
    /// may already hold in an extent and merely reference, or a part of a payload that is too small for an extent.
    ///
    /// # Errors
    /// As [`KvError`].
    fn write_chunk(
        &mut self,
        chunk: &ChunkName,
        offset: u32,
        payload: &Bytes,
    ) -> Result<(), KvError>;
    /// Makes a range of a chunk read as zeros, creating the chunk if need be.
    ///
    /// # Errors
    /// As [`KvError`].
    fn zero_chunk(&mut self, chunk: &ChunkName, offset: u32, len: u32) -> Result<(), KvError>;
    /// Removes a chunk; nothing happens when it is absent.
    ///
    /// # Errors
    /// As [`KvError`].
    fn delete_chunk(&mut self, chunk: &ChunkName) -> Result<(), KvError>;
    /// Moves pages of a live chunk to an old version, creating that. They become holes in the live chunk, except those in
    /// `kept`, which is a subset.
    ///
    /// # Errors
    /// As [`KvError`].
    fn save_pages(
        &mut self,
        _old: &OldChunk,
        _pages: PageMask,
        _kept: PageMask,
    ) -> Result<(), KvError> {
        no_old_pages()
    }
    /// Moves pages from one old version to another.
    ///
    /// # Errors
    /// As [`KvError`].
    fn move_old_pages(
        &mut self,
        _from: &OldChunk,
        _to: &OldChunk,
        _pages: PageMask,
    ) -> Result<(), KvError> {
        no_old_pages()
    }
    /// Frees the pages of an old version, if it has any.
    ///
    /// # Errors
    /// As [`KvError`].
    fn delete_old_pages(&mut self, _old: &OldChunk) -> Result<(), KvError> {
        no_old_pages()
    }
}
