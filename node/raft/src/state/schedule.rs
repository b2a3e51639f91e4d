//! Decides when a periodic checkpoint is due (docs/design/storage.md).
//!
//! The log makes applied entries durable, so their checkpoint only bounds the replay and frees space. Each costs several
//! syncs and dozens of pages, however little has changed.

use std::time::Duration;

use polyfs_schema::time::Instant;

/// No change waits longer.
const AGE_MAX: Duration = Duration::from_secs(60);
/// A start replays about this many entries, or bytes of them, beyond those of the last second.
const ENTRIES_MAX: usize = 2048;
const ENTRY_BYTES_MAX: usize = 8 << 20;
/// Few rows in a large database wait this long even so, since more rows then share pages.
const SPARSE_AGE: Duration = Duration::from_secs(8);
/// This much overwritten or deleted file data is worth a checkpoint, which makes its space reusable.
const RETIRED_BYTES_MAX: u64 = 1 << 20;

/// The changes since the last checkpoint began.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Unsaved {
    /// The time of the first.
    since: Option<Instant>,
    /// One of them must not wait, usually because the log does not have it.
    is_urgent: bool,
    entries: usize,
    entry_bytes: usize,
}

/// What else bears on the decision.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Circumstances {
    pub(super) retired_bytes: u64,
    pub(super) is_short_of_space: bool,
    pub(super) is_sparse: bool,
    /// A stale mount could not read some file after a crash.
    pub(super) has_unsaved_proof: bool,
}

/// A change of the state.
#[derive(Clone, Copy, Debug)]
pub(super) enum Change {
    /// It should be durable within a second.
    Urgent,
    /// Entries that a start would replay.
    Logged { entries: usize, bytes: usize },
    /// Its loss does no harm.
    Bookkeeping,
}

impl Unsaved {
    pub(super) fn add(&mut self, now: Instant, change: Change) {
        self.since.get_or_insert(now);
        match change {
            Change::Urgent => self.is_urgent = true,
            Change::Logged { entries, bytes } => {
                self.entries = self.entries.saturating_add(entries);
                self.entry_bytes = self.entry_bytes.saturating_add(bytes);
            }
            Change::Bookkeeping => {}
        }
    }

    pub(super) const fn is_empty(&self) -> bool {
        self.since.is_none()
    }

    pub(super) fn is_due(&self, now: Instant, around: Circumstances) -> bool {
        let Some(age) = self.since.map(|since| now.since(since)) else {
            return false;
        };
        let is_much = self.entries >= ENTRIES_MAX || self.entry_bytes >= ENTRY_BYTES_MAX;
        self.is_urgent
            || age >= AGE_MAX
            || is_much && (!around.is_sparse || age >= SPARSE_AGE)
            || around.retired_bytes >= RETIRED_BYTES_MAX
            || around.is_short_of_space && (self.entries > 0 || around.retired_bytes > 0)
            || around.has_unsaved_proof
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The seconds until a checkpoint, if the change is repeated every second.
    fn interval(change: Change, around: Circumstances) -> Option<u64> {
        let mut unsaved = Unsaved::default();
        (0..100).find(|second| {
            let now = Instant(0) + Duration::from_secs(*second);
            unsaved.add(now, change);
            unsaved.is_due(now, around)
        })
    }

    #[test]
    fn light_work_waits_a_minute_unless_space_or_the_replay_needs_a_checkpoint() {
        let logged = |entries, bytes| Change::Logged { entries, bytes };
        let usual = Circumstances::default();
        assert_eq!(interval(logged(2, 300), usual), Some(60));
        assert_eq!(interval(Change::Bookkeeping, usual), Some(60));
        assert_eq!(interval(Change::Urgent, usual), Some(0));
        assert_eq!(interval(logged(1024, 0), usual), Some(1));
        assert_eq!(interval(logged(1, 2 << 20), usual), Some(3));
        let [mut sparse, mut short, mut deleted] = [usual; 3];
        (sparse.is_sparse, short.is_short_of_space) = (true, true);
        deleted.retired_bytes = RETIRED_BYTES_MAX;
        assert_eq!(interval(logged(4096, 0), sparse), Some(8));
        assert_eq!(interval(logged(1, 0), short), Some(0));
        assert_eq!(interval(Change::Bookkeeping, short), Some(60));
        assert_eq!(interval(logged(1, 0), deleted), Some(0));
        assert!(!Unsaved::default().is_due(Instant(u64::MAX), deleted));
    }
}
