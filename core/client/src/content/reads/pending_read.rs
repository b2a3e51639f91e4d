//! A read in flight, and the assembly of its result.

use alloc::vec;
use alloc::vec::Vec;

use bytes::Bytes;
use polyfs_schema::error::FsError;
use polyfs_schema::place::Ino;
use polyfs_schema::request::LeaseSerial;

use crate::content::calls::queued::ContentCall;
use crate::disk_cache::{CacheRange, FileVersion};

/// A read in flight.
#[derive(Debug)]
pub(in crate::content) struct PendingRead {
    pub(in crate::content) ino: Ino,
    pub(in crate::content) call: ContentCall,
    pub(in crate::content) serial: LeaseSerial,
    /// The file's version when the read began.
    pub(in crate::content) version: Option<FileVersion>,
    pub(in crate::content) offset: u64,
    pub(in crate::content) len: usize,
    /// The start of the file: its inline data, or prefetched bytes.
    pub(in crate::content) inline: Bytes,
    pub(in crate::content) parts: Vec<Part>,
    pub(in crate::content) outstanding: usize,
    /// Written here before the read began.
    pub(in crate::content) over: Vec<(u64, Bytes)>,
    /// Zeroed by a pending truncation.
    pub(in crate::content) cut: Option<(u64, u64)>,
    pub(in crate::content) failed: Option<FsError>,
    /// The error came from a region, not from a timeout.
    pub(in crate::content) told: bool,
    pub(in crate::content) lost: bool,
}

impl PendingRead {
    /// Assembles the result. A single complete part is not copied.
    pub(in crate::content) fn bytes(&self) -> Bytes {
        let plain = self.cut.is_none() && self.over.is_empty();
        if plain && self.offset + self.len as u64 <= self.inline.len() as u64 {
            return self
                .inline
                .slice(near(self.offset)..near(self.offset) + self.len);
        }
        if let [Part { at: 0, bytes, .. }] = self.parts.as_slice()
            && plain
            && bytes.len() == self.len
        {
            return bytes.clone();
        }
        let pieces: Vec<&[u8]> = self.parts.iter().map(|part| &part.bytes[..]).collect();
        if plain && pieces.iter().map(|piece| piece.len()).sum::<usize>() == self.len {
            return pieces.concat().into();
        }
        let mut whole = vec![0; self.len];
        copy_in(&mut whole, self.offset, 0, &self.inline);
        for Part { at, bytes, .. } in &self.parts {
            whole[*at..*at + bytes.len()].copy_from_slice(bytes);
        }
        if let Some((from, to)) = self.cut {
            let zeros = vec![0; usize::try_from(to - from).expect("within a chunk")];
            copy_in(&mut whole, self.offset, from, &zeros);
        }
        for (at, piece) in &self.over {
            copy_in(&mut whole, self.offset, *at, piece);
        }
        Bytes::from(whole)
    }
}

/// The part of a read that lies in one chunk.
#[derive(Debug)]
pub(in crate::content) struct Part {
    /// Its offset in the result.
    pub(in crate::content) at: usize,
    pub(in crate::content) len: usize,
    /// The received data. Missing bytes are zeros.
    pub(in crate::content) bytes: Bytes,
    /// Set if the data is to be stored in the disk cache.
    pub(super) store_as: Option<CacheRange>,
}

pub(super) fn near(value: u64) -> usize {
    usize::try_from(value).expect("inside a buffer")
}

/// Copies `data`, which lies at `at` of the file, into `bytes`, which lie at `offset`.
fn copy_in(bytes: &mut [u8], offset: u64, at: u64, data: &[u8]) {
    let end = offset + u64::try_from(bytes.len()).expect("a length fits u64");
    let data_end = at + u64::try_from(data.len()).expect("a length fits u64");
    let (low, high) = (at.max(offset), data_end.min(end));
    if low < high {
        bytes[near(low - offset)..near(high - offset)]
            .copy_from_slice(&data[near(low - at)..near(high - at)]);
    }
}
