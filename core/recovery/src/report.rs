//! Streams a report file: the [file form](super::to_file) of some inventories and, from level 7, their shards.

use alloc::string::String;
use alloc::vec::Vec;
use core::hash::Hasher as _;

use bytes::Bytes;
use polyfs_schema::codec::{self, DecodeError, encode};
use polyfs_schema::kv::KvError;
use polyfs_schema::recovery::{Extract, Inventory};
use serde::de::DeserializeOwned;
use siphasher::sip::SipHasher13;
use thiserror::Error;

use super::FILE_VERSION;
use super::survivors::{ByteSink, Survivors};

const NAME: &str = "recovery report";
const INVALID: ReportError = ReportError::Decode(DecodeError::Invalid(NAME));
const SUM_BYTES: usize = 8;
const READ_BYTES: usize = if cfg!(test) { 7 } else { 64 << 10 };

/// Fills a buffer from an offset of a file.
pub type ReadAt<'a> = dyn Fn(u64, &mut [u8]) -> Result<(), KvError> + 'a;

/// Why a report cannot be read or written.
#[derive(Clone, Debug, PartialEq, Eq, Error)]
pub enum ReportError {
    /// It is damaged, or of a newer version.
    #[error(transparent)]
    Decode(#[from] DecodeError),
    /// Its file or a temporary one has failed.
    #[error("{0}")]
    Io(String),
}

impl From<KvError> for ReportError {
    fn from((KvError::Corrupt(why) | KvError::Failed(why)): KvError) -> Self {
        Self::Io(why)
    }
}

/// Writes the report of these survivors.
///
/// # Errors
/// If `file` or a temporary file fails.
pub fn write_report(survivors: &Survivors, file: &mut ByteSink<'_>) -> Result<(), ReportError> {
    let mut hasher = SipHasher13::new();
    let mut sink = |bytes: &[u8]| {
        hasher.write(bytes);
        file(bytes)
    };
    let (inventories, holders) = (survivors.inventories().len(), survivors.shards.counts());
    sink(&encode(&(FILE_VERSION, inventories as u64)))?;
    for index in 0..inventories {
        survivors.encode(index, &mut sink)?;
    }
    // Below level 7, another survivor may run a release that reads only inventories.
    if !holders.is_empty() {
        sink(&encode(&(holders.len() as u64)))?;
    }
    for (holder, count) in holders {
        sink(&encode(&(holder, count)))?;
        for shard in survivors.shards.of(None)? {
            let (node, id, hash) = shard?;
            if node == *holder {
                sink(&encode(&(id, hash)))?;
            }
        }
    }
    Ok(file(&hasher.finish().to_le_bytes())?)
}

/// Adds the survivors in a report of `len` bytes. It reads the file twice.
///
/// # Errors
/// As [`ReportError`].
pub fn read_report(
    survivors: &mut Survivors,
    len: u64,
    file: &ReadAt<'_>,
) -> Result<(), ReportError> {
    let mut input = Input {
        file,
        offset: 0,
        end: len.checked_sub(SUM_BYTES as u64).ok_or(INVALID)?,
        buffer: Vec::new(),
        used: 0,
    };
    input.verify()?;
    match input.decode::<u8>()? {
        FILE_VERSION => {}
        found if found > FILE_VERSION => {
            let (what, known) = (NAME, FILE_VERSION);
            return Err(DecodeError::Newer { what, found, known }.into());
        }
        _ => return Err(INVALID),
    }
    for _ in 0..input.decode::<u64>()? {
        read_inventory(survivors, &mut input)?;
    }
    let holders: u64 = if input.is_done() { 0 } else { input.decode()? };
    for _ in 0..holders {
        let node = input.decode()?;
        survivors.shards.add_node(node);
        for _ in 0..input.decode::<u64>()? {
            survivors
                .shards
                .add(node, input.decode()?, input.decode()?)?;
        }
    }
    input.is_done().then_some(()).ok_or(INVALID)
}

fn read_inventory(survivors: &mut Survivors, input: &mut Input<'_>) -> Result<(), ReportError> {
    let (cluster, node, store, boot, level, addresses, highest) = input.decode()?;
    let (mut replicas, mut master) = (Vec::new(), Vec::new());
    for _ in 0..input.decode::<u64>()? {
        let summary = input.decode()?;
        for _ in 0..input.decode::<u64>()? {
            let (key, value): (Bytes, Bytes) = input.decode()?;
            survivors.add_record(replicas.len(), &key, &value)?;
        }
        replicas.push((summary, Extract::default()));
    }
    for _ in 0..input.decode::<u64>()? {
        master.push(input.decode()?);
    }
    Ok(survivors.add(Inventory {
        cluster,
        node,
        store,
        boot,
        level,
        addresses,
        highest,
        replicas,
        master,
    })?)
}

struct Input<'a> {
    file: &'a ReadAt<'a>,
    /// The offset after `buffer`.
    offset: u64,
    /// The offset of the checksum.
    end: u64,
    buffer: Vec<u8>,
    /// The bytes of `buffer` that are decoded.
    used: usize,
}

impl Input<'_> {
    const fn is_done(&self) -> bool {
        self.offset == self.end && self.used == self.buffer.len()
    }

    /// Returns false at the end.
    fn read_more(&mut self) -> Result<bool, KvError> {
        self.buffer.drain(..core::mem::take(&mut self.used));
        let left = usize::try_from(self.end - self.offset).unwrap_or(usize::MAX);
        let kept = self.buffer.len();
        let more = left.min(kept.max(READ_BYTES));
        self.buffer.resize(kept + more, 0);
        (self.file)(self.offset, &mut self.buffer[kept..])?;
        self.offset += more as u64;
        Ok(more > 0)
    }

    /// Verifies the checksum, and returns to the start.
    fn verify(&mut self) -> Result<(), ReportError> {
        let (mut hasher, mut sum) = (SipHasher13::new(), [0; SUM_BYTES]);
        while self.read_more()? {
            hasher.write(&self.buffer);
            self.buffer.clear();
        }
        (self.file)(self.end, &mut sum)?;
        self.offset = 0;
        (hasher.finish().to_le_bytes() == sum)
            .then_some(())
            .ok_or(INVALID)
    }

    fn decode<T: DeserializeOwned>(&mut self) -> Result<T, ReportError> {
        loop {
            if let Some((value, used)) = codec::decode_prefix(&self.buffer[self.used..]) {
                self.used += used;
                return Ok(value);
            }
            if !self.read_more()? {
                return Err(INVALID);
            }
        }
    }
}
