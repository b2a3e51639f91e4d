//! Drives [`polyfs_replication::fork_guard`], which keeps replicas with conflicting [histories](super::history) from exchanging
//! Raft messages: stores the history, sends announcements, and asks a refused leader to confirm its quorum.

use std::sync::Arc;
use std::time::Duration;

use openraft_rt::AsyncRuntime as _;
use openraft_rt::watch::WatchReceiver as _;
use parking_lot::Mutex;
use polyfs_net::conn::Conn;
use polyfs_net::links::Links;
use polyfs_net::runtime::Runtime;
use polyfs_net::wire::OpenRaft;
use polyfs_net::wire::{AppendHead, Call, Ends, Message, RaftCall, Reply};
use polyfs_replication::fork_guard::{
    self, Admission, Comparison, Detected, EntryEvidence, RaftState, has_committed_in,
    has_quorum_without,
};
use polyfs_schema as schema;
use polyfs_schema::ids::{GroupId, ReplicaId};
use polyfs_schema::limits::{RAFT_ELECTION_MAX, REQUEST_DEADLINE};
use polyfs_schema::node::HistoryRecord;
pub use polyfs_schema::raft::ForkResponse;
use polyfs_schema::stored::Stored;

use super::history::{Announcement, CommittedHistory, Conflict, History, Role};
use super::log::GroupLog;
use super::read_index::read_index;
use super::replica::Replica;
use super::state::GroupState;
use super::types::{LogId, Vote, log_id, plain_id, plain_vote};

/// [`schema::raft::ForkRequest`] with openraft's types.
pub type ForkRequest = schema::raft::ForkRequest<OpenRaft>;

/// The guard of one replica.
pub struct ForkGuard<R: Runtime> {
    id: ReplicaId,
    links: Links<R>,
    log: GroupLog<R>,
    state: GroupState<R>,
    machine: Mutex<fork_guard::ForkGuard>,
}

fn record_name(group: GroupId) -> String {
    format!("history {group}")
}

fn sender_of(vote: Vote) -> ReplicaId {
    ReplicaId(vote.leader_id.voted_for)
}

fn raft_state<R: Runtime>(replica: &Replica<R>) -> RaftState {
    let metrics = replica.metrics();
    let metrics = metrics.borrow_watched();
    RaftState {
        vote: plain_vote(metrics.vote),
        committed: metrics
            .local_committed
            .max(metrics.last_applied)
            .map(plain_id),
    }
}

impl<R: Runtime> ForkGuard<R> {
    /// Loads the replica's history. An unreadable one counts as empty: the next leader sends its own.
    pub(super) fn open(links: &Links<R>, state: &GroupState<R>, id: ReplicaId) -> Arc<Self> {
        let stored = state.shared.get_node(&record_name(state.group));
        let stored: Option<HistoryRecord<History>> = stored
            .unwrap_or_default()
            .and_then(|bytes| Stored::from_stored(&bytes).ok());
        let own = stored.filter(|HistoryRecord(owner, _)| *owner == id);
        Arc::new(Self {
            id,
            links: links.clone(),
            log: GroupLog::new(state.log.clone(), state.group),
            state: state.clone(),
            machine: Mutex::new(fork_guard::ForkGuard::new(
                own.map(|record| record.1).unwrap_or_default(),
            )),
        })
    }

    /// Whether the replica has won an election or agreed with a leader, since the start and since the last known rollback.
    pub fn is_verified(&self) -> bool {
        self.machine.lock().is_verified()
    }

    /// A peer was rolled back, so the group may have forked since the replica was verified.
    pub fn reset_verification(&self) {
        self.machine.lock().reset_verification();
    }

    /// The replica's history up to its last applied entry, if it has one.
    pub fn committed_history(&self) -> Option<CommittedHistory> {
        let applied = plain_id(self.state.record().applied?);
        let history = self.machine.lock().history().clone();
        Some(CommittedHistory::new(
            self.links.cluster(),
            applied,
            history,
        ))
    }

    fn save(self: &Arc<Self>) {
        let guard = Arc::clone(self);
        self.state.log.runtime().spawn(async move {
            let latest = |_| {
                let record = HistoryRecord(guard.id, guard.machine.lock().history().clone());
                Ok(record.to_stored())
            };
            let name = record_name(guard.state.group);
            if let Err(error) = guard.state.shared.update_node(&name, latest).await {
                tracing::warn!(%error, name, "cannot save a group's history");
            }
        });
    }

    /// To be called before a Raft request is sent.
    pub(super) fn before_call(self: &Arc<Self>, conn: &Conn, ends: Ends, call: &RaftCall) {
        match call {
            RaftCall::Vote(ask) | RaftCall::PreVote(ask) => {
                let last = ask.last.map(plain_id);
                self.announce(conn, ends, Role::Candidate { last });
            }
            RaftCall::Append(AppendHead { vote, .. })
            | RaftCall::CatchUpBegin {
                from_leader: vote, ..
            }
            | RaftCall::SnapshotBegin {
                from_leader: vote, ..
            } => self.before_append(conn, ends, *vote),
            _ => {}
        }
    }

    /// To be called before a leader sends entries.
    pub(super) fn before_append(self: &Arc<Self>, conn: &Conn, ends: Ends, vote: Vote) {
        let term = vote.leader_id.term;
        let mut machine = self.machine.lock();
        if !machine.knows_term(term) {
            let nonce = self.state.log.runtime().random();
            machine.begin_term(term, nonce, self.log.last_before_term(term).map(plain_id));
            self.save();
        }
        drop(machine);
        self.announce(conn, ends, Role::Leader { term });
    }

    fn announce(&self, conn: &Conn, ends: Ends, role: Role) {
        let mut machine = self.machine.lock();
        if !machine.must_announce(ends.to, conn.number(), role) {
            return;
        }
        let announcement = machine.announcement(role, self.state.record().applied.map(plain_id));
        let message = Message::History { ends, announcement };
        if conn.send(&message, vec![]).is_ok() {
            machine.announced(ends.to, conn.number(), role);
        }
    }

    /// Compares a peer's announcement with `replica`, which this guard belongs to.
    pub fn receive(self: &Arc<Self>, replica: &Replica<R>, from: ReplicaId, peer: &Announcement) {
        let (own, last) = (raft_state(replica), self.log.last_id().map(plain_id));
        let comparison = self.machine.lock().compare(own, last, from, peer);
        match comparison {
            Comparison::Conflict(detected) => self.report(replica, from, detected),
            Comparison::Ignored => {}
            Comparison::Adopted {
                term,
                must_save,
                compare,
            } => {
                if must_save {
                    self.save();
                }
                if let Some(last) = compare {
                    let (leader, last) = (
                        Vote::new_committed(term, from.0),
                        log_id(last.term, last.index),
                    );
                    let compare = Arc::clone(self).compare_entry(replica.clone(), leader, last);
                    self.state.log.runtime().spawn(compare);
                }
            }
        }
    }

    async fn compare_entry(self: Arc<Self>, replica: Replica<R>, leader: Vote, last: LogId) {
        // The entries of a witness replica are blank.
        let checksum = self.log.head_checksum(last).await;
        let request = ForkRequest::CompareEntry(last, checksum.filter(|_| !self.id.is_witness()));
        if self.ask(sender_of(leader), request).await == Some(ForkResponse::EntryDiffers(true)) {
            let conflict = Conflict::EntriesDiffer(last.index());
            let detected = self
                .machine
                .lock()
                .record_conflict(sender_of(leader), conflict);
            self.report(&replica, sender_of(leader), detected);
            self.resolve(leader, conflict);
        }
    }

    fn report(&self, replica: &Replica<R>, peer: ReplicaId, detected: Detected) {
        if detected.is_first {
            tracing::warn!(group = %self.state.group, %peer, conflict = %detected.conflict, "refusing a replica with a conflicting log; a node may have been restored from a snapshot");
        }
        if detected.ends_hold {
            replica.let_go();
        }
    }

    /// Whether a Raft request may reach `replica`.
    pub(super) fn admits_call(self: &Arc<Self>, replica: &Replica<R>, call: &RaftCall) -> bool {
        match call {
            RaftCall::Vote(ask) | RaftCall::PreVote(ask) => {
                let (own, last) = (raft_state(replica), ask.last.map(plain_id));
                self.machine
                    .lock()
                    .admits_candidate(own, sender_of(ask.vote), last)
            }
            RaftCall::Append(head) => self.admits_append(replica, head),
            RaftCall::SnapshotBegin { from_leader, meta }
            | RaftCall::CatchUpBegin {
                from_leader, meta, ..
            }
            | RaftCall::SnapshotEnd {
                from_leader, meta, ..
            } => self.admits_leader(replica, *from_leader, meta.last_log_id, None),
            RaftCall::Transfer { from, last, .. } => {
                self.admits_leader(replica, *from, None, *last)
            }
            RaftCall::SnapshotPiece(_)
            | RaftCall::CatchUp { .. }
            | RaftCall::ReadPages { .. }
            | RaftCall::Receipt(_) => true,
        }
    }

    /// Whether an append may reach `replica`. openraft takes any id at or below its commit index for a match.
    pub fn admits_append(self: &Arc<Self>, replica: &Replica<R>, head: &AppendHead) -> bool {
        let entries = head.entries.iter().map(|it| log_id(it.term, it.index));
        self.admits_leader(replica, head.vote, head.commit, entries.chain(head.prev))
    }

    /// `entries` are IDs from the leader's log.
    fn admits_leader(
        self: &Arc<Self>,
        replica: &Replica<R>,
        leader: Vote,
        commit: Option<LogId>,
        entries: impl IntoIterator<Item = LogId>,
    ) -> bool {
        let (own, ids) = (
            raft_state(replica),
            entries.into_iter().chain(commit).map(plain_id),
        );
        let admission = self
            .machine
            .lock()
            .admit_leader(own, plain_vote(leader), ids);
        let conflict = match admission {
            Admission::Admitted => return true,
            Admission::Refused(conflict) => conflict,
            Admission::Detected(detected) => {
                self.report(replica, sender_of(leader), detected);
                detected.conflict
            }
        };
        self.resolve(leader, conflict);
        false
    }

    /// Has this replica set aside if the refused leader has a quorum. Each refused message repeats the attempt.
    fn resolve(self: &Arc<Self>, leader: Vote, conflict: Conflict) {
        if !self.machine.lock().begin_confirmation(sender_of(leader)) {
            return;
        }
        let guard = Arc::clone(self);
        self.state.log.runtime().spawn(async move {
            let (log, group) = (&guard.state.log, guard.state.group);
            log.health().leader_refused(log.runtime().now().mono);
            // By then any other follower that objects has stopped responding to this leader too.
            log.runtime().sleep(RAFT_ELECTION_MAX).await;
            if guard.has_quorum(leader).await {
                log.health()
                    .diverged(group, Some(guard.id), conflict.to_string());
            }
            guard.machine.lock().end_confirmation(sender_of(leader));
        });
    }

    async fn has_quorum(&self, leader: Vote) -> bool {
        let peer = sender_of(leader);
        let confirmed = self.ask(peer, ForkRequest::ConfirmQuorum(leader)).await;
        let Some(ForkResponse::Quorum(followers)) = confirmed else {
            return false;
        };
        has_quorum_without(self.id, &self.state.voters(), &followers)
    }

    fn conn(&self, peer: ReplicaId) -> Option<Arc<Conn>> {
        self.links.to(self.links.node_of(self.state.group, peer)?)
    }

    async fn ask(&self, to: ReplicaId, request: ForkRequest) -> Option<ForkResponse> {
        let conn = self.conn(to)?;
        let (group, from) = (self.state.group, self.id);
        let ends = Ends { group, from, to };
        let asked = conn.call(Call::Fork { ends, request }, vec![]);
        match R::Async::timeout(self.links.deadline(5 * REQUEST_DEADLINE), asked).await {
            Ok(Ok((Reply::Fork(response), _))) => Some(response),
            _ => None,
        }
    }

    /// Handles a follower's request to `replica`.
    pub async fn respond(&self, replica: &Replica<R>, request: ForkRequest) -> ForkResponse {
        let led_term = || {
            let metrics = replica.metrics();
            let metrics = metrics.borrow_watched();
            metrics.state.is_leader().then_some(metrics.current_term)
        };
        match request {
            ForkRequest::CompareEntry(id, theirs) => {
                let evidence = EntryEvidence {
                    checksum: self.log.head_checksum(id).await,
                    last: self.log.last_id().map(plain_id),
                    led_term: led_term().filter(|term| *term == self.log.term()),
                };
                ForkResponse::EntryDiffers(evidence.differs(plain_id(id), theirs))
            }
            ForkRequest::ConfirmQuorum(vote) => {
                replica.rouse().await;
                let term = vote.leader_id.term;
                let is_confirmed = read_index(replica, Duration::ZERO).await.is_some()
                    && led_term() == Some(term)
                    && has_committed_in(term, raft_state(replica).committed);
                let followers = is_confirmed.then(|| replica.answering());
                ForkResponse::Quorum(followers.unwrap_or_default())
            }
        }
    }
}
