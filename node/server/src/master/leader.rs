//! Reads and proposals on behalf of the leader of group 0, and the volatile state of its term.

use std::sync::Arc;

use bytes::Bytes;
use openraft_rt::AsyncRuntime as _;
use openraft_rt::watch::WatchReceiver as _;
use parking_lot::Mutex;
use polyfs_collections::{CompactCollect as _, SortedSet};
use polyfs_master::controller::{Directive, Input as ControllerInput};
use polyfs_master::entry::{Entry, Reply as Applied};
use polyfs_master::sessions::{Input, Output, Sessions};
use polyfs_master::state::{MasterState, courtesy};
use polyfs_net::replica::LogId;
use polyfs_net::runtime::Runtime;
use polyfs_net::wire::Call;
use polyfs_raft::machines;
use polyfs_raft::read_index::read_index;
use polyfs_raft::replica::Replica;
use polyfs_raft::types::{GroupApplied, GroupCommand};
use polyfs_replication::detector::Detector;
use polyfs_schema::codec;
use polyfs_schema::ids::{GroupId, NodeId, SessionId, VolumeId};
use polyfs_schema::level::Level;
use polyfs_schema::stored::Stored as _;
use polyfs_schema::time::Now;
use polyfs_schema::vfs::FsStats;

use crate::context::Context;
use crate::groups::Groups;
use crate::master::term_state::TermState;
use crate::master_client::MasterClient;
use crate::replicas::directives::Directives;
use crate::rollback::Monitor;
use crate::router::Router;
use crate::scan_interval::scan_interval;

/// A status request reports group 0 as not committing after this time, which is well below the client's timeout.
const COMMIT_TIMEOUT: core::time::Duration = core::time::Duration::from_millis(600);
/// The most that slow disks or the regions' work extend it to.
const BUSY_COMMIT_TIMEOUT: core::time::Duration = core::time::Duration::from_millis(2500);

/// Sessions are checked several times a second. A gap this long means that the master was suspended, paused or
/// partitioned.
const PAUSE_THRESHOLD: core::time::Duration = core::time::Duration::from_secs(3);

/// The volatile state of one leadership of group 0.
struct Term {
    term: u64,
    /// When it last had a quorum and was used.
    seen: Now,
    sessions: Sessions,
    next_token: u64,
    term_state: TermState,
}

/// The state of the master on one node, and its access to group 0. The master's services use it as their context.
pub(crate) struct MasterLeader<R: Runtime> {
    pub(super) context: Arc<Context<R>>,
    pub(super) groups: Arc<Groups<R>>,
    pub(super) master_client: Arc<MasterClient<R>>,
    pub(super) router: Router<R>,
    pub(super) mounts: Arc<polyfs_net::sessions::Sessions>,
    /// The clones that have a copier here. This is outside the term's state, because a copier may end without a quorum.
    pub(super) copiers: Mutex<SortedSet<VolumeId>>,
    /// The same for the pools whose first region is being created.
    pub(super) pool_starters: Mutex<SortedSet<VolumeId>>,
    directives: Arc<Directives<R>>,
    rollback: Arc<Monitor<R>>,
    term: Mutex<Option<Term>>,
    /// The state as of an applied entry for which the state machine has none, such as the first of a term.
    decoded: Mutex<Option<(LogId, Arc<MasterState>)>>,
}

impl<R: Runtime> MasterLeader<R> {
    pub(crate) fn new(
        context: &Arc<Context<R>>,
        groups: &Arc<Groups<R>>,
        master_client: &Arc<MasterClient<R>>,
        router: &Router<R>,
        mounts: &Arc<polyfs_net::sessions::Sessions>,
        directives: &Arc<Directives<R>>,
        rollback: &Arc<Monitor<R>>,
    ) -> Arc<Self> {
        Arc::new(Self {
            context: Arc::clone(context),
            groups: Arc::clone(groups),
            master_client: Arc::clone(master_client),
            router: router.clone(),
            mounts: Arc::clone(mounts),
            copiers: Mutex::default(),
            pool_starters: Mutex::default(),
            directives: Arc::clone(directives),
            rollback: Arc::clone(rollback),
            term: Mutex::default(),
            decoded: Mutex::default(),
        })
    }

    pub(crate) fn context(&self) -> &Context<R> {
        &self.context
    }

    pub(crate) fn client(&self) -> &MasterClient<R> {
        &self.master_client
    }

    pub(crate) fn replica(&self) -> Option<Replica<R>> {
        self.groups.replica(GroupId::MASTER)
    }

    /// The applied state. There is none before the [migration](crate::legacy), so no service of the master runs until then.
    pub(crate) fn state(&self) -> Option<Arc<MasterState>> {
        self.state_at_any_level()
            .filter(|it| it.level >= Level::BASE)
    }

    pub(crate) fn state_at_any_level(&self) -> Option<Arc<MasterState>> {
        let replica = self.replica()?;
        // Read first, so that the state is at least as new as this entry.
        let applied = replica.state().record().applied?;
        if let Some(state) = replica.state().machine().master_state_at(applied) {
            return Some(state);
        }
        if let Some((of, state)) = &*self.decoded.lock()
            && *of == applied
        {
            return Some(Arc::clone(state));
        }
        let state = Arc::new(replica.state().read(machines::master_state).ok()?);
        *self.decoded.lock() = Some((applied, Arc::clone(&state)));
        Some(state)
    }

    /// Runs a closure on this term's volatile state; `None` if this node does not lead, or has not heard from a quorum.
    ///
    /// The state outlives a short loss of the quorum, so nothing may depend on a later call to undo or complete a change.
    pub(crate) fn with_term<T>(&self, use_it: impl FnOnce(&mut TermState, Now) -> T) -> Option<T> {
        self.under_term(|term, now| use_it(&mut term.term_state, now))
    }

    /// [`Self::with_term`], for a closure that judges the reports of mounts.
    pub(super) fn with_mounts<T>(&self, use_it: impl FnOnce(&TermState, Now) -> T) -> Option<T> {
        self.under_term(|term, now| {
            (term.term_state.mounts).note_sessions(now.mono, &term.sessions);
            use_it(&term.term_state, now)
        })
    }

    pub(super) async fn propose(&self, entry: Entry) -> Option<Applied> {
        let raft = self.replica()?.raft();
        let written = raft
            .client_write(GroupCommand::of(&entry, Bytes::new()))
            .await
            .ok()?;
        match written.data {
            GroupApplied::Master(reply) => codec::decode("master reply", &reply).ok(),
            GroupApplied::Nothing | GroupApplied::Region(_) => None,
        }
    }

    /// Proposes entries together, with the time for their events. Returns the result of the last.
    pub(crate) async fn propose_dated(&self, entries: &[Entry]) -> Option<Applied> {
        let mut applied = None;
        for all in Entry::pack(self.context.runtime().now().wall, entries) {
            applied = Some(self.propose(all).await?);
        }
        applied
    }

    /// The caller repeats a lost directive.
    pub(super) fn send_directives(&self, node: NodeId, directives: Vec<Directive>) {
        tracing::info!(%node, ?directives, "directing");
        let Some(history) = self
            .replica()
            .and_then(|it| it.fork_guard().committed_history())
        else {
            return;
        };
        if node == self.context.identity().node {
            self.rollback.observe_master(history);
            return self.directives.start(directives);
        }
        // Earlier releases ignore the payload.
        let payload = vec![history.to_stored().into()];
        let client = Arc::clone(&self.master_client);
        self.context.runtime().spawn(async move {
            client
                .ask_node_with(node, Call::Direct(directives), payload)
                .await;
        });
    }

    /// Whether group 0 commits a no-op in time. Followers that acknowledge heartbeats may still be unable to write.
    pub(super) async fn commits(&self) -> bool {
        let no_op = Entry::ForgetSession {
            session: SessionId::CLUSTER,
        };
        let round_trip = self.replica().map(|replica| replica.round_trip());
        let detector = self.context.detector();
        if detector.with(Detector::last_sync) * 2 >= BUSY_COMMIT_TIMEOUT {
            // The disks work, but no command waits that long. The controller finds a group that never commits.
            return self.read_index().await.is_some();
        }
        let is_throttled = self.context.replica_context().lull.wakeups().is_throttled();
        let base = match is_throttled || !self.scan_interval().is_zero() {
            true => BUSY_COMMIT_TIMEOUT,
            false => BUSY_COMMIT_TIMEOUT.min(COMMIT_TIMEOUT + detector.allowance().commit()),
        };
        let timeout = base + round_trip.unwrap_or_default() * 2;
        let committed = R::Async::timeout(timeout, self.propose(no_op)).await;
        matches!(committed, Ok(Some(_)))
    }

    /// The least time between two scans of the cluster's groups; zero if this node does not lead.
    pub(super) fn scan_interval(&self) -> core::time::Duration {
        let state = self
            .replica()
            .filter(Replica::is_leader)
            .and_then(|_| self.state());
        scan_interval(state.map_or(0, |it| it.groups.len()))
    }

    pub(super) async fn read_index(&self) -> Option<()> {
        read_index(&self.replica()?, core::time::Duration::ZERO).await
    }

    /// Whether a mount has missed its renewals; `None` if this node does not lead.
    pub(super) fn is_any_mount_overdue(&self) -> Option<bool> {
        self.with_sessions(|sessions, now, _| sessions.is_any_overdue(now.mono))
    }

    /// The sessions whose end is due. None is retained on the volume `wanted`, or on one with a snapshot in progress.
    pub(super) fn expired_sessions(&self, wanted: Option<VolumeId>) -> Option<Vec<SessionId>> {
        self.under_term(|term, now| {
            let (sessions, term_state) = (&mut term.sessions, &mut term.term_state);
            let contended = Vec::from_iter(term_state.cuts.contended().chain(wanted));
            let state = self.state()?;
            let mut retentions = courtesy::retentions(&state, &contended);
            // Absent mounts keep deleted files, and hold back the feature level.
            let absent = Vec::from_iter(sessions.retained(now.mono));
            if !absent.is_empty()
                && (term_state.is_low_on_space(now, &state)
                    || (term_state.controller).level_awaits(now.mono, &state, &absent))
            {
                courtesy::shorten(&mut retentions);
            }
            sessions.limit_retention(&retentions);
            sessions.handle_input(now, Input::Tick);
            term_state.volumes.retained = sessions.retained(now.mono).compact_collect();
            let outputs = std::iter::from_fn(|| sessions.poll_output());
            let ends = outputs.filter_map(|output| match output {
                Output::ProposeEnd(session) => Some(session),
                Output::Renewed { .. } | Output::Over { .. } => None,
            });
            Some(ends.collect())
        })?
    }

    /// Runs a closure on this term's session timers. A new term gives every session a full lifetime.
    pub(super) fn with_sessions<T>(
        &self,
        use_them: impl FnOnce(&mut Sessions, Now, u64) -> T,
    ) -> Option<T> {
        self.under_term(|term, now| {
            term.next_token += 1;
            use_them(&mut term.sessions, now, term.next_token)
        })
    }

    fn under_term<T>(&self, use_it: impl FnOnce(&mut Term, Now) -> T) -> Option<T> {
        let replica = self.replica()?;
        let (leads, term) = {
            let metrics = replica.metrics();
            let metrics = metrics.borrow_watched();
            let leads = metrics.state == openraft::ServerState::Leader;
            let settled = metrics.last_applied.map(|id| id.committed_leader_id().term)
                == Some(metrics.current_term);
            (leads && settled, metrics.current_term)
        };
        let mut held = self.term.lock();
        if !leads {
            *held = None;
            return None;
        }
        // A partitioned master must not expire sessions or nodes. The partition counts as a pause of the master.
        if !replica.hears_majority() {
            return None;
        }
        let now = self.context.runtime().now();
        if held.as_ref().is_none_or(|held| held.term != term) {
            let state = self.state()?;
            let open = state.sessions.iter().filter(|(_, session)| !session.ended);
            let sessions = Sessions::new(term, open.map(|(id, _)| *id), now);
            *held = Some(Term {
                term,
                seen: now,
                sessions,
                next_token: 0,
                term_state: TermState::new(now, &state),
            });
        }
        let term = held.as_mut()?;
        if now.mono.since(term.seen.mono) >= PAUSE_THRESHOLD {
            let state = self.state()?;
            term.sessions.handle_input(now, Input::WasAway);
            // The nodes' timers restart too, or all nodes would count as dead until their next heartbeat.
            term.term_state = TermState::new(now, &state);
        }
        term.seen = now;
        Some(use_it(term, now))
    }

    /// A session was created.
    pub(super) fn start_expiry(&self, session: SessionId) {
        self.record(Input::Created(session));
    }

    /// The end of a session was applied.
    pub(super) fn stop_renewing(&self, session: SessionId) {
        self.record(Input::Ended(session));
    }

    /// Tells the session timers of an applied entry, even without a quorum. A later term finds it in the replicated state.
    fn record(&self, input: Input) {
        if let Some(term) = self.term.lock().as_mut() {
            // As of the last contact with a quorum, since no session may expire during a partition.
            term.sessions.handle_input(term.seen, input);
        }
    }

    /// Passes an input to the controller; `None` when this node does not lead.
    pub(super) fn notify_controller(&self, input: ControllerInput) -> Option<()> {
        let state = self.state()?;
        self.with_term(|term_state, now| term_state.controller.handle_input(now, &state, input))
    }

    pub(super) fn cluster_stats(&self) -> Option<FsStats> {
        let state = self.state()?;
        self.with_term(|term_state, now| term_state.stats(now, &state))?
    }

    /// Whether a mount's buffered writes may not fit.
    pub(super) fn is_low_on_space(&self, session: SessionId) -> Option<bool> {
        let state = self.state()?;
        let volume = state.sessions.get(&session).map(|it| it.volume);
        self.with_term(|term_state, now| {
            term_state.is_low_on_space(now, &state)
                || volume.is_some_and(|id| {
                    term_state
                        .controller
                        .is_pool_low_on_space(now.mono, &state, id)
                })
        })
    }
}
