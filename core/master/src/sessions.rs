//! Session renewal and expiry on the leader of group 0 (P8).
//!
//! The deadlines are not replicated: a new master gives every session a full term from its own election. The driver
//! responds to a renewal only after a read index of group 0 that it obtained *after* the renewal arrived here.
//!
//! The master counts a term from the renewal's arrival, and the mount from when it sent it. So the mount's term ends
//! first, even with clock drift.
//!
//! A session that no other client is waiting for is *retained* after its term: the master postpones its end, and its
//! mount can still renew it (P21). To the mount and the regions, that looks like an outage of the master.

use alloc::collections::VecDeque;
use core::time::Duration;

use polyfs_collections::SortedMap;
use polyfs_schema::ids::{Renewal, SessionId};
use polyfs_schema::limits::{CLIENT_RETRY, CLOCK_DRIFT_PPM, SESSION_RENEWAL, SESSION_TERM};
use polyfs_schema::time::{Instant, Now};

/// An event that affects session deadlines.
#[derive(Clone, Copy, Debug)]
pub enum Input {
    /// Time passed.
    Tick,
    /// The master's machine was suspended or its process paused, so it may have missed renewals.
    WasAway,
    /// The session's creation was applied.
    Created(SessionId),
    /// The session's end was applied.
    Ended(SessionId),
    /// A mount requests a renewal.
    Renew {
        /// The session to renew.
        session: SessionId,
        /// Identifies the request in the output.
        token: u64,
    },
}

/// An action for the driver.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Output {
    /// Respond once a read index of group 0 is confirmed. The session lasts [`SESSION_TERM`] from when the mount sent
    /// the request.
    Renewed {
        /// The request's token.
        token: u64,
        /// The new renewal number. It increases with each renewal, across masters too.
        renewal: Renewal,
    },
    /// Respond that the session has ended, or is about to.
    Over {
        /// The request's token.
        token: u64,
    },
    /// Propose the session's end. Repeated until the end is applied.
    ProposeEnd(SessionId),
}

/// Whether a session's mount can reach the master.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Presence {
    /// It has just renewed the session.
    Present,
    /// The session's term is over.
    Absent,
    /// Its next renewal, or the end of its term, will tell.
    Unknown,
}

struct Expiry {
    until: Instant,
    ending: bool,
    /// The shortest retention that a review has allowed since the last renewal; `None` before the first.
    retention: Option<Duration>,
    /// When this master last renewed it.
    renewed_at: Option<Instant>,
    /// It ends with its term, whatever its mount does.
    is_revoked: bool,
}

impl Expiry {
    const fn new(until: Instant) -> Self {
        Self {
            until,
            ending: false,
            retention: None,
            renewed_at: None,
            is_revoked: false,
        }
    }

    /// When the session's end is proposed next.
    fn deadline(&self) -> Instant {
        let retention = self.retention.filter(|_| !self.ending && !self.is_revoked);
        self.until + retention.unwrap_or_default()
    }

    /// Whether it will be retained, and its term is over or nearly so.
    fn is_absent(&self, now: Instant) -> bool {
        self.until < self.deadline() && self.until <= now + ABSENCE_NOTICE
    }
}

/// The session deadlines of one master in one term.
pub struct Sessions {
    term: u64,
    count: u64,
    expiries: SortedMap<SessionId, Expiry>,
    /// No session expires before this, so a renewal need not scan them all.
    next_expiry: Instant,
    outputs: VecDeque<Output>,
}

/// The interval at which an unapplied end is proposed again.
const PROPOSE_AGAIN: Duration = Duration::from_secs(1);

/// How long a session is retained after its term, if its mount has a timeout. It is bounded because a dead mount's session
/// keeps deleted files, and makes each new region leader wait a lease term.
pub(crate) const RETENTION: Duration = Duration::from_secs(120);

/// A session counts as absent this long before its term ends, so that the demand of a waiting client arrives in time.
const ABSENCE_NOTICE: Duration = Duration::from_millis(1500);

impl Sessions {
    /// Gives each of the `living` sessions a full term. `term` is the Raft term of group 0, below 2^31.
    pub fn new(term: u64, living: impl IntoIterator<Item = SessionId>, now: Now) -> Self {
        let until = now.mono + term_with_drift();
        let expiries = living
            .into_iter()
            .map(|id| (id, Expiry::new(until)))
            .collect();
        Self {
            term,
            count: 0,
            next_expiry: until,
            expiries,
            outputs: VecDeque::new(),
        }
    }

    /// Handles one input. Drain [`Self::poll_output`] afterwards.
    pub fn handle_input(&mut self, now: Now, input: Input) {
        match input {
            Input::Tick => {}
            Input::WasAway => {
                // Act like a new master. A term may be longer here than its mount believes, but never shorter.
                for expiry in self.expiries.values_mut().filter(|expiry| !expiry.ending) {
                    expiry.until = expiry.until.max(now.mono + term_with_drift());
                }
            }
            Input::Created(session) => {
                let expiry = Expiry::new(now.mono + term_with_drift());
                self.next_expiry = self.next_expiry.min(expiry.until);
                self.expiries.entry(session).or_insert(expiry);
            }
            Input::Ended(session) => drop(self.expiries.remove(&session)),
            Input::Renew { session, token } => self.renew(now.mono, session, token),
        }
        if now.mono < self.next_expiry {
            return;
        }
        self.next_expiry = now.mono + term_with_drift();
        for (id, expiry) in &mut self.expiries {
            if expiry.deadline() <= now.mono {
                expiry.ending = true;
                expiry.until = now.mono + PROPOSE_AGAIN;
                self.outputs.push_back(Output::ProposeEnd(*id));
            }
            self.next_expiry = self.next_expiry.min(expiry.deadline());
        }
    }

    /// Reports how long each session may be retained. Until its next renewal, no later review extends that.
    pub fn limit_retention(&mut self, allowed: &SortedMap<SessionId, Duration>) {
        for (id, expiry) in &mut self.expiries {
            let allowed = allowed.get(id).copied().unwrap_or_default();
            expiry.retention = Some(expiry.retention.unwrap_or(allowed).min(allowed));
            self.next_expiry = self.next_expiry.min(expiry.deadline());
        }
    }

    /// The sessions that regions may [demand](Self::demand).
    pub fn absent(&self, now: Instant) -> impl Iterator<Item = SessionId> {
        let all = self.expiries.iter();
        all.filter(move |(_, it)| it.is_absent(now))
            .map(|(id, _)| *id)
    }

    /// Another client waits for a session. Unless its mount has returned, it ends with its term.
    pub fn demand(&mut self, now: Instant, session: SessionId) {
        if let Some(expiry) = self
            .expiries
            .get_mut(&session)
            .filter(|it| it.is_absent(now))
        {
            expiry.retention = Some(Duration::ZERO);
            self.next_expiry = self.next_expiry.min(expiry.deadline());
        }
    }

    /// Renews the session no more, and ends it with its term (P23).
    pub fn revoke(&mut self, session: SessionId) {
        if let Some(expiry) = self.expiries.get_mut(&session) {
            expiry.is_revoked = true;
            self.next_expiry = self.next_expiry.min(expiry.deadline());
        }
    }

    /// Only a renewal `within` this time shows that the mount is present.
    #[must_use]
    pub fn presence(&self, now: Instant, session: SessionId, within: Duration) -> Presence {
        let expiry = self.expiries.get(&session);
        match expiry.filter(|it| !it.ending && now < it.until) {
            None => Presence::Absent,
            Some(it) if it.renewed_at.is_some_and(|at| now.since(at) < within) => Presence::Present,
            Some(_) => Presence::Unknown,
        }
    }

    /// The sessions that have missed a renewal, or have had none at this master.
    pub(crate) fn silent(&self, now: Instant) -> impl Iterator<Item = SessionId> {
        let within = SESSION_RENEWAL * 2;
        let all = self.expiries.keys().copied();
        all.filter(move |id| self.presence(now, *id, within) != Presence::Present)
    }

    /// The sessions whose terms are over, but which can still be renewed.
    pub fn retained(&self, now: Instant) -> impl Iterator<Item = SessionId> {
        let all = self.expiries.iter();
        all.filter(move |(_, expiry)| (expiry.until..expiry.deadline()).contains(&now))
            .map(|(id, _)| *id)
    }

    /// The next action for the driver.
    pub fn poll_output(&mut self) -> Option<Output> {
        self.outputs.pop_front()
    }

    /// The deadline of the next tick, and its purpose.
    #[must_use]
    pub fn poll_timeout(&self) -> Option<(Instant, &'static str)> {
        Some((
            self.expiries.values().map(Expiry::deadline).min()?,
            "a session's life ends",
        ))
    }

    /// Whether a session has missed a renewal but not ended yet. Its mount has probably crashed.
    #[must_use]
    pub fn is_any_overdue(&self, now: Instant) -> bool {
        let left_when_late = term_with_drift().saturating_sub(SESSION_RENEWAL + CLIENT_RETRY);
        let mut recent = self
            .expiries
            .values()
            .filter(|it| now < it.until + RETENTION);
        recent.any(|expiry| expiry.ending || expiry.until < now + left_when_late)
    }

    fn renew(&mut self, now: Instant, session: SessionId, token: u64) {
        let Some(known) = self
            .expiries
            .get_mut(&session)
            .filter(|known| !known.ending && !known.is_revoked && known.deadline() > now)
        else {
            // Never revive a session whose end may be in the log: another client may have taken over its leases.
            return self.outputs.push_back(Output::Over { token });
        };
        (known.until, known.retention) = (now + term_with_drift(), None);
        known.renewed_at = Some(now);
        self.count += 1;
        let renewal = Renewal((self.term << 32) | self.count);
        self.outputs.push_back(Output::Renewed { token, renewal });
    }
}

/// The session term on the master. It outlasts the term on a mount whose clock is slower by the drift bound.
fn term_with_drift() -> Duration {
    SESSION_TERM + SESSION_TERM * CLOCK_DRIFT_PPM / 1_000_000
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::vec::Vec;

    fn step(sessions: &mut Sessions, ms: u64, input: Input) -> Vec<Output> {
        let now = Now {
            mono: Instant(0) + Duration::from_millis(ms),
            ..Now::default()
        };
        sessions.handle_input(now, input);
        core::iter::from_fn(|| sessions.poll_output()).collect()
    }

    #[test]
    fn an_unrenewed_session_is_ended_and_never_revived() {
        let session = SessionId(4);
        let mut expiries = Sessions::new(3, [session], Now::default());
        let renew = Input::Renew { session, token: 1 };
        let first = step(&mut expiries, 9000, renew);
        assert!(matches!(first[..], [Output::Renewed { renewal: Renewal(r), .. }] if r >> 32 == 3));
        assert_eq!(step(&mut expiries, 19_050, Input::Tick), []);
        assert_eq!(
            step(&mut expiries, 19_100, Input::Tick),
            [Output::ProposeEnd(session)]
        );
        assert_eq!(
            step(&mut expiries, 19_200, renew),
            [Output::Over { token: 1 }]
        );
        assert_eq!(
            step(&mut expiries, 20_100, Input::Tick),
            [Output::ProposeEnd(session)]
        );
        assert_eq!(step(&mut expiries, 20_200, Input::Ended(session)), []);
        assert_eq!(
            step(&mut expiries, 30_000, renew),
            [Output::Over { token: 1 }]
        );
    }

    #[test]
    fn a_session_is_overdue_from_a_missed_renewal_until_its_end() {
        let session = SessionId(4);
        let mut expiries = Sessions::new(3, [session], Now::default());
        let at = |ms| Instant(0) + Duration::from_millis(ms);
        step(&mut expiries, 2000, Input::Renew { session, token: 1 });
        assert!(!expiries.is_any_overdue(at(4400)) && expiries.is_any_overdue(at(4600)));
        step(&mut expiries, 13_000, Input::Ended(session));
        assert!(!expiries.is_any_overdue(at(13_000)));
    }

    #[test]
    fn a_retained_session_can_be_renewed_for_a_limited_time() {
        let session = SessionId(4);
        let mut expiries = Sessions::new(3, [session], Now::default());
        let at = |ms| Instant(0) + Duration::from_millis(ms);
        let retainable = SortedMap::from_iter([(session, RETENTION)]);
        for ms in [100_000, 200_000] {
            expiries.limit_retention(&retainable);
            assert_eq!(step(&mut expiries, ms, Input::Tick), []);
            assert!(expiries.retained(at(ms)).eq([session]));
            let outputs = step(&mut expiries, ms, Input::Renew { session, token: 1 });
            assert!(matches!(outputs[..], [Output::Renewed { .. }]));
            assert_eq!(expiries.retained(at(ms)).count(), 0);
        }
        for ms in [331_000, 332_000] {
            expiries.limit_retention(&retainable);
            assert_eq!(
                step(&mut expiries, ms, Input::Tick),
                [Output::ProposeEnd(session)]
            );
        }
    }

    #[test]
    fn contention_ends_retention_but_never_shortens_a_term() {
        let session = SessionId(4);
        let retainable = SortedMap::from_iter([(session, RETENTION)]);
        for (contended_ms, end_ms) in [(5000, 10_100), (20_000, 20_000)] {
            let mut expiries = Sessions::new(3, [session], Now::default());
            expiries.limit_retention(&retainable);
            assert_eq!(step(&mut expiries, contended_ms, Input::Tick), []);
            expiries.limit_retention(&SortedMap::new());
            expiries.limit_retention(&retainable);
            if contended_ms < end_ms {
                assert_eq!(step(&mut expiries, 10_000, Input::Tick), []);
            }
            assert_eq!(
                step(&mut expiries, end_ms, Input::Renew { session, token: 1 }),
                [Output::Over { token: 1 }, Output::ProposeEnd(session)]
            );
        }
    }

    #[test]
    fn a_demand_ends_only_an_absent_session_and_never_shortens_its_term() {
        let session = SessionId(4);
        let at = |ms| Instant(0) + Duration::from_millis(ms);
        for (demand_ms, ends) in [(5000, false), (9000, true), (60_000, true)] {
            let mut expiries = Sessions::new(3, [session], Now::default());
            expiries.limit_retention(&SortedMap::from_iter([(session, RETENTION)]));
            assert_eq!(expiries.absent(at(demand_ms)).count(), usize::from(ends));
            expiries.demand(at(demand_ms), session);
            assert_eq!(step(&mut expiries, 10_000, Input::Tick), []);
            let outputs = step(&mut expiries, demand_ms.max(10_100), Input::Tick);
            assert_eq!(outputs == [Output::ProposeEnd(session)], ends);
        }
    }

    #[test]
    fn a_paused_master_extends_all_live_sessions() {
        let (session, dying) = (SessionId(4), SessionId(5));
        let mut expiries = Sessions::new(3, [session, dying], Now::default());
        step(&mut expiries, 9000, Input::Renew { session, token: 1 });
        assert_eq!(
            step(&mut expiries, 10_100, Input::Tick),
            [Output::ProposeEnd(dying)]
        );
        // The master was suspended for an hour. An end that may already be in the log still stands.
        let end_again = [Output::ProposeEnd(dying)];
        assert_eq!(step(&mut expiries, 3_600_000, Input::WasAway), end_again);
        let renew = Input::Renew { session, token: 2 };
        let outputs = step(&mut expiries, 3_600_001, renew);
        assert!(
            matches!(outputs[..], [Output::Renewed { .. }]),
            "{outputs:?}"
        );
        let renew = Input::Renew {
            session: dying,
            token: 3,
        };
        assert_eq!(
            step(&mut expiries, 3_600_002, renew),
            [Output::Over { token: 3 }]
        );
    }

    #[test]
    fn a_new_master_grants_a_full_term_and_higher_renewal_numbers() {
        let session = SessionId(4);
        let renew = Input::Renew { session, token: 1 };
        let mut old = Sessions::new(3, [session], Now::default());
        let [
            Output::Renewed {
                renewal: before, ..
            },
        ] = step(&mut old, 9000, renew)[..]
        else {
            panic!("renewed")
        };
        let later = Now {
            mono: Instant(0) + Duration::from_secs(15),
            ..Now::default()
        };
        let mut new = Sessions::new(4, [session], later);
        let [Output::Renewed { renewal: after, .. }] = step(&mut new, 24_000, renew)[..] else {
            panic!("renewed")
        };
        assert!(after > before);
    }
}
