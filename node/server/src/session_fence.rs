//! The ended sessions that a node refuses in all its regions (P18).
//!
//! The set is not stored. Each new leadership takes a ticket, and trusts the set only once the master has responded to a
//! request that was sent after that. Followers trust it for reads of tokens under a lease, which a revocation waits out.
//!
//! The node also knows the sessions that end as soon as one of its regions demands it (P21).

use std::sync::Arc;
use std::time::Duration;

use futures::channel::oneshot;
use parking_lot::Mutex;
use polyfs_collections::{SortedMap, SortedSet};
use polyfs_master::session_ends::TOKEN_READ_LEASE;
use polyfs_net::notify::Notify;
use polyfs_region::leader::port::AbsentSessions;
use polyfs_schema::ids::SessionId;
use polyfs_schema::session_ends::SessionSet;
use polyfs_schema::time::Instant;

/// The lease is renewed for this long after a token's last request.
const RENEWED_FOR: Duration = Duration::from_secs(60);
/// A session counts as absent for this long after the master last named it. That covers the time until its end is known here.
const ABSENT_FOR: Duration = Duration::from_secs(3);

/// Orders the starts of a node's leaderships and its requests to the master.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Ticket(u64);

/// The ended sessions that one node knows.
#[derive(Default)]
pub(crate) struct SessionFence {
    state: Mutex<State>,
    has_issued: Notify,
    has_token_request: Notify,
}

#[derive(Default)]
struct State {
    ended: Arc<SessionSet>,
    issued: Ticket,
    confirmed: Ticket,
    /// Until when followers may serve tokens.
    lease_end: Instant,
    /// Until when the lease is renewed.
    lease_wanted: Instant,
    waiting: Vec<(Ticket, oneshot::Sender<()>)>,
    /// The master's recent reports of absent sessions, by the time at which they expire.
    absent: SortedMap<Instant, SessionSet>,
    /// The demands that the master has yet to collect.
    demanded: SortedSet<SessionId>,
}

impl std::fmt::Debug for SessionFence {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("SessionFence").finish_non_exhaustive()
    }
}

impl AbsentSessions for SessionFence {
    fn is_absent(&self, now: Instant, session: SessionId) -> bool {
        let state = self.state.lock();
        let mut reports = state.absent.iter();
        state.ended.contains(session)
            || reports.any(|(until, it)| now < *until && it.contains(session))
    }

    fn demand(&self, session: SessionId) {
        let mut state = self.state.lock();
        if !state.ended.contains(session) {
            state.demanded.insert(session);
        }
    }
}

impl SessionFence {
    /// The known ends. The pointer changes only when they do.
    pub(crate) fn ended(&self) -> Arc<SessionSet> {
        Arc::clone(&self.state.lock().ended)
    }

    pub(crate) fn refuses(&self, session: SessionId) -> bool {
        self.state.lock().ended.contains(session)
    }

    /// Adds ended sessions. Late and repeated messages are harmless.
    pub(crate) fn learn(&self, ended: &SessionSet) {
        let mut state = self.state.lock();
        let all = state.ended.union(ended);
        if all != *state.ended {
            state.ended = Arc::new(all);
        }
    }

    /// Takes the master's report of absent sessions. Returns those that were demanded since its last one.
    pub(crate) fn exchange_absent(&self, now: Instant, absent: SessionSet) -> Vec<SessionId> {
        let mut state = self.state.lock();
        state.absent.retain(|until, _| now < *until);
        if state.absent.is_empty() {
            // They concern an earlier absence.
            state.demanded.clear();
        }
        state.absent.insert(now + ABSENT_FOR, absent);
        std::mem::take(&mut state.demanded).into_iter().collect()
    }

    /// Takes the master's response to a request that was sent at this time.
    pub(crate) fn renew_lease(&self, sent: Instant, ended: &SessionSet) {
        self.learn(ended);
        let mut state = self.state.lock();
        state.lease_end = state.lease_end.max(sent + TOKEN_READ_LEASE);
    }

    /// Whether no revocation of this session's token can have returned. It also keeps the lease renewed.
    pub(crate) fn allows_token_read(&self, now: Instant, session: SessionId) -> bool {
        let mut state = self.state.lock();
        state.lease_wanted = now + RENEWED_FOR;
        self.has_token_request.notify();
        now < state.lease_end && !state.ended.contains(session)
    }

    /// Waits for a token's request, unless there was one recently.
    pub(crate) async fn lease_wanted(&self, now: Instant) {
        let is_idle = self.state.lock().lease_wanted <= now;
        if is_idle {
            self.has_token_request.notified().await;
        }
    }

    /// A leadership has begun.
    pub(crate) fn issue(&self) -> Ticket {
        let mut state = self.state.lock();
        state.issued.0 += 1;
        self.has_issued.notify();
        state.issued
    }

    /// Waits for [`Self::issue`].
    pub(crate) async fn issued(&self) {
        self.has_issued.notified().await;
    }

    /// The latest ticket, unless it is confirmed.
    pub(crate) fn unconfirmed(&self) -> Option<Ticket> {
        let mut state = self.state.lock();
        state.waiting.retain(|(_, it)| !it.is_canceled());
        (state.issued > state.confirmed).then_some(state.issued)
    }

    /// Takes the master's response to a request that was sent after `ticket` was issued.
    pub(crate) fn confirm(&self, ticket: Ticket, ended: &SessionSet) {
        self.learn(ended);
        let mut state = self.state.lock();
        state.confirmed = state.confirmed.max(ticket);
        state.waiting.retain(|(awaited, _)| *awaited > ticket);
    }

    /// A channel that closes when the ticket is confirmed; `None` if it already is.
    pub(crate) fn confirmation(&self, ticket: Ticket) -> Option<oneshot::Receiver<()>> {
        let mut state = self.state.lock();
        (ticket > state.confirmed).then(|| {
            let (sender, receiver) = oneshot::channel();
            state.waiting.push((ticket, sender));
            receiver
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_late_response_confirms_no_later_leadership_and_revives_no_session() {
        let (fence, session) = (SessionFence::default(), SessionId(3));
        let (first, second) = (fence.issue(), fence.issue());
        let mut waiting = fence.confirmation(second).unwrap();
        fence.learn(&SessionSet::of_ranges(vec![(session, session)]));
        fence.confirm(first, &SessionSet::default());
        assert!(fence.refuses(session) && fence.confirmation(first).is_none());
        assert_eq!(
            (waiting.try_recv(), fence.unconfirmed()),
            (Ok(None), Some(second))
        );
        fence.confirm(second, &SessionSet::default());
        assert!(waiting.try_recv().is_err() && fence.unconfirmed().is_none());
    }
}
