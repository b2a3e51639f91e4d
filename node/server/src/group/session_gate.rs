//! Keeps ended sessions away from a region's leader, and reports whether none can be in progress there (P18).

use std::sync::Arc;
use std::time::Duration;

use futures::channel::oneshot;
use openraft_rt::AsyncRuntime as _;
use openraft_rt::watch::WatchReceiver as _;
use parking_lot::Mutex;
use polyfs_net::links::Links;
use polyfs_net::runtime::Runtime;
use polyfs_net::wire::Refused;
use polyfs_raft::replica::Replica;
use polyfs_region::lazy_ends;
use polyfs_schema::ids::{GroupId, ReplicaId, SessionId};
use polyfs_schema::kv::KvError;
use polyfs_schema::planted;
use polyfs_schema::request::{Refusal, Space};
use polyfs_schema::session_ends::{FenceReport, FenceRole, SessionSet};
use polyfs_schema::time::Instant;

use super::{Driver, Event, PendingRequest, refuse, refuse_request};
use crate::session_fence::{SessionFence, Ticket};

/// How long a request waits for a new leader to learn the ended sessions. Its client then retries.
const WAIT_MAX: Duration = Duration::from_millis(400);

/// Returns the request unless its session has ended, or the leader has yet to learn whether it has.
pub(super) fn pass<R: Runtime>(
    driver: &Driver<R>,
    pending: PendingRequest,
) -> Option<PendingRequest> {
    if driver.leading.is_none() {
        return Some(pending);
    }
    match driver
        .gate
        .check(&driver.replica, pending.request.header.session)
    {
        Verdict::Admit => return Some(pending),
        Verdict::Refuse => refuse_request(pending.answer, Refusal::SessionEnded),
        Verdict::Wait(confirmation) => {
            let (inbox, limit) = (driver.inbox.clone(), driver.links.deadline(WAIT_MAX));
            driver.runtime.spawn(async move {
                if R::Async::timeout(limit, confirmation).await.is_err() {
                    refuse_request(pending.answer, Refusal::Busy);
                } else if let Err(unsent) = inbox.unbounded_send(Event::Request(pending)) {
                    refuse(unsent.into_inner(), Refused::Stopping);
                }
            });
        }
    }
    None
}

/// Begins to cache what a replica's [`FenceReport`] reads, if that may have to wait for the disk.
pub(crate) fn prefetch_fence_report<R: Runtime>(
    replica: &Replica<R>,
) -> Option<oneshot::Receiver<Result<bool, KvError>>> {
    let state = replica.state();
    if !replica.is_leader() || !state.is_cold() || state.descriptor()?.space != Space::Meta {
        return None;
    }
    state
        .read_off_thread(|kv| lazy_ends::is_affected(kv, &SessionSet::default()))
        .ok()
}

/// What becomes of a request.
enum Verdict {
    Admit,
    Refuse,
    /// It is checked again when this channel closes.
    Wait(oneshot::Receiver<()>),
}

/// The gate of one replica.
pub(super) struct SessionGate {
    fence: Arc<SessionFence>,
    state: Mutex<State>,
}

#[derive(Default)]
struct State {
    /// That of the latest leadership.
    ticket: Ticket,
    /// The term in which the replica leads, while no request is pending.
    idle_term: Option<u64>,
    /// The batches of any term that Raft has not finished. They may not be in the log yet.
    proposals: usize,
    /// The ends that this leadership last offered to its region.
    offered: Option<Arc<SessionSet>>,
}

impl SessionGate {
    pub(super) fn new(fence: Arc<SessionFence>) -> Arc<Self> {
        let state = Mutex::default();
        Arc::new(Self { fence, state })
    }

    pub(super) fn fence(&self) -> Arc<SessionFence> {
        Arc::clone(&self.fence)
    }

    /// The replica has begun to lead in a new term, and may have missed the ends of sessions.
    pub(super) fn begin_term<R: Runtime>(&self, links: &Links<R>) {
        let has_master =
            links.gate().level().is_some() || !links.replicas_of(GroupId::MASTER).is_empty();
        let mut state = self.state.lock();
        state.offered = None;
        if has_master {
            state.ticket = self.fence.issue();
        }
    }

    /// Sets the term in which the replica leads without pending requests, if it does.
    pub(super) fn set_idle(&self, term: Option<u64>) {
        self.state.lock().idle_term = term;
    }

    pub(super) fn begin_proposal(&self) {
        self.state.lock().proposals += 1;
    }

    pub(super) fn end_proposal(&self) {
        self.state.lock().proposals -= 1;
    }

    pub(super) fn refuses(&self, session: SessionId) -> bool {
        self.fence.refuses(session) && !planted!("node_admits_ended_session")
    }

    /// Whether a token's read may bypass the leader. No log entry would tell this replica of a revocation.
    pub(super) fn allows_token_read(&self, now: Instant, session: SessionId) -> bool {
        self.fence.allows_token_read(now, session) || planted!("cut_off_follower_serves_token")
    }

    /// Checks a request to the leader. The leader ceases to be idle first, so a concurrent report cannot miss it.
    fn check<R: Runtime>(&self, replica: &Replica<R>, session: SessionId) -> Verdict {
        self.set_idle(None);
        if session == SessionId::CLUSTER {
            return Verdict::Admit;
        }
        let ticket = self.state.lock().ticket;
        let is_tracked = || {
            replica
                .state()
                .read(|state| lazy_ends::is_tracked(state, session))
        };
        match self.fence.confirmation(ticket) {
            _ if self.refuses(session) => Verdict::Refuse,
            Some(confirmation) if is_tracked() != Ok(true) => Verdict::Wait(confirmation),
            Some(_) | None => Verdict::Admit,
        }
    }

    /// The ended sessions, if they have changed since the last call in this term.
    pub(super) fn take_new_ends(&self) -> Option<Arc<SessionSet>> {
        let ended = self.fence.ended();
        let before = self.state.lock().offered.replace(Arc::clone(&ended));
        before
            .is_none_or(|it| !Arc::ptr_eq(&it, &ended))
            .then_some(ended)
    }

    /// Reports on the replica without waking it. The node must already refuse `ended`. `None` if the replica may have
    /// lost a vote.
    pub(super) fn report<R: Runtime>(
        &self,
        replica: &Replica<R>,
        ended: &SessionSet,
    ) -> Option<FenceReport> {
        // A request moves from the leader to the log and then to the region's state, so they are read in that order.
        let idle_term = {
            let state = self.state.lock();
            state.idle_term.filter(|_| state.proposals == 0)
        };
        let (term, leads, is_applied, members) = {
            let metrics = replica.metrics();
            let metrics = metrics.borrow_watched();
            (
                metrics.current_term,
                metrics.state.is_leader(),
                metrics.last_applied.map(|id| id.index()) == metrics.last_log_index,
                Arc::clone(&metrics.membership_config),
            )
        };
        let is_joint = members.membership().get_joint_config().len() != 1;
        let is_suspect = replica.is_broken() || replica.is_held_back();
        let role = if !leads {
            (!is_suspect).then_some(FenceRole::Follower)?
        } else if idle_term != Some(term) || !is_applied || is_joint || is_suspect {
            FenceRole::Busy
        } else {
            let region = replica.state().descriptor()?;
            let is_affected = || {
                replica
                    .state()
                    .read(|state| lazy_ends::is_affected(state, ended))
            };
            match region.space == Space::Data || is_affected() == Ok(false) {
                true => FenceRole::Unaffected {
                    // Read again, since a split may have moved a session's records away meanwhile.
                    epoch: replica.state().descriptor()?.epoch,
                    voters: members.voter_ids().map(ReplicaId).collect(),
                },
                false => FenceRole::Affected,
            }
        };
        Some(FenceReport {
            group: replica.group(),
            replica: replica.id(),
            term,
            role,
        })
    }
}
