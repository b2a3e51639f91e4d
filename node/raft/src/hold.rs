//! Holds back a replica that may have lost the end of its log, until it again has every entry that it may have
//! acknowledged (P10).
//!
//! A leader that has committed an entry of its own term has committed every entry that was ever acknowledged to a
//! client. A replica that has all of those lacks nothing. [`super::ballot`] decides which votes count meanwhile. Any
//! timeout is the caller's.

use std::sync::atomic::{AtomicBool, Ordering};

use parking_lot::Mutex;

use super::types::LogId;

/// Whether a replica is held back.
#[derive(Debug, Default)]
pub(super) struct Hold {
    on: AtomicBool,
    /// The last entry that a leader is known to have committed since the hold began.
    committed: Mutex<Option<LogId>>,
}

impl Hold {
    /// Whether its vote and its candidacy count only in a unanimous election.
    pub(super) fn is_on(&self) -> bool {
        self.on.load(Ordering::Acquire)
    }

    /// Begins the hold.
    pub(super) fn begin(&self) {
        *self.committed.lock() = None;
        self.on.store(true, Ordering::Release);
    }

    /// Ends the hold. Returns false if it had already ended.
    pub(super) fn end(&self) -> bool {
        self.on.swap(false, Ordering::AcqRel)
    }

    /// Records the commit index from the leader of `term`.
    pub(super) fn note_commit(&self, term: u64, committed: Option<LogId>) {
        // A committed entry of an older term may precede entries that were acknowledged to that term's leader.
        let own = committed.filter(|id| id.committed_leader_id().term == term);
        if self.is_on() && own.is_some() {
            let mut known = self.committed.lock();
            *known = (*known).max(own);
        }
    }

    /// Whether a held replica has caught up, now that its log is durable through `matching`.
    pub(super) fn is_caught_up(&self, matching: Option<LogId>) -> bool {
        self.is_on() && {
            let committed = *self.committed.lock();
            committed.is_some() && matching >= committed
        }
    }
}

#[cfg(test)]
mod tests {
    use super::super::types::log_id;
    use super::*;

    #[test]
    fn the_hold_ends_only_at_a_commit_of_the_leaders_own_term() {
        let hold = Hold::default();
        assert!(
            !hold.is_caught_up(Some(log_id(9, 9))),
            "nothing held it back"
        );
        hold.begin();
        assert!(hold.is_on() && !hold.is_caught_up(Some(log_id(2, 5))));
        hold.note_commit(3, None);
        hold.note_commit(3, Some(log_id(2, 5)));
        assert!(
            !hold.is_caught_up(Some(log_id(2, 5))),
            "the leader may not know yet what is committed"
        );
        hold.note_commit(3, Some(log_id(3, 8)));
        assert!(!hold.is_caught_up(None) && !hold.is_caught_up(Some(log_id(3, 7))));
        hold.note_commit(3, Some(log_id(3, 6)));
        assert!(
            !hold.is_caught_up(Some(log_id(3, 7))),
            "what was said stays said"
        );
        assert!(hold.is_caught_up(Some(log_id(3, 8))));
        assert!(hold.end() && !hold.end() && !hold.is_on());
    }
}
