//! The client's pending wake-ups, in order.
//!
//! A stale wake-up does nothing. Those that every operation sets are cancelled or coalesced.

use polyfs_collections::SortedSet;
use polyfs_schema::ids::GroupId;
use polyfs_schema::place::Ino;
use polyfs_schema::time::Instant;

use super::ids::{RequestId, TaskId};
use crate::disk_cache::LookupId;

/// What a wake-up is for.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Wake {
    Session,
    Leases,
    Request(RequestId),
    Probe(GroupId),
    Task(TaskId),
    File(Ino),
    Deferred,
    Era,
    DiskCache(LookupId),
    /// The timeout of a session renewal, which is cancelled by its response.
    Renewal,
    /// The next attempt to reclaim a lock on this file.
    Reclaim(Ino),
    /// The end of a minimum turn with this file's lease.
    Turn(Ino),
}

impl Wake {
    const fn reason(self) -> &'static str {
        match self {
            Self::Session | Self::Renewal => "session",
            Self::Leases | Self::Turn(_) => "leases",
            Self::Request(_) => "request",
            Self::Probe(_) => "leader probe",
            Self::Task(_) => "pause",
            Self::File(_) => "write-back",
            Self::Deferred => "deferred metadata",
            Self::Era => "snapshot hold",
            Self::DiskCache(_) => "disk cache",
            Self::Reclaim(_) => "lock reclaim",
        }
    }
}

/// All wake-ups.
#[derive(Debug, Default)]
pub(super) struct Timers(SortedSet<(Instant, Wake)>);

impl Timers {
    pub(super) fn set(&mut self, at: Instant, wake: Wake) {
        self.0.insert((at, wake));
    }

    /// Cancels a wake-up.
    pub(super) fn unset(&mut self, at: Instant, wake: Wake) {
        self.0.remove(&(at, wake));
    }

    pub(super) fn next(&self) -> Option<(Instant, &'static str)> {
        self.0.first().map(|(at, wake)| (*at, wake.reason()))
    }

    pub(super) fn due(&mut self, now: Instant) -> Option<Wake> {
        let (at, wake) = *self.0.first()?;
        (at <= now).then(|| {
            self.0.pop_first();
            wake
        })
    }
}
