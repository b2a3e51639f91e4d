//! Decides whether a mount may take again the locks of its ended session (P21).
//!
//! The end of a session releases its locks, and adds an event to each such file's log. Every later lock of the file is logged
//! too, so the log shows a conflict even if that lock is gone, or if only the mount knew its own delegated locks. Dropping the
//! oldest events is always safe: a session that the log does not name reclaims nothing.

use core::time::Duration;

use polyfs_schema::error::FsError;
use polyfs_schema::ids::SessionId;
use polyfs_schema::kv::{Kv, KvError, KvRead};
use polyfs_schema::level::Level;
use polyfs_schema::place::Ino;
use polyfs_schema::records::key::{self, Kind};
use polyfs_schema::records::{CourtesyEvent as Event, CourtesyLog};
use polyfs_schema::time::Timestamp;
use polyfs_schema::vfs::LockRange;

use super::inode::Inode;
use super::record;

/// The most events in a file's log.
const EVENTS_MAX: usize = 1024;
/// For this long after a session's end, its files' locks are not delegated: the log would miss those that the holder takes.
const DELEGATION_DELAY: Duration = Duration::from_secs(600);

/// The events of one file, from the first session that may still reclaim.
pub(super) struct Log {
    ino: Ino,
    content: u64,
    events: CourtesyLog,
    stored: CourtesyLog,
}

impl Log {
    /// Reads the log. Below [`Level::LASTING_SESSION_ENDS`], it omits the sessions that ended before the file's content last changed.
    pub(super) fn read(state: &dyn KvRead, ino: Ino, inode: &Inode) -> Result<Self, KvError> {
        let key = key::of_inode(Kind::Courtesy, ino);
        let stored: CourtesyLog = record::read(state, "courtesy log", &key)?.unwrap_or_default();
        // Revoking an unused reservation raises the number to 1, and changes no content.
        let content = inode.content.max(1);
        let mut events = stored.clone();
        if !events.is_empty() && record::level(state)? < Level::LASTING_SESSION_ENDS {
            events.retain(|it| !is_outdated(it, content));
        }
        Ok(Self {
            ino,
            content,
            events,
            stored,
        })
    }

    pub(super) fn write(mut self, state: &mut dyn Kv) -> Result<(), KvError> {
        let oldest = self.events.len().saturating_sub(EVENTS_MAX);
        let later = self.events[oldest..].iter();
        let unneeded = later.take_while(|it| matches!(it, Event::Locked(_)));
        self.events.drain(..oldest + unneeded.count());
        let key = key::of_inode(Kind::Courtesy, self.ino);
        if self.events == self.stored {
            Ok(())
        } else if self.events.is_empty() {
            state.delete(&key)
        } else {
            record::write(state, &key, &self.events)
        }
    }

    pub(super) fn note_end(&mut self, session: SessionId, at: Timestamp) {
        let content = self.content;
        self.events.push(Event::Ended {
            session,
            content,
            at,
        });
    }

    pub(super) fn note_lock(&mut self, lock: LockRange) {
        let lock = LockRange { pid: 0, ..lock };
        let mut since_last_end = self.events.iter().rev().map_while(locked);
        if !since_last_end.any(|it| it == lock) {
            self.events.push(Event::Locked(lock));
        }
    }

    /// The region will not see the file's next locks.
    pub(super) fn note_delegation(&mut self) {
        self.events.clear();
    }

    pub(super) fn allows_delegation(&self, now: Timestamp) -> bool {
        let mut current = self
            .events
            .iter()
            .filter(|it| !is_outdated(it, self.content));
        !current.any(|it| {
            matches!(it, Event::Ended { at, .. } if now < *at + DELEGATION_DELAY && !at.is_far_after(now))
        })
    }

    /// Removes the end of the latest of the `previous` sessions. Fails with `Stale` if there is none, or a lock since then has
    /// conflicted with `locks`. Otherwise it fails with `Busy` if the content has changed, which fences no program (P22).
    pub(super) fn redeem(
        &mut self,
        previous: &[SessionId],
        locks: &[LockRange],
    ) -> Result<(), FsError> {
        let is_own =
            |it: &Event| matches!(it, Event::Ended { session, .. } if previous.contains(session));
        let end = self.events.iter().rposition(is_own).ok_or(FsError::Stale)?;
        let mut since = self.events[end..].iter().filter_map(locked);
        let is_taken = since.any(|other| locks.iter().any(|lock| lock.conflicts_with(other)));
        if !is_taken && is_outdated(&self.events[end], self.content) {
            // The end stays, because the mount asks again if its new session ends too.
            return Err(FsError::Busy);
        }
        self.events.remove(end);
        if is_taken {
            Err(FsError::Stale)
        } else {
            Ok(())
        }
    }
}

/// Whether it is the end of a session, and the file's content has changed since.
const fn is_outdated(event: &Event, content: u64) -> bool {
    matches!(event, Event::Ended { content: then, .. } if *then != content)
}

const fn locked(event: &Event) -> Option<LockRange> {
    match event {
        Event::Locked(lock) => Some(*lock),
        Event::Ended { .. } => None,
    }
}
