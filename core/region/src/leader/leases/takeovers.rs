//! Tracks takeovers, and decides when one is due. A takeover fences a lease that its holder did not return.

use alloc::vec::Vec;
use core::time::Duration;

use polyfs_collections::SortedSet;
use polyfs_schema::ids::SessionId;
use polyfs_schema::limits::{LEASE_RENEWAL, LEASE_TERM, RAFT_HEARTBEAT};
use polyfs_schema::place::Ino;
use polyfs_schema::time::Instant;

use crate::leader::sessions::Sessions;
use polyfs_leases::LeaseTable;

/// The delay before a failed takeover is retried. A partitioned leader whose Raft lease has expired fails each proposal at
/// once, and would otherwise spin.
const RETRY_DELAY: Duration = RAFT_HEARTBEAT;

/// A leader that no query or renewal has confirmed for this long may have been partitioned from all clients.
const CONFIRMATION_GAP_MAX: Duration = LEASE_RENEWAL.saturating_mul(2);

#[derive(Debug)]
pub(crate) struct Takeovers {
    /// The leases whose takeover is proposed.
    running: SortedSet<(Ino, SessionId)>,
    /// Leases whose holder has asked to be fenced, because writes failed that may still arrive.
    abandoned: SortedSet<(Ino, SessionId)>,
    /// No takeover starts before this.
    retry_at: Instant,
    /// When a read index last confirmed this leadership.
    confirmed: Instant,
}

impl Takeovers {
    pub(super) const fn new(now: Instant) -> Self {
        Self {
            running: SortedSet::new(),
            abandoned: SortedSet::new(),
            retry_at: now,
            confirmed: now,
        }
    }

    /// Returns false if this takeover is already running.
    pub(super) fn begin(&mut self, ino: Ino, session: SessionId) -> bool {
        self.running.insert((ino, session))
    }

    pub(super) fn abandon(&mut self, ino: Ino, session: SessionId) {
        self.abandoned.insert((ino, session));
    }

    pub(super) fn finish(&mut self, ino: Ino, session: SessionId) {
        self.running.remove(&(ino, session));
        self.abandoned.remove(&(ino, session));
    }

    pub(crate) fn fail(&mut self, now: Instant, ino: Ino, session: SessionId) {
        self.running.remove(&(ino, session));
        self.retry_at = now + RETRY_DELAY;
    }

    pub(super) fn is_running(&self, ino: Ino, session: SessionId) -> bool {
        self.running.contains(&(ino, session))
    }

    /// Whether a takeover of this lease is running or must be retried.
    pub(super) fn is_pending(&self, ino: Ino, session: SessionId) -> bool {
        self.is_running(ino, session) || self.abandoned.contains(&(ino, session))
    }

    pub(super) fn any_running(&self, session: SessionId) -> bool {
        self.running.iter().any(|(_, of)| *of == session)
    }

    pub(super) fn any_abandoned(&self, session: SessionId) -> bool {
        self.abandoned.iter().any(|(_, of)| *of == session)
    }

    /// A read index has confirmed this leadership. After a long gap the leader may have missed renewals through no fault of
    /// the clients, so it extends all terms.
    pub(crate) fn on_confirmed(&mut self, table: &mut LeaseTable, now: Instant) {
        if now.since(self.confirmed) >= CONFIRMATION_GAP_MAX {
            table.extend_all_terms(now + LEASE_TERM);
        }
        self.confirmed = now;
    }

    /// A term that ends by then does so because its holder stopped renewing, not because this leader was partitioned.
    fn reachable_until(&self) -> Instant {
        self.confirmed + LEASE_RENEWAL
    }

    /// The leases to take over now: first the expired ones, then the abandoned ones. May include running takeovers.
    pub(super) fn due(
        &self,
        table: &LeaseTable,
        sessions: &Sessions,
        now: Instant,
    ) -> Vec<(Ino, SessionId)> {
        if now < self.retry_at {
            return Vec::new();
        }
        let reachable_until = now.min(self.reachable_until());
        // The master's verdict on a session does not depend on whether this leader was reachable.
        let mut due = table.overdue(|session| {
            if sessions.is_ending(session) {
                now
            } else {
                reachable_until
            }
        });
        due.extend(&self.abandoned);
        due
    }

    pub(super) fn timeout(&self, table: &LeaseTable) -> Option<Instant> {
        let overdue = table
            .next_overdue(&self.running)
            .filter(|at| *at <= self.reachable_until())
            .map(|at| at.max(self.retry_at));
        let retry = self.abandoned.difference(&self.running).next();
        overdue
            .into_iter()
            .chain(retry.map(|_| self.retry_at))
            .min()
    }
}

#[cfg(test)]
mod tests {
    use polyfs_schema::place::Place;
    use polyfs_schema::request::LeaseKind;

    use super::*;

    /// Otherwise a partitioned leader would spin: its takeover would be refused and due again at the same instant.
    #[test]
    fn a_failed_takeover_is_retried_after_a_delay() {
        let (ino, dead) = (Ino::new(Place(5), 1), SessionId(1));
        let (mut table, mut takeovers) = (LeaseTable::new(1), Takeovers::new(Instant(0)));
        table.extend_term(dead, Instant(100));
        table.try_take(ino, dead, LeaseKind::Exclusive);
        table.wait(ino, SessionId(2), LeaseKind::Shared, 1);
        assert_eq!(takeovers.timeout(&table), Some(Instant(100)));
        takeovers.begin(ino, dead);
        assert_eq!(takeovers.timeout(&table), None);
        takeovers.fail(Instant(150), ino, dead);
        assert_eq!(takeovers.timeout(&table), Some(Instant(150) + RETRY_DELAY));
    }
}
