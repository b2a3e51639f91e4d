//! Paces background writes, so that commits run between them.
//!
//! A sync waits for everything that the disk received before it, so one large checkpoint write would delay every commit.

use std::time::{Duration, Instant};

use parking_lot::Mutex;
use polyfs_store::aligned::BLOCK_BYTES;

/// Between two pieces: time for a few commits.
pub(crate) const PAUSE: Duration = Duration::from_millis(2);
/// The smallest piece, which takes an SSD as long as a commit.
const PIECE_BYTES: usize = 64 << 10;
/// Pacing stops after this time without a commit, and its credit expires after this time without a piece.
const QUIET: Duration = Duration::from_millis(100);
/// A piece grows by this multiple of the bytes committed since the previous one. Each logged byte causes at most two
/// background bytes, in a page and in the next zeroed segment, so the writes keep up with any load.
const AMPLIFICATION: usize = 2;

/// The pacer of one data directory.
#[derive(Debug, Default)]
pub(crate) struct WritePacer(Mutex<Account>);

#[derive(Debug, Default)]
struct Account {
    last_commit: Option<Instant>,
    /// When the last piece began, and the bytes committed since.
    piece: Option<(Instant, usize)>,
    /// Bytes that may be written behind before the next pause.
    left: usize,
}

/// The next background write.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Grant {
    /// It must wait for a [`PAUSE`].
    pub(crate) pauses: bool,
    /// Whole blocks, or all that was asked for.
    pub(crate) bytes: usize,
}

impl WritePacer {
    /// Records a commit of this size.
    pub(crate) fn on_commit(&self, now: Instant, bytes: usize) {
        let mut account = self.0.lock();
        account.last_commit = Some(now);
        if let Some((_, committed)) = &mut account.piece {
            *committed = committed.saturating_add(bytes);
        }
    }

    /// Grants a part of a background write. `wanted` must not be 0.
    pub(crate) fn grant(&self, now: Instant, wanted: usize) -> Grant {
        let mut account = self.0.lock();
        let is_recent = |then: Instant| now < then + QUIET;
        if !account.last_commit.is_some_and(is_recent) {
            return Grant {
                pauses: false,
                bytes: wanted,
            };
        }
        let pauses = account.left == 0;
        if pauses {
            let last = account.piece.replace((now, 0));
            let last = last.filter(|(begun, _)| is_recent(*begun));
            let committed = last.map_or(0, |(_, committed)| committed);
            account.left = PIECE_BYTES + (AMPLIFICATION * committed).next_multiple_of(BLOCK_BYTES);
        }
        let bytes = wanted.min(account.left);
        account.left -= bytes.next_multiple_of(BLOCK_BYTES);
        Grant { pauses, bytes }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const MUCH: usize = 64 << 20;

    #[test]
    fn pacing_applies_only_beside_commits() {
        let (pacer, now) = (WritePacer::default(), Instant::now());
        let grant = |pauses, bytes| Grant { pauses, bytes };
        assert_eq!(pacer.grant(now, MUCH), grant(false, MUCH));
        pacer.on_commit(now, BLOCK_BYTES);
        assert_eq!(pacer.grant(now, 100), grant(true, 100));
        assert_eq!(
            pacer.grant(now, MUCH),
            grant(false, PIECE_BYTES - BLOCK_BYTES)
        );
        assert_eq!(pacer.grant(now, MUCH), grant(true, PIECE_BYTES));
        assert_eq!(pacer.grant(now + QUIET, MUCH), grant(false, MUCH));
    }

    #[test]
    fn pieces_grow_with_recent_commits() {
        let (pacer, now) = (WritePacer::default(), Instant::now());
        let after_commit = |now| {
            pacer.on_commit(now, 1 << 20);
            pacer.grant(now, MUCH).bytes
        };
        assert_eq!(after_commit(now), PIECE_BYTES);
        assert_eq!(after_commit(now + PAUSE), PIECE_BYTES + (2 << 20));
        assert_eq!(after_commit(now + Duration::from_secs(1)), PIECE_BYTES);
    }
}
