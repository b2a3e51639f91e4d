//! The table of the groups on this node, and the dispatch of requests to them.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures::future::join_all;
use openraft::ServerState;
use openraft_rt::watch::WatchReceiver as _;
use parking_lot::{Mutex, MutexGuard};
use polyfs_collections::{SortedMap, SortedSet};
use polyfs_master::controller::{LeaderReport, MemberReport};
use polyfs_master::entry::Role;
use polyfs_net::conn::Answerer;
use polyfs_net::runtime::Runtime;
use polyfs_net::wire::Reply;
use polyfs_raft::machines;
use polyfs_raft::replica::Replica;
use polyfs_schema::error::FsError;
use polyfs_schema::ids::{Epoch, GroupId, NodeId, ReplicaId, SessionId};
use polyfs_schema::lease::LeaseFrame;
use polyfs_schema::request::{Answer, Assertion, DataQuery, Refusal, Request, RequestBody, Space};
use polyfs_schema::session_ends::{FenceReport, SessionSet};

use crate::context::Context;
use crate::group::{AllOf, Group};
use crate::scan_interval::{FEW_GROUPS, scan_interval};
use crate::session_fence::SessionFence;

/// Requests queue behind the lookups for fence reports.
const LOOKUPS_AT_ONCE: usize = 32;

/// The leader's report on its group; `None` if this replica does not lead.
pub(crate) fn leader_report<R: Runtime>(replica: &Replica<R>) -> Option<LeaderReport> {
    if !replica.is_leader() {
        return None;
    }
    let metrics = replica.metrics();
    let metrics = metrics.borrow_watched();
    if metrics.state != ServerState::Leader || metrics.running_state.is_err() {
        return None;
    }
    let last_log = metrics.last_log_index.unwrap_or(0);
    // A joint change is over only when its end is committed. Until then a crash restores it, and the outgoing voters
    // are needed.
    let committed = metrics.committed_membership_config.membership();
    let is_ending = committed.get_joint_config().len() > 1;
    let membership = match is_ending {
        true => committed,
        false => metrics.membership_config.membership(),
    };
    let configs = membership.get_joint_config();
    // During a joint change the target configuration counts, since any leader will complete it.
    let voters = configs.last()?;
    let matched = |id: u64| {
        if id == replica.id().0 {
            return last_log;
        }
        let of = metrics.replication.as_ref().and_then(|all| all.get(&id));
        of.and_then(Option::as_ref).map_or(0, |id| id.index())
    };
    let members = membership.nodes().map(|(id, ())| MemberReport {
        replica: ReplicaId(*id),
        role: if voters.contains(id) {
            Role::Voter
        } else {
            Role::Learner
        },
        matched: matched(*id),
    });
    Some(LeaderReport {
        term: metrics.current_term,
        last_log,
        joint: configs.len() > 1,
        members: members.collect(),
        weight: None,
    })
}

/// The groups that have a replica on this node.
pub(crate) struct Groups<R: Runtime> {
    context: Arc<Context<R>>,
    table: Mutex<SortedMap<GroupId, Group<R>>>,
    /// The groups for which a directive, a split or a deletion is running.
    busy: Mutex<SortedSet<GroupId>>,
    /// The regions whose only replica was here, and was closed for damage.
    lost: Mutex<SortedSet<GroupId>>,
    fence: Arc<SessionFence>,
}

impl<R: Runtime> Groups<R> {
    pub(crate) fn new(context: &Arc<Context<R>>) -> Arc<Self> {
        Arc::new(Self {
            context: Arc::clone(context),
            table: Mutex::default(),
            busy: Mutex::default(),
            lost: Mutex::default(),
            fence: Arc::default(),
        })
    }

    /// Locks the table. The guard must not be held across an await.
    pub(crate) fn lock(&self) -> MutexGuard<'_, SortedMap<GroupId, Group<R>>> {
        self.table.lock()
    }

    /// Reserves a group for one change to its replica. Returns false if another change is running.
    pub(crate) fn reserve(&self, group: GroupId) -> bool {
        self.busy.lock().insert(group)
    }

    /// Ends a reservation.
    pub(crate) fn release(&self, group: GroupId) {
        self.busy.lock().remove(&group);
    }

    /// A group's replica on this node.
    pub(crate) fn replica(&self, group: GroupId) -> Option<Replica<R>> {
        self.group(group).map(|group| group.replica().clone())
    }

    /// A group that has a replica here.
    pub(crate) fn group(&self, group: GroupId) -> Option<Group<R>> {
        self.lock().get(&group).cloned()
    }

    /// All groups that have replicas here.
    pub(crate) fn all(&self) -> Vec<Group<R>> {
        self.lock().values().cloned().collect()
    }

    /// As [`Self::all`], but a node with many groups omits the quiescent ones that are not `wanted`.
    pub(crate) fn awake_and(&self, wanted: impl IntoIterator<Item = GroupId>) -> Vec<Group<R>> {
        if self.lock().len() <= FEW_GROUPS {
            return self.all();
        }
        let mut ids = self.context.replica_context().lull.awake();
        ids.extend(wanted);
        ids.into_iter().filter_map(|id| self.group(id)).collect()
    }

    /// The least time between two scans of all groups.
    pub(crate) fn scan_interval(&self) -> Duration {
        scan_interval(self.lock().len())
    }

    /// As [`Self::all`], without touching the memory of the `skipped` groups, which are in order.
    pub(crate) fn all_except(&self, skipped: impl Iterator<Item = GroupId>) -> Vec<Group<R>> {
        let table = self.lock();
        let mut skipped = skipped.peekable();
        let wanted = table.iter().filter(|(id, _)| {
            while skipped.next_if(|it| *it < **id).is_some() {}
            skipped.peek() != Some(*id)
        });
        wanted.map(|(_, group)| group.clone()).collect()
    }

    /// Passes a request to the region that it names. `answer` is called once.
    pub(crate) fn request(&self, request: Request, payload: Bytes, answer: Answerer) {
        match self.group(request.header.group) {
            Some(group) => group.request(request, payload, answer),
            None => answer(self.reply_without_replica(&request), Bytes::new()),
        }
    }

    /// Records that the only replica of a data region was closed.
    pub(crate) fn note_lost(&self, group: GroupId) {
        self.lost.lock().insert(group);
    }

    /// The reply for a region that has no open replica here. If it has none elsewhere, a mount would retry forever.
    pub(crate) fn reply_without_replica(&self, request: &Request) -> Reply {
        let is_probe = matches!(&request.body, RequestBody::DataQuery(DataQuery::Verify { chunks }) if chunks.is_empty());
        let is_from_mount = is_probe || request.header.session != SessionId::CLUSTER;
        Reply::Answer(
            match is_from_mount && self.lost.lock().contains(&request.header.group) {
                true => Answer::Data(Err(FsError::Io)),
                false => Answer::Refused(Refusal::NoRegion),
            },
        )
    }

    /// Handles a mount's lease frame. The response names the regions led here that confirm it (P8).
    pub(crate) fn renew_leases(&self, frame: &LeaseFrame, answer: Answerer) {
        let now = self.context.runtime().now().mono;
        for group in frame.regions.iter().filter_map(|id| self.group(*id)) {
            group.replica().campaign_if_parked();
        }
        // The other groups may stay quiescent.
        let is_concerned = |group: &Group<R>| {
            let replica = group.replica();

            (frame.regions.contains(&replica.group()) || group.needs_all_lease_frames(now))
                && replica
                    .state()
                    .descriptor()
                    .is_none_or(|region| region.space == Space::Meta)
                && replica.is_leader()
        };
        let awake = self.context.replica_context().lull.awake();
        let candidates = awake.union(&frame.regions).filter_map(|id| self.group(*id));
        let groups: Vec<_> = candidates.filter(is_concerned).collect();
        let confirmed = Arc::new(Mutex::new(Vec::new()));
        let heard = Arc::clone(&confirmed);
        let done = move |_| {
            let by = core::mem::take(&mut *confirmed.lock());
            answer(Reply::LeasesRenewed(by), Bytes::new());
        };
        let all = AllOf::new(groups.len(), Box::new(done));
        for group in groups {
            let (all, heard) = (Arc::clone(&all), Arc::clone(&heard));
            let part = move |reply, _: Bytes| {
                if let Reply::LeasesRenewed(by) = reply {
                    heard.lock().extend(by);
                }
                all.lock().part(true);
            };
            let of_it = |assertion: &&Assertion| assertion.to.group == group.replica().group();
            let assertion = frame.assertions.iter().find(of_it).cloned();
            group.renew(frame.session, frame.renewal, assertion, Box::new(part));
        }
    }

    /// The ended sessions that all groups refuse.
    pub(crate) fn fence(&self) -> &Arc<SessionFence> {
        &self.fence
    }

    /// Refuses these sessions from now on, and then reports on the replicas of `groups`. It wakes none (P18).
    pub(crate) async fn fence_sessions(
        &self,
        ended: &SessionSet,
        groups: &[GroupId],
    ) -> Vec<FenceReport> {
        self.fence.learn(ended);
        let mut lookups = Vec::new();
        for id in groups {
            lookups.extend(
                self.group(*id)
                    .and_then(|it| crate::group::prefetch_fence_report(it.replica())),
            );
            if lookups.len() == LOOKUPS_AT_ONCE {
                join_all(std::mem::take(&mut lookups)).await;
            }
        }
        join_all(lookups).await;
        let report = |id: &GroupId| self.group(*id)?.fence_report(ended);
        groups.iter().filter_map(report).collect()
    }

    /// Reports ended sessions to a region led here. Returns those that the region has recorded as ended, which also
    /// holds for every region that splits from it after `epoch`.
    pub(crate) fn end_sessions(
        &self,
        group: GroupId,
        epoch: Epoch,
        sessions: &[SessionId],
    ) -> Vec<SessionId> {
        let Some(group) = self.group(group) else {
            return Vec::new();
        };
        // Applied state is committed, whether or not this replica leads.
        let over = group.replica().state().read(|state| {
            let mut over = Vec::new();
            if polyfs_region::descriptor(state)?.epoch > epoch {
                return Ok(over);
            }
            for session in sessions {
                if polyfs_region::session::may_forget(state, *session)? {
                    over.push(*session);
                }
            }
            Ok(over)
        });
        let over = over.unwrap_or_default();
        let is_in_use = group.needs_all_lease_frames(self.context.runtime().now().mono);
        if !is_in_use && self.context.must_defer() {
            return over;
        }
        for session in sessions.iter().filter(|session| !over.contains(session)) {
            group.session_over(*session);
        }
        over
    }

    /// The node that leads a group, according to the group's replica here.
    pub(crate) fn leader_of(&self, group: GroupId) -> Option<NodeId> {
        let replica = self.replica(group)?;
        let leader = replica.metrics().borrow_watched().current_leader?;
        if leader == replica.id().0 {
            // The vote may still name a replica that has stopped or left the group.
            return replica.is_leader().then(|| self.context.identity().node);
        }
        self.context.links().node_of(group, ReplicaId(leader))
    }

    /// Whether the other voters could elect a leader and change the membership unnoticed. The master would then destroy
    /// the replicas missing from this leader's report. A quiescent leader sends nothing, so its connections count
    /// instead.
    pub(crate) fn is_partitioned(&self, leader: &Replica<R>) -> bool {
        !leader.hears_majority() && self.reached_quorum(leader).is_none()
    }

    /// The reachable nodes of the other voters, if they form a quorum with this replica.
    pub(crate) fn reached_quorum(&self, leader: &Replica<R>) -> Option<Vec<NodeId>> {
        let members = Arc::clone(&leader.metrics().borrow_watched().membership_config);
        let (links, own) = (self.context.links(), leader.id().0);
        let others = members.voter_ids().filter(|voter| *voter != own);
        let nodes = others.filter_map(|voter| links.node_of(leader.group(), ReplicaId(voter)));
        let reached = Vec::from_iter(nodes.filter(|node| links.reaches(*node)));
        let votes = reached.len() + usize::from(members.voter_ids().any(|voter| voter == own));
        (votes > members.voter_ids().count() / 2).then_some(reached)
    }

    /// P1: whether this node is the master as the only voter, while a member has connected whose ID it never assigned.
    /// Its data directory is then a restored backup.
    pub(crate) fn is_restored_sole_master(&self) -> bool {
        let highest = self.context.links().highest_met();
        let Some(replica) = self.replica(GroupId::MASTER) else {
            return false;
        };
        let rules_alone = {
            let metrics = replica.metrics();
            let metrics = metrics.borrow_watched();
            let mut voters = metrics.membership_config.voter_ids();
            // An applied entry of the current term shows that all earlier entries are applied.
            replica.is_leader()
                && voters.all(|voter| voter == replica.id().0)
                && metrics
                    .last_applied
                    .is_some_and(|applied| applied.leader_id.term == metrics.current_term)
        };
        let read = rules_alone.then(|| replica.state().read(machines::master_state));
        matches!(read, Some(Ok(state)) if state.header.last_node < highest)
    }

    pub(crate) fn first_replica_from(&self, first: GroupId) -> Option<Replica<R>> {
        let groups = self.lock();
        let (_, group) = groups.range(first..).next()?;
        Some(group.replica().clone())
    }
}
