//! What a new leader finds: leases that the leaders before it granted (P8, leader change).
//!
//! Owns whom it waits for, how long, and what it takes up. It waits for the sessions that may hold leases (replicated):
//! each either asserts *all* it has to this very leadership, or runs out. What may be in use by nobody but on its way is
//! fenced before anybody else gets it. Deliberately knows nothing of grants of its own.
//!
//! ```text
//!  begins ─▶ waits for `before` ──each asserts──▶ nobody is left: serves at once
//!                 └──── their terms run out ────▶ serves; fences first what was nobody's assertion
//! ```

use alloc::collections::BTreeSet;
use alloc::vec::Vec;
use core::time::Duration;

use polyfs_schema::ids::{Fence, SessionId};
use polyfs_schema::kv::{KvError, KvRead};
use polyfs_schema::limits::{ASSERTION_GRACE, LEASE_TERM, RAFT_ELECTION_MAX};
use polyfs_schema::place::Ino;
use polyfs_schema::planted;
use polyfs_schema::request::{Assertion, Hold, Leadership, LeaseSerial, Renewed};
use polyfs_schema::time::{Instant, Now};

use super::Leader;
use super::leases::Leases;
use crate::fences;
use crate::inode;

/// How long a leader waits for sessions that say nothing. Their terms have been running out while nobody led. After more
/// than an election or two, mounts that live may have lost touch: they get a whole term to save what they have not written.
fn wait_after(vacancy: Duration) -> Duration {
    if planted!("grace_is_enough") {
        return ASSERTION_GRACE;
    }
    if vacancy > RAFT_ELECTION_MAX * 2 || planted!("term_counted_from_election") {
        return LEASE_TERM;
    }
    LEASE_TERM.saturating_sub(vacancy).max(ASSERTION_GRACE)
}

/// A leader's wait for those who were there before it.
#[derive(Debug)]
pub(super) struct Wait {
    began: Instant,
    vacancy: Duration,
    /// Who has been heard of lives, and may have bytes to save: it has a whole term to assert, however slow its way is.
    heard: BTreeSet<SessionId>,
}

impl Wait {
    pub(super) const fn new(began: Instant, vacancy: Duration) -> Self {
        Self {
            began,
            vacancy,
            heard: BTreeSet::new(),
        }
    }

    /// Something of a session has arrived.
    pub(super) fn hear(&mut self, session: SessionId) {
        self.heard.insert(session);
    }
}

impl Leases {
    /// When the wait ends, as things stand; none once it has.
    pub(super) fn inherited_until(&self) -> Option<Instant> {
        let wait = self.wait.as_ref()?;
        let all_silent = wait.heard.is_disjoint(&self.before);
        Some(
            wait.began
                + if all_silent {
                    wait_after(wait.vacancy)
                } else {
                    LEASE_TERM
                },
        )
    }

    /// Whether a session may hold leases that this leader has yet to hear of.
    pub(super) fn awaits(&self, session: SessionId) -> bool {
        self.wait.is_some() && self.before.contains(&session)
    }

    /// Whether anybody may still show what an earlier leader let it see. Whoever asserts has forgotten all of that.
    pub(super) fn views_inherited(&self) -> bool {
        self.wait.is_some() && !self.before.is_empty()
    }

    /// Whether somebody other than `session` may still hold a lease that an earlier leader gave.
    pub(super) fn inherited(&self, session: SessionId) -> bool {
        self.wait.is_some() && self.others_before(session)
    }

    fn others_before(&self, session: SessionId) -> bool {
        self.before.iter().any(|before| *before != session)
    }

    /// Whether somebody else may have held a lease of the inode that this leader does not know of: what was done under it
    /// may still be on its way, so a fence comes first. One that is on its way already comes before any grant.
    pub(super) fn unsettled(&self, ino: Ino, session: SessionId) -> bool {
        let last = SessionId(u64::MAX);
        let mut doubts = self.doubts.range((ino, SessionId(0))..=(ino, last));
        self.is_settling(ino)
            || !self.settled.contains(&ino)
                && (self.others_before(session) || doubts.any(|(_, of)| *of != session))
    }

    /// Whether a session that ended unheard may have been the last that changed the inode's content. Its attributes are what
    /// they are: no entry of a session that is over changes them.
    pub(super) fn in_doubt(&self, state: &dyn KvRead, ino: Ino) -> Result<bool, KvError> {
        if self.sure_from == Fence(0) || self.settled.contains(&ino) {
            return Ok(false);
        }
        let inode = inode::get(state, ino)?;
        Ok(inode.is_some_and(|inode| inode.fence < self.sure_from))
    }

    /// All leases of the inode are known from here on: it was made under this leadership, or somebody has got it for itself
    /// alone.
    pub(super) fn all_known(&mut self, ino: Ino) {
        if !self.before.is_empty() || !self.doubts.is_empty() {
            self.settled.insert(ino);
        }
    }
}

impl Leader {
    /// The sessions whose reassertions it still waits for.
    pub fn awaited_sessions(&self) -> impl Iterator<Item = SessionId> {
        let sessions = self.leases.before.iter().copied();
        sessions.filter(|it| self.leases.awaits(*it))
    }

    /// A lease frame, once it is confirmed that this leader still leads: what it asserts is taken up, what the session
    /// holds here lives on. None when the session is over.
    pub(super) fn renew(
        &mut self,
        now: Now,
        state: &dyn KvRead,
        session: SessionId,
        assertion: Option<Assertion>,
    ) -> Result<Option<Renewed>, KvError> {
        if crate::session::is_over(state, session)? {
            return Ok(None);
        }
        let by = Leadership {
            group: self.config.group,
            term: self.config.term,
        };
        let holds = match assertion {
            Some(assertion) if assertion.to == by => {
                self.take_up(now, state, session, &assertion.holds)?;
                assertion.holds
            }
            // Meant for another leadership: by now it may be untrue.
            Some(_) | None => Vec::new(),
        };
        self.leases.table.alive(session, now.mono + LEASE_TERM);
        self.views.alive(session, now.mono + LEASE_TERM);
        let serial = LeaseSerial::taken_up(by.term);
        let table = &self.leases.table;
        let taken = holds
            .iter()
            .map(|hold| hold.ino)
            .filter(|ino| table.is_current(*ino, session, serial))
            .collect();
        let waits = self.leases.awaits(session);
        Ok(Some(Renewed {
            by,
            waits,
            taken,
            epoch: self.descriptor.epoch,
            places: self.descriptor.places,
            recalled: self.views.recalled_from(session),
        }))
    }

    /// The first assertion of a session counts, while it is waited for: later copies may be untrue, and after the wait
    /// others may have been let in.
    fn take_up(
        &mut self,
        now: Now,
        state: &dyn KvRead,
        session: SessionId,
        holds: &[Hold],
    ) -> Result<(), KvError> {
        let in_time = self
            .leases
            .inherited_until()
            .is_some_and(|until| now.mono < until);
        if !in_time || !self.leases.before.contains(&session) {
            return Ok(());
        }
        let places = self.descriptor.places;
        for hold in holds
            .iter()
            .filter(|hold| places.contains(hold.ino.place()))
        {
            let fence = inode::get(state, hold.ino)?.map(|inode| inode.fence);
            // Who never gave it back and finds the same fence is the last holder: nobody else was let in since.
            let last = hold.claim.lasts || fence == Some(hold.claim.fence);
            if last && self.leases.table.take_up(hold.ino, session, hold.kind) {
                self.leases.settled.insert(hold.ino);
            } else {
                self.leases.doubts.insert((hold.ino, session));
            }
        }
        self.leases.before.remove(&session);
        // The last one that is waited for has nobody to wait for.
        if self.leases.before.len() <= 1 {
            self.all_wait_again(now);
        }
        Ok(())
    }

    /// The end of a session is written down. If it was not heard by this leader, the state says from here on what is in doubt
    /// for it.
    pub(super) fn ended(&mut self, state: &dyn KvRead, session: SessionId) -> Result<(), KvError> {
        self.leases.before.remove(&session);
        self.leases.sure_from = fences::sure_from(state)?;
        Ok(())
    }

    /// Those who waited for what earlier leaders gave look again.
    pub(super) fn all_wait_again(&mut self, now: Now) {
        for ticket in core::mem::take(&mut self.leases.inheriting) {
            self.run_again(ticket);
        }
        self.go_ahead(now);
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
