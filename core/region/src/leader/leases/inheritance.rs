//! What a new leader must assume about the leases and views that its predecessors granted (P8, leader change).
//!
//! It waits for every admitted session until that session has reasserted *all* its leases to this very leader, or its lease
//! term is over. Writes under a lease that was not reasserted may still be in flight, so the inode is fenced before another
//! session gets it. An inode is *settled* once no such lease or write can exist.
//!
//! ```text
//!  elected ─▶ waits for the admitted sessions ──all reassert──▶ serves at once
//!                        └───────── their terms expire ───────▶ serves; fences each unsettled inode on first use
//! ```

use alloc::vec::Vec;
use core::time::Duration;

use polyfs_collections::{SortedMap, SortedSet};
use polyfs_schema::ids::{Fence, SessionId};
use polyfs_schema::kv::{KvError, KvRead};
use polyfs_schema::limits::{ASSERTION_GRACE, LEASE_TERM, RAFT_ELECTION_MAX};
use polyfs_schema::place::Ino;
use polyfs_schema::planted;
use polyfs_schema::request::Hold;
use polyfs_schema::time::Instant;

use crate::leader::env::{Env, NOT_LEADER};
use crate::leader::pending::Query;
use crate::{fences, inode};
use polyfs_leases::LeaseTable;

/// Resends prolong the grace period up to this length.
const RESENDS_MAX: Duration = Duration::from_secs(6);

/// How long a leader waits for sessions that send nothing. Their terms kept running while the region had no leader. After
/// more than two elections, live clients may have lost contact, so they get a whole term to write back their data.
fn wait_after(vacancy: Duration) -> Duration {
    if vacancy > RAFT_ELECTION_MAX * 2 || planted!("term_counted_from_election") {
        return LEASE_TERM;
    }
    LEASE_TERM.saturating_sub(vacancy).max(ASSERTION_GRACE)
}

/// The period in which sessions may reassert their leases.
#[derive(Debug)]
struct GracePeriod {
    began: Instant,
    vacancy: Duration,
    /// Sessions that have sent anything. They are alive and may have dirty data, so they get a whole term to reassert,
    /// however slow their connection is.
    active: SortedSet<SessionId>,
    /// When a session last resent a lost change. Each takes a commit, and its leases follow them (P24).
    resent: Option<Instant>,
}

#[derive(Debug)]
pub(crate) struct Inheritance {
    /// While it lasts, leases granted by an earlier leader may be in use.
    grace: Option<GracePeriod>,
    /// Sessions that were admitted before this term and have not reasserted. They may hold unknown leases.
    unasserted: SortedSet<SessionId>,
    /// Reasserted leases that this leader rejected. They are void, but their writes may be in flight.
    rejected: SortedSet<(Ino, SessionId)>,
    /// Inodes that were created in this term, reasserted by their holder, or fenced.
    settled: SortedSet<Ino>,
    /// Inodes whose fence is proposed, with the queries that wait for it.
    settling: SortedMap<Ino, Vec<Query>>,
    /// An inode with a lower fence may have been held by a session that ended without reasserting, in any term.
    trusted_from: Fence,
}

impl Inheritance {
    pub(super) fn new(
        env: &Env,
        state: &dyn KvRead,
        admitted: &SortedSet<SessionId>,
    ) -> Result<Self, KvError> {
        let unasserted = if planted!("reassertion_skipped") {
            SortedSet::new()
        } else {
            admitted.clone()
        };
        let grace = (!unasserted.is_empty()).then(|| GracePeriod {
            began: env.now.mono,
            vacancy: env.config.vacancy,
            active: SortedSet::new(),
            resent: None,
        });
        Ok(Self {
            grace,
            unasserted,
            rejected: SortedSet::new(),
            settled: SortedSet::new(),
            settling: SortedMap::new(),
            trusted_from: fences::trusted_from(state)?,
        })
    }

    /// A message of the session has arrived.
    pub(super) fn note_active(&mut self, session: SessionId) {
        if let Some(grace) = &mut self.grace {
            grace.active.insert(session);
        }
    }

    /// The current end of the grace period, or `None` once it is over.
    pub(super) fn grace_ends(&self) -> Option<Instant> {
        let grace = self.grace.as_ref()?;
        let length = if grace.active.is_disjoint(&self.unasserted) {
            wait_after(grace.vacancy)
        } else {
            LEASE_TERM
        };
        let resends = grace.resent.map(|at| at + ASSERTION_GRACE);
        Some(grace.began + length).max(resends.min(Some(grace.began + RESENDS_MAX)))
    }

    /// A session's resend is being proposed.
    pub(super) fn note_resend(&mut self, now: Instant) {
        if let Some(grace) = &mut self.grace {
            grace.resent = Some(now);
        }
    }

    /// Ends the grace period if it is due. Returns whether it ended just now.
    pub(super) fn expire_grace(&mut self, now: Instant) -> bool {
        let is_due = self.grace_ends().is_some_and(|end| end <= now);
        if is_due {
            self.grace = None;
        }
        is_due
    }

    /// Whether the session may still reassert leases.
    pub(crate) fn awaits(&self, session: SessionId) -> bool {
        self.grace.is_some() && self.is_unasserted(session)
    }

    pub(crate) fn awaited_sessions(&self) -> impl Iterator<Item = SessionId> {
        let sessions = self.unasserted.iter().copied();
        sessions.filter(|session| self.awaits(*session))
    }

    pub(crate) fn is_unasserted(&self, session: SessionId) -> bool {
        self.unasserted.contains(&session)
    }

    /// Whether an earlier leader's views may be in use. A client invalidates its views before it reasserts.
    pub(super) fn has_views(&self) -> bool {
        self.grace.is_some() && !self.unasserted.is_empty()
    }

    /// Whether a session other than this one may still use an earlier leader's lease.
    pub(crate) fn awaits_others(&self, session: SessionId) -> bool {
        self.grace.is_some() && self.others_unasserted(session)
    }

    fn others_unasserted(&self, session: SessionId) -> bool {
        self.unasserted.iter().any(|other| *other != session)
    }

    /// Whether another session may have held an unknown lease on the inode. Its writes may be in flight, so a fence must come
    /// first. A fence that is already proposed precedes any grant.
    pub(crate) fn is_unsettled(&self, ino: Ino, session: SessionId) -> bool {
        let all = (ino, SessionId(0))..=(ino, SessionId(u64::MAX));
        let mut rejected = self.rejected.range(all);
        self.is_settling(ino)
            || !self.settled.contains(&ino)
                && (self.others_unasserted(session) || rejected.any(|(_, of)| *of != session))
    }

    /// Whether the inode must be fenced before the session gets a lease on it. That is also so if its last writer may be a
    /// session that ended without reasserting. Its attributes are reliable in that case, because apply refuses the entries of
    /// an ended session.
    pub(crate) fn needs_fence(
        &self,
        state: &dyn KvRead,
        ino: Ino,
        session: SessionId,
    ) -> Result<bool, KvError> {
        if self.is_unsettled(ino, session) {
            return Ok(true);
        }
        if self.trusted_from == Fence(0) || self.settled.contains(&ino) {
            return Ok(false);
        }
        let inode = inode::get(state, ino)?;
        Ok(inode.is_some_and(|inode| inode.fence < self.trusted_from))
    }

    /// Records that the inode needs no fence.
    pub(crate) fn mark_settled(&mut self, ino: Ino) {
        self.settled.insert(ino);
    }

    /// All leases on the inode are known from now on: it was created, fenced or leased exclusively in this term.
    pub(crate) fn note_all_known(&mut self, ino: Ino) {
        if !self.unasserted.is_empty() || !self.rejected.is_empty() {
            self.settled.insert(ino);
        }
    }

    pub(super) fn is_settling(&self, ino: Ino) -> bool {
        self.settling.contains_key(&ino)
    }

    /// Makes the query wait for the inode's fence. Returns whether the caller must propose that fence.
    pub(super) fn begin_settling(&mut self, ino: Ino, query: Option<Query>) -> bool {
        let is_first = !self.is_settling(ino);
        self.settling.entry(ino).or_default().extend(query);
        is_first
    }

    /// The inode's fence was applied, so the waiting queries run again.
    pub(crate) fn on_settled(&mut self, env: &mut Env, ino: Ino) {
        self.note_all_known(ino);
        for query in self.settling.remove(&ino).unwrap_or_default() {
            env.schedule_query(query);
        }
    }

    pub(crate) fn on_settling_failed(&mut self, env: &mut Env, ino: Ino) {
        for query in self.settling.remove(&ino).unwrap_or_default() {
            env.refuse(query.asker, NOT_LEADER);
        }
    }

    /// Adopts the leases that a session reasserts. Only its first assertion within the grace period counts: a later duplicate
    /// may be outdated, and after the period other sessions may have been granted those leases.
    ///
    /// Returns whether waiting work may now proceed. The last session that is awaited does not wait for itself.
    pub(super) fn reassert(
        &mut self,
        env: &Env,
        state: &dyn KvRead,
        table: &mut LeaseTable,
        session: SessionId,
        holds: &[Hold],
    ) -> Result<bool, KvError> {
        let is_in_time = self.grace_ends().is_some_and(|end| env.now.mono < end);
        if !is_in_time || !self.is_unasserted(session) {
            return Ok(false);
        }
        let places = env.descriptor.places;
        for hold in holds.iter().filter(|it| places.contains(it.ino.place())) {
            let fence = inode::get(state, hold.ino)?.map(|inode| inode.fence);
            // If the session never returned the lease and the fence is unchanged, no other session has held it since.
            let is_last_holder = hold.claim.lasts || fence == Some(hold.claim.fence);
            if is_last_holder && table.adopt(hold.ino, session, hold.kind) {
                self.settled.insert(hold.ino);
            } else {
                self.rejected.insert((hold.ino, session));
            }
        }
        self.unasserted.remove(&session);
        Ok(self.unasserted.len() <= 1)
    }

    /// The end of a session was applied. If it never reasserted, the state now records which fences are not trusted.
    pub(crate) fn on_session_ended(
        &mut self,
        state: &dyn KvRead,
        session: SessionId,
    ) -> Result<(), KvError> {
        self.unasserted.remove(&session);
        self.trusted_from = fences::trusted_from(state)?;
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn vacancy_and_wait_together_are_a_lease_term() {
        for vacancy in (0..5_000).map(Duration::from_millis) {
            assert!(vacancy + wait_after(vacancy) >= LEASE_TERM, "{vacancy:?}");
        }
        assert_eq!(wait_after(RAFT_ELECTION_MAX), ASSERTION_GRACE);
    }
}
