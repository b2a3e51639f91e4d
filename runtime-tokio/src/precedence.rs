//! Commits go first: what nobody waits for is written in small pieces between them.
//!
//! Owns how large a piece is, and when there is a pause. A sync waits for all that the disk was given before it, so a
//! checkpoint that is written in one go holds up every commit meanwhile. Deliberately reads no clock and writes nothing.

use std::time::{Duration, Instant};

use parking_lot::Mutex;
use polyfs_store::aligned::BLOCK_BYTES;

/// Between two pieces: time for a few commits.
pub(crate) const PAUSE: Duration = Duration::from_millis(2);
/// A piece has so many bytes at least: an SSD takes as long for them as for a commit.
const PIECE_BYTES: usize = 64 << 10;
/// A disk that was given no commit for so long is not spared; after so long without a piece there was nothing to write, and what
/// was committed meanwhile is not made up for.
const QUIET: Duration = Duration::from_millis(100);
/// A piece is larger by so many times what was committed since the last: each byte of the log is written behind twice at most,
/// as a page and as a zero of the next segment, so that keeps up with any load.
const KEEPS_UP: usize = 2;

/// Of one directory.
#[derive(Debug, Default)]
pub(crate) struct Precedence(Mutex<Account>);

#[derive(Debug, Default)]
struct Account {
    last_commit: Option<Instant>,
    /// When the last piece began, and the bytes committed since.
    piece: Option<(Instant, usize)>,
    /// Bytes that may be written behind before the next pause.
    left: usize,
}

/// What may be written behind next.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Turn {
    /// Not before a [`PAUSE`].
    pub(crate) pauses: bool,
    /// Whole blocks, or all that was asked for.
    pub(crate) bytes: usize,
}

impl Precedence {
    /// Somebody waits for so many bytes to be durable.
    pub(crate) fn awaited(&self, now: Instant, bytes: usize) {
        let mut account = self.0.lock();
        account.last_commit = Some(now);
        if let Some((_, committed)) = &mut account.piece {
            *committed = committed.saturating_add(bytes);
        }
    }

    /// For one who has `wanted` bytes, more than none, that nobody waits for.
    pub(crate) fn turn(&self, now: Instant, wanted: usize) -> Turn {
        let mut account = self.0.lock();
        let is_recent = |then: Instant| now < then + QUIET;
        if !account.last_commit.is_some_and(is_recent) {
            return Turn {
                pauses: false,
                bytes: wanted,
            };
        }
        let pauses = account.left == 0;
        if pauses {
            let last = account.piece.replace((now, 0));
            let last = last.filter(|(begun, _)| is_recent(*begun));
            let committed = last.map_or(0, |(_, committed)| committed);
            account.left = PIECE_BYTES + (KEEPS_UP * committed).next_multiple_of(BLOCK_BYTES);
        }
        let bytes = wanted.min(account.left);
        account.left -= bytes.next_multiple_of(BLOCK_BYTES);
        Turn { pauses, bytes }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const MUCH: usize = 64 << 20;

    #[test]
    fn a_disk_is_spared_only_while_it_has_commits() {
        let (precedence, now) = (Precedence::default(), Instant::now());
        let turn = |pauses, bytes| Turn { pauses, bytes };
        assert_eq!(precedence.turn(now, MUCH), turn(false, MUCH));
        precedence.awaited(now, BLOCK_BYTES);
        assert_eq!(precedence.turn(now, 100), turn(true, 100));
        assert_eq!(
            precedence.turn(now, MUCH),
            turn(false, PIECE_BYTES - BLOCK_BYTES)
        );
        assert_eq!(precedence.turn(now, MUCH), turn(true, PIECE_BYTES));
        assert_eq!(precedence.turn(now + QUIET, MUCH), turn(false, MUCH));
    }

    #[test]
    fn it_keeps_up_with_a_busy_log_and_saves_nothing_up() {
        let (precedence, now) = (Precedence::default(), Instant::now());
        let after_commit = |now| {
            precedence.awaited(now, 1 << 20);
            precedence.turn(now, MUCH).bytes
        };
        assert_eq!(after_commit(now), PIECE_BYTES);
        assert_eq!(after_commit(now + PAUSE), PIECE_BYTES + (2 << 20));
        assert_eq!(after_commit(now + Duration::from_secs(1)), PIECE_BYTES);
    }
}
