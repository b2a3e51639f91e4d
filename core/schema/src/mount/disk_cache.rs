//! The keys and the entry format of a mount's disk cache (docs/reference/format.md).
//!
//! An entry holds pages of one chunk of one version of a file. A version never changes, so entries need no invalidation,
//! and concurrent writers of an entry write equal bytes. Each page's checksum covers its key and position.

use alloc::vec::Vec;
use core::ops::Range;

use crate::attr::Attr;
use crate::codec;
use crate::ids::ClusterId;
use crate::limits::CHUNK_BYTES;
use crate::snapshot::Era;
use bytes::Bytes;

const PAGE_BYTES: usize = 4096;
const CHECKSUM_BYTES: usize = 16;
/// The size of the checksum table at the start of an entry.
pub const TABLE_BYTES: usize = 4096;
const _: () = assert!((TABLE_BYTES / CHECKSUM_BYTES * PAGE_BYTES) as u64 == CHUNK_BYTES);
/// A new format needs a new context, which makes older entries misses.
const KEY_CONTEXT: &str = "polyfs disk cache 1";

/// Identifies a lookup.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct LookupId(pub u64);

/// A client's request to its disk cache.
#[derive(Clone, Debug)]
pub enum CacheRequest {
    /// Read a range, and pass the result to `Client::on_cache_lookup`.
    Lookup(LookupId, CacheRange),
    /// Store a range, or drop the request. Bytes that are missing at the end are zeros.
    Store(CacheRange, Bytes),
}

/// The name of an entry.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct EntryKey(pub [u8; 32]);

/// One state of a file's content.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct FileVersion {
    hash: [u8; 32],
    size: u64,
}

impl FileVersion {
    /// docs/design/caching.md gives the reason for each component.
    pub fn new(cluster: ClusterId, snapshot: Option<Era>, attr: &Attr, content: u64) -> Self {
        let components = (
            cluster,
            snapshot,
            attr.ino,
            content,
            attr.fence.0,
            attr.ctime,
            attr.size,
        );
        Self {
            hash: blake3::derive_key(KEY_CONTEXT, &codec::encode(&components)),
            size: attr.size,
        }
    }

    /// `None` unless the bytes lie within the file and within one chunk.
    pub fn range(&self, offset: u64, len: usize) -> Option<CacheRange> {
        let chunk = offset / CHUNK_BYTES;
        let key = EntryKey(blake3::keyed_hash(&self.hash, &chunk.to_le_bytes()).into());
        let chunk_len = self.size.checked_sub(chunk * CHUNK_BYTES)?.min(CHUNK_BYTES);
        let start = usize::try_from(offset % CHUNK_BYTES).ok()?;
        CacheRange::new(key, usize::try_from(chunk_len).ok()?, start..start + len)
    }
}

/// A byte range of a cached chunk.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct CacheRange {
    key: EntryKey,
    chunk_len: usize,
    start: usize,
    end: usize,
}

impl CacheRange {
    /// `None` if `bytes` is empty or exceeds `chunk_len`, or if that exceeds [`CHUNK_BYTES`].
    #[must_use]
    pub fn new(key: EntryKey, chunk_len: usize, bytes: Range<usize>) -> Option<Self> {
        let Range { start, end } = bytes;
        let is_valid = start < end && end <= chunk_len && chunk_len as u64 <= CHUNK_BYTES;
        is_valid.then_some(Self {
            key,
            chunk_len,
            start,
            end,
        })
    }

    /// The entry that holds the range.
    #[must_use]
    pub const fn key(&self) -> EntryKey {
        self.key
    }

    /// Its offsets in the chunk.
    #[must_use]
    pub const fn bytes(&self) -> Range<usize> {
        self.start..self.end
    }

    /// Its length in bytes.
    #[must_use]
    pub const fn size(&self) -> usize {
        self.end - self.start
    }

    /// The writes, as offset and bytes, that store the range's complete pages in its entry. `None` if it has none.
    /// `data` is padded with zeros.
    #[must_use]
    pub fn encode(&self, mut data: Bytes) -> Option<[(usize, Bytes); 2]> {
        let start = self.start.next_multiple_of(PAGE_BYTES);
        let end = match self.end == self.chunk_len {
            true => self.end,
            false => self.end / PAGE_BYTES * PAGE_BYTES,
        };
        if start >= end {
            return None;
        }
        if data.len() < self.size() {
            let mut padded = data.to_vec();
            padded.resize(self.size(), 0);
            data = padded.into();
        }
        let (first, pages) = (
            start / PAGE_BYTES,
            data.slice(start - self.start..end - self.start),
        );
        let checksums = self.checksums(first, &pages).into();
        Some([
            (TABLE_BYTES + start, pages),
            (first * CHECKSUM_BYTES, checksums),
        ])
    }

    /// Reads the range through `read`, which returns those bytes of the entry. `None` if a page is absent or damaged.
    pub fn decode(&self, mut read: impl FnMut(Range<usize>) -> Option<Bytes>) -> Option<Bytes> {
        let (first, last) = (self.start / PAGE_BYTES, self.end.div_ceil(PAGE_BYTES));
        let stored = read(first * CHECKSUM_BYTES..last * CHECKSUM_BYTES)?;
        if stored
            .chunks(CHECKSUM_BYTES)
            .any(|checksum| checksum == [0; CHECKSUM_BYTES])
        {
            return None;
        }
        let (start, end) = (first * PAGE_BYTES, self.chunk_len.min(last * PAGE_BYTES));
        let pages = read(TABLE_BYTES + start..TABLE_BYTES + end)
            .filter(|pages| pages.len() == end - start)?;
        let is_intact = stored == self.checksums(first, &pages);
        is_intact.then(|| pages.slice(self.start - start..self.end - start))
    }

    fn checksums(&self, first: usize, pages: &[u8]) -> Vec<u8> {
        let mut checksums = Vec::new();
        for (number, page) in (first..).zip(pages.chunks(PAGE_BYTES)) {
            let mut key = self.key.0;
            key[31] ^= u8::try_from(number).expect("a chunk has 256 pages");
            checksums
                .extend_from_slice(&blake3::keyed_hash(&key, page).as_bytes()[..CHECKSUM_BYTES]);
        }
        checksums
    }
}
