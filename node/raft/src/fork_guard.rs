//! Keeps replicas with conflicting [histories](super::history) from exchanging Raft messages.
//!
//! Refusal is symmetric, so neither side can depose or overwrite the other. A replica gives way, and is set aside, only when the
//! leader that it refuses has a quorum without it.

use std::collections::{BTreeMap, BTreeSet};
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
use polyfs_schema as schema;
use polyfs_schema::ids::{GroupId, ReplicaId};
use polyfs_schema::level::Level;
use polyfs_schema::limits::{RAFT_ELECTION_MAX, REQUEST_DEADLINE};
use polyfs_schema::node::HistoryRecord;
pub use polyfs_schema::raft::ForkResponse;
use polyfs_schema::stored::Stored;

use super::history::{
    Announcement, Conflict, History, Local, Role, TermStart, are_incompatible, term_of,
};
use super::log::GroupLog;
use super::read_index::read_index;
use super::replica::Replica;
use super::state::GroupState;
use super::types::{LogId, Vote, log_id};

/// [`schema::raft::ForkRequest`] with openraft's types.
pub type ForkRequest = schema::raft::ForkRequest<OpenRaft>;

/// The guard of one replica.
pub struct ForkGuard<R: Runtime> {
    id: ReplicaId,
    links: Links<R>,
    log: GroupLog<R>,
    state: GroupState<R>,
    known: Mutex<Known>,
}

#[derive(Default)]
struct Known {
    history: History,
    /// The connection and role of the last announcement to each peer.
    announced: BTreeMap<ReplicaId, (u64, Role)>,
    conflicts: BTreeMap<ReplicaId, Conflict>,
    /// Leaders that are being asked to confirm their quorum.
    confirming: BTreeSet<ReplicaId>,
    is_verified: bool,
}

fn record_name(group: GroupId) -> String {
    format!("history {group}")
}

fn sender_of(vote: Vote) -> ReplicaId {
    ReplicaId(vote.leader_id.voted_for)
}

/// A replica's vote and commit point, both of the same moment.
fn raft_state<R: Runtime>(replica: &Replica<R>) -> (Vote, Option<LogId>) {
    let metrics = replica.metrics();
    let metrics = metrics.borrow_watched();
    (
        metrics.vote,
        metrics.local_committed.max(metrics.last_applied),
    )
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
            known: Mutex::new(Known {
                history: own.map(|record| record.1).unwrap_or_default(),
                ..Known::default()
            }),
        })
    }

    /// Whether the replica has won an election or agreed with a leader, since the start and since the last known rollback.
    pub fn is_verified(&self) -> bool {
        self.known.lock().is_verified
    }

    /// A peer was rolled back, so the group may have forked since the replica was verified.
    pub fn reset_verification(&self) {
        self.known.lock().is_verified = false;
    }

    fn save(self: &Arc<Self>) {
        let guard = Arc::clone(self);
        self.state.log.runtime().spawn(async move {
            let latest = |_| {
                let record = HistoryRecord(guard.id, guard.known.lock().history.clone());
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
                self.announce(conn, ends, Role::Candidate { last: ask.last });
            }
            RaftCall::Append(AppendHead { vote, .. })
            | RaftCall::SnapshotBegin {
                from_leader: vote, ..
            } => self.before_append(conn, ends, *vote),
            _ => {}
        }
    }

    /// To be called before a leader sends entries.
    pub(super) fn before_append(self: &Arc<Self>, conn: &Conn, ends: Ends, vote: Vote) {
        let term = vote.leader_id.term;
        let mut known = self.known.lock();
        if !known.history.has(term) {
            known.is_verified = true;
            let start = TermStart {
                nonce: self.state.log.runtime().random(),
                follows: self.log.last_before_term(term),
            };
            known.history.insert(term, start);
            self.save();
        }
        drop(known);
        self.announce(conn, ends, Role::Leader { term });
    }

    fn announce(&self, conn: &Conn, ends: Ends, role: Role) {
        let (mut known, key) = (self.known.lock(), (conn.number(), role));
        // A candidate repeats it: the voter may have committed more since.
        let is_sent =
            matches!(role, Role::Leader { .. }) && known.announced.get(&ends.to) == Some(&key);
        if is_sent || !conn.peer_knows(Level::RESILIENCE) {
            return;
        }
        let announcement = Announcement {
            role,
            committed: self.state.record().applied,
            history: known.history.clone(),
        };
        let message = Message::History { ends, announcement };
        if conn.send(&message, vec![]).is_ok() {
            known.announced.insert(ends.to, key);
        }
    }

    /// Compares a peer's announcement with `replica`, which this guard belongs to.
    pub fn receive(self: &Arc<Self>, replica: &Replica<R>, from: ReplicaId, peer: &Announcement) {
        let (vote, committed) = raft_state(replica);
        let local = Local {
            term: vote.leader_id.term,
            committed,
            last: self.log.last_id().max(committed),
        };
        let conflict = self.known.lock().history.conflict(local, peer);
        if let Some(conflict) = conflict {
            return self.record_conflict(replica, from, conflict);
        }
        let is_current = matches!(peer.role, Role::Leader { term } if term >= local.term);
        if !is_current || self.conflict_with(from, peer.role).is_some() {
            return;
        }
        let mut known = self.known.lock();
        if known.history.adopt(&peer.history) {
            self.save();
        }
        if let (Some(last), Role::Leader { term }) = (local.last, peer.role) {
            let leader = Vote::new_committed(term, from.0);
            let compare = Arc::clone(self).compare_entry(replica.clone(), leader, last);
            self.state.log.runtime().spawn(compare);
        }
    }

    /// A leader that is restored together with its memory keeps its term and nonce: only the entries differ.
    async fn compare_entry(self: Arc<Self>, replica: Replica<R>, leader: Vote, last: LogId) {
        let request = ForkRequest::CompareEntry(last, self.log.head_checksum(last).await);
        if self.ask(sender_of(leader), request).await == Some(ForkResponse::EntryDiffers(true)) {
            let conflict = Conflict::EntriesDiffer(last.index());
            self.record_conflict(&replica, sender_of(leader), conflict);
            self.resolve(leader, None, conflict);
        }
    }

    fn record_conflict(&self, replica: &Replica<R>, peer: ReplicaId, conflict: Conflict) {
        if self.known.lock().conflicts.insert(peer, conflict).is_none() {
            tracing::warn!(group = %self.state.group, %peer, %conflict, "refusing a replica with a conflicting log; a node may have been restored from a snapshot");
        }
        // A held replica waits for every vote, and would never get this peer's.
        if !matches!(conflict, Conflict::LacksCommitted(Role::Leader { .. }, _)) {
            replica.let_go();
        }
    }

    fn conflict_with(&self, peer: ReplicaId, role: Role) -> Option<Conflict> {
        let conflict = self.known.lock().conflicts.get(&peer).copied();
        conflict.filter(|conflict| conflict.applies_to(role))
    }

    /// Whether a Raft request may reach `replica`.
    pub(super) fn admits_call(self: &Arc<Self>, replica: &Replica<R>, call: &RaftCall) -> bool {
        match call {
            RaftCall::Vote(ask) | RaftCall::PreVote(ask) => {
                let role = Role::Candidate { last: ask.last };
                let ends = ask.last.zip(raft_state(replica).1);
                self.conflict_with(sender_of(ask.vote), role).is_none()
                    && !ends.is_some_and(|(last, ours)| last > ours && are_incompatible(last, ours))
            }
            RaftCall::Append(head) => self.admits_append(replica, head),
            RaftCall::SnapshotBegin { from_leader, meta }
            | RaftCall::SnapshotEnd {
                from_leader, meta, ..
            } => self.admits_leader(replica, *from_leader, meta.last_log_id, None),
            RaftCall::Transfer { from, last, .. } => {
                self.admits_leader(replica, *from, None, *last)
            }
            RaftCall::SnapshotPiece(_) => true,
        }
    }

    /// Whether an append may reach `replica`. openraft takes any id at or below its commit index for a match.
    pub fn admits_append(self: &Arc<Self>, replica: &Replica<R>, head: &AppendHead) -> bool {
        let entries = head.entries.iter().map(|it| log_id(it.term, it.index));
        self.admits_leader(replica, head.vote, head.commit, entries.chain(head.prev))
    }

    /// `entries` are ids from the leader's log. They reveal most forks even if the leader is too old to send its history.
    fn admits_leader(
        self: &Arc<Self>,
        replica: &Replica<R>,
        leader: Vote,
        commit: Option<LogId>,
        entries: impl IntoIterator<Item = LogId>,
    ) -> bool {
        let (peer, term) = (sender_of(leader), leader.leader_id.term);
        let role = Role::Leader { term };
        let conflict = self.conflict_with(peer, role).or_else(|| {
            let (vote, committed) = raft_state(replica);
            let ours = committed.filter(|_| term >= vote.leader_id.term)?;
            let mut ids = entries.into_iter().chain(commit);
            let conflict =
                if vote.committed && vote.leader_id.term == term && sender_of(vote) != peer {
                    Conflict::TermReused(term)
                } else {
                    ids.find(|id| are_incompatible(*id, ours))?;
                    Conflict::LacksCommitted(role, ours.index())
                };
            self.record_conflict(replica, peer, conflict);
            Some(conflict)
        });
        if let Some(conflict) = conflict {
            self.resolve(leader, commit, conflict);
        }
        self.known.lock().is_verified = conflict.is_none();
        conflict.is_none()
    }

    /// Has this replica set aside if the refused leader has a quorum. Each refused message repeats the attempt.
    fn resolve(self: &Arc<Self>, leader: Vote, commit: Option<LogId>, conflict: Conflict) {
        if !self.known.lock().confirming.insert(sender_of(leader)) {
            return;
        }
        let guard = Arc::clone(self);
        self.state.log.runtime().spawn(async move {
            let (log, group) = (&guard.state.log, guard.state.group);
            log.health().leader_refused(log.runtime().now().mono);
            // By then any other follower that objects has stopped responding to this leader too.
            log.runtime().sleep(RAFT_ELECTION_MAX).await;
            if guard.has_quorum(leader, commit).await {
                log.health()
                    .diverged(group, Some(guard.id), conflict.to_string());
            }
            guard.known.lock().confirming.remove(&sender_of(leader));
        });
    }

    async fn has_quorum(&self, leader: Vote, commit: Option<LogId>) -> bool {
        let peer = sender_of(leader);
        if self
            .conn(peer)
            .is_some_and(|conn| !conn.peer_knows(Level::RESILIENCE))
        {
            // It cannot be asked, but committing in its own term took a quorum.
            return commit.map(term_of) == Some(leader.leader_id.term);
        }
        let confirmed = self.ask(peer, ForkRequest::ConfirmQuorum(leader)).await;
        let Some(ForkResponse::Quorum(followers)) = confirmed else {
            return false;
        };
        // By the membership known here as well: a restored leader may believe that it is still the only voter.
        let voters = self.state.voters();
        let follows = |id: &&ReplicaId| **id != self.id && followers.contains(&id.0);
        2 * voters.iter().filter(follows).count() > voters.len()
    }

    fn conn(&self, peer: ReplicaId) -> Option<Arc<Conn>> {
        self.links.to(self.links.node_of(self.state.group, peer)?)
    }

    async fn ask(&self, to: ReplicaId, request: ForkRequest) -> Option<ForkResponse> {
        let conn = self
            .conn(to)
            .filter(|conn| conn.peer_knows(Level::RESILIENCE))?;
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
        let leads_in = |term| {
            let metrics = replica.metrics();
            let metrics = metrics.borrow_watched();
            metrics.state.is_leader() && metrics.current_term == term
        };
        match request {
            ForkRequest::CompareEntry(id, theirs) => {
                let both = self.log.head_checksum(id).await.zip(theirs);
                let is_forgotten = self.log.last_id() < Some(id)
                    && self.log.term() == term_of(id)
                    && leads_in(term_of(id));
                ForkResponse::EntryDiffers(is_forgotten || both.is_some_and(|(a, b)| a != b))
            }
            ForkRequest::ConfirmQuorum(vote) => {
                replica.rouse().await;
                let term = vote.leader_id.term;
                let is_confirmed = read_index(replica, Duration::ZERO).await.is_some()
                    && leads_in(term)
                    && raft_state(replica).1.map(term_of) == Some(term);
                let followers = is_confirmed.then(|| replica.answering());
                ForkResponse::Quorum(followers.unwrap_or_default())
            }
        }
    }
}
