//! A record, outside the log, of how far the log was synced.
//!
//! A log whose end was zeroed looks like the log of an earlier moment, so only another file can show the loss. The watermark is
//! written after each batch is synced, and is never synced itself. A power cut can leave it old or torn, but never ahead of the log.

use std::sync::atomic::{AtomicU64, Ordering};

use crc_fast::crc32_iscsi;

use super::Recovered;
use crate::disk::{Dir, Disk, OpenMode};

const FILE: &str = "watermark";
const VERSION: u8 = 1;
const BODY_BYTES: usize = 17;
const BYTES: usize = BODY_BYTES + 4;

/// A batch that was synced. Later batches compare greater.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct SyncedBatch {
    /// The boot number of the process that wrote it.
    pub boot: u64,
    /// Its sequence number.
    pub sequence: u64,
}

impl SyncedBatch {
    /// The stored form, with version and checksum.
    #[must_use]
    pub fn encode(self) -> [u8; BYTES] {
        let mut bytes = [VERSION; BYTES];
        bytes[1..9].copy_from_slice(&self.boot.to_le_bytes());
        bytes[9..BODY_BYTES].copy_from_slice(&self.sequence.to_le_bytes());
        let sum = crc32_iscsi(&bytes[..BODY_BYTES]);
        bytes[BODY_BYTES..].copy_from_slice(&sum.to_le_bytes());
        bytes
    }

    /// `None` unless the bytes are exactly what [`Self::encode`] returns.
    #[must_use]
    pub fn decode(bytes: &[u8]) -> Option<Self> {
        let number = |at| Some(u64::from_le_bytes(*bytes.get(at..)?.first_chunk()?));
        let (boot, sequence) = (number(1)?, number(9)?);
        Some(Self { boot, sequence }).filter(|batch| batch.encode() == bytes)
    }

    /// The batch in a directory's watermark file; `None` if the file is missing, torn or unreadable.
    pub fn read(dir: &impl Dir) -> Option<Self> {
        let mut bytes = [0; BYTES];
        let file = dir.open(FILE, buffered(false)).ok()?;
        file.read_at(0, &mut bytes).ok()?;
        Self::decode(&bytes)
    }

    /// Whether a recovered log ends before this batch. A log with batches of a later boot does not: that start has handled the loss.
    #[must_use]
    pub fn is_missing_from(self, log: &Recovered) -> bool {
        log.boot <= self.boot && log.next_sequence <= self.sequence
    }
}

const fn buffered(create: bool) -> OpenMode {
    OpenMode {
        create,
        direct: false,
    }
}

/// The last synced batch that holds an entry or a vote.
pub struct Watermark<D: Dir> {
    /// `None` if it could not be created. The log works without it, which matters on a full disk.
    file: Option<D::Disk>,
    boot: u64,
    sequence: AtomicU64,
}

impl<D: Dir> Watermark<D> {
    pub(super) fn open(dir: &D, boot: u64) -> Self {
        Self {
            file: dir.open(FILE, buffered(true)).ok(),
            boot,
            sequence: AtomicU64::new(0),
        }
    }

    pub(super) fn raise(&self, sequence: u64) {
        let previous = self.sequence.swap(sequence, Ordering::AcqRel);
        assert!(previous < sequence, "the watermark only rises");
        if let (Some(file), Some(batch)) = (&self.file, self.get()) {
            // The batch is durable. A failure here only leaves the watermark behind, as a power cut may.
            let _ = file.write_at(0, &batch.encode());
        }
    }

    /// `None` until this process has written such a batch.
    #[must_use]
    pub fn get(&self) -> Option<SyncedBatch> {
        let (boot, sequence) = (self.boot, self.sequence.load(Ordering::Acquire));
        (sequence > 0).then_some(SyncedBatch { boot, sequence })
    }
}
