//! Holds the components that keep the caches of clients coherent, and lends them to the layers above.

use polyfs_schema::ids::{Renewal, SessionId};
use polyfs_schema::kv::{KvError, KvRead};
use polyfs_schema::limits::LEASE_TERM;
use polyfs_schema::place::Ino;
use polyfs_schema::request::LeaseKind;
use polyfs_schema::time::Instant;

use super::holders::Holders;
use super::inheritance::Inheritance;
use super::marks::Marks;
use super::takeovers::Takeovers;
use super::waiters::{self, Waiters};
use crate::leader::changes::{self, Change, Changes};
use crate::leader::env::Env;
use crate::leader::sessions::Sessions;
use crate::leader::views::ViewTable;
use polyfs_leases::LeaseTable;

/// The owner of the components in a [`LeaseContext`].
#[derive(Debug)]
pub(crate) struct LeaseParts {
    marks: Marks,
    takeovers: Takeovers,
    waiters: Waiters,
    inheritance: Inheritance,
    holders: Holders,
    leases: LeaseTable,
    changes: Changes,
    views: ViewTable,
    sessions: Sessions,
}

impl LeaseParts {
    pub(crate) fn new(env: &Env, state: &dyn KvRead) -> Result<Self, KvError> {
        let holders = Holders::load(state)?;
        Ok(Self {
            inheritance: Inheritance::new(env, state, holders.admitted())?,
            marks: Marks::new(state)?,
            takeovers: Takeovers::new(env.now.mono),
            waiters: Waiters::default(),
            holders,
            leases: LeaseTable::new(env.config.term),
            changes: Changes::default(),
            views: ViewTable::new(env.now.mono, env.config.term),
            sessions: Sessions::default(),
        })
    }

    pub(crate) const fn context<'a>(
        &'a mut self,
        env: &'a mut Env,
        state: &'a dyn KvRead,
    ) -> LeaseContext<'a> {
        LeaseContext {
            marks: &mut self.marks,
            takeovers: &mut self.takeovers,
            waiters: &mut self.waiters,
            inheritance: &mut self.inheritance,
            holders: &mut self.holders,
            leases: &mut self.leases,
            changes: &mut self.changes,
            views: &mut self.views,
            sessions: &mut self.sessions,
            env,
            state,
        }
    }

    pub(crate) fn admitted_sessions(&self) -> impl Iterator<Item = SessionId> {
        self.holders.admitted().iter().copied()
    }

    pub(crate) fn awaited_sessions(&self) -> impl Iterator<Item = SessionId> {
        self.inheritance.awaited_sessions()
    }

    /// When a takeover is due, or the grace period ends for a waiting query.
    pub(crate) fn lease_timeout(&self) -> Option<Instant> {
        let grace = self.inheritance.grace_ends();
        let grace = grace.filter(|_| self.waiters.any_awaiting_grace());
        let takeover = self.takeovers.timeout(&self.leases);
        grace.into_iter().chain(takeover).min()
    }

    /// When a recalled view expires, or the grace period ends for a waiting change.
    pub(crate) fn view_timeout(&self) -> Option<Instant> {
        let grace = self.inheritance.grace_ends();
        let grace = grace.filter(|_| self.changes.awaits_inherited());
        grace.into_iter().chain(self.views.timeout()).min()
    }
}

/// Leases, views and everything below them, borrowed for one input. Each part uses only those listed after it.
pub(crate) struct LeaseContext<'a> {
    pub(crate) marks: &'a mut Marks,
    pub(crate) takeovers: &'a mut Takeovers,
    pub(crate) waiters: &'a mut Waiters,
    pub(crate) inheritance: &'a mut Inheritance,
    pub(crate) holders: &'a mut Holders,
    pub(crate) leases: &'a mut LeaseTable,
    pub(super) changes: &'a mut Changes,
    pub(crate) views: &'a mut ViewTable,
    pub(crate) sessions: &'a mut Sessions,
    pub(crate) env: &'a mut Env,
    /// The replica's applied state. A session's requests also see the entries of its early replies.
    pub(crate) state: &'a dyn KvRead,
}

impl LeaseContext<'_> {
    /// A message of the session has arrived, with this renewal number.
    pub(crate) fn note_message(&mut self, session: SessionId, renewal: Renewal) {
        // The cluster's own session never renews. A forged number must not get its requests refused.
        if session != SessionId::CLUSTER {
            self.inheritance.note_active(session);
            self.sessions.note_renewal(session, renewal);
        }
    }

    /// Proposes a change once the views that conflict with it are gone.
    pub(crate) fn propose_change(&mut self, change: Change<'_>) {
        let inherited = self.inheritance.has_views();
        self.changes.hold(self.env, self.views, inherited, change);
        self.changes.propose_ready(self.env, inherited);
    }

    /// As [`Self::propose_change`], without waiting for the views of earlier leaders.
    pub(crate) fn propose_resend(&mut self, change: Change<'_>) {
        self.inheritance.note_resend(self.env.now.mono);
        self.changes.hold(self.env, self.views, false, change);
        let inherited = self.inheritance.has_views();
        self.changes.propose_ready(self.env, inherited);
    }

    /// The same components with another state.
    pub(crate) const fn with_state<'a>(&'a mut self, state: &'a dyn KvRead) -> LeaseContext<'a> {
        LeaseContext {
            marks: self.marks,
            takeovers: self.takeovers,
            waiters: self.waiters,
            inheritance: self.inheritance,
            holders: self.holders,
            leases: self.leases,
            changes: self.changes,
            views: self.views,
            sessions: self.sessions,
            env: self.env,
            state,
        }
    }

    /// Continues the queries and changes that waited for the grants of earlier leaders.
    pub(super) fn resume_after_grace(&mut self) {
        self.waiters.resume_after_grace(self.env);
        let inherited = self.inheritance.has_views();
        self.changes.propose_ready(self.env, inherited);
    }

    /// Grants the inode's lease to the waiters at the head of its queue. Their queries run again after a new read index, so
    /// that the response comes from a confirmed leader.
    pub(super) fn advance_queue(&mut self, ino: Ino) {
        let (views, now) = (&*self.views, self.env.now.mono);
        let is_viewed = |session, kind| {
            kind == LeaseKind::Exclusive && views.is_cached_elsewhere(now, ino, session)
        };
        let (granted, recalls) = self.leases.grant_waiters(ino, now + LEASE_TERM, is_viewed);
        waiters::send_recalls(self.env, recalls);
        for ticket in granted {
            self.waiters.resume(self.env, ticket);
        }
        self.recall_views_for_writer(ino);
    }

    /// Starts the recalls that a `kind` lease for `session` will need, if another session holds the exclusive one.
    pub(crate) fn recall_ahead(&mut self, ino: Ino, session: SessionId, kind: LeaseKind) {
        let recalls = self.leases.recall_ahead(ino, session, kind);
        if !recalls.is_empty() && kind == LeaseKind::Exclusive {
            let views = self.views.recall_others(self.env.now.mono, ino, session);
            changes::send_view_recalls(self.env, views);
        }
        waiters::send_recalls(self.env, recalls);
    }

    /// If the first waiter wants the exclusive lease, recalls the views of other sessions. It gets the lease after the last.
    pub(super) fn recall_views_for_writer(&mut self, ino: Ino) {
        if let Some((session, LeaseKind::Exclusive)) = self.leases.first_waiting(ino) {
            let recalls = self.views.recall_others(self.env.now.mono, ino, session);
            changes::send_view_recalls(self.env, recalls);
        }
    }
}
