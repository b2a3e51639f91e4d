//! Executes the master's directives on this node's replicas.
//!
//! Directives are idempotent, and run one at a time for each group. One that no longer applies is ignored; the master
//! repeats it while it is needed.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use openraft::ChangeMembers;
use openraft_rt::AsyncRuntime as _;
use openraft_rt::watch::WatchReceiver as _;
use polyfs_master::controller::Directive;
use polyfs_net::links::Links;
use polyfs_net::runtime::Runtime;
use polyfs_raft::replica::Replica;
use polyfs_schema::condition::Fitness;
use polyfs_schema::ids::{GroupId, NodeId, ReplicaId};
use polyfs_schema::limits::{BULK_BYTES_MIN, FIRST_REGIONS_PER_KIND, RAFT_HEARTBEAT};
use polyfs_schema::node::Peers;
use polyfs_schema::planted;

use crate::context::Context;
use crate::error::NodeError;
use crate::groups::{Groups, leader_report};
use crate::master_client::MasterClient;
use crate::peers::PeerStore;
use crate::replicas::lifecycle::Lifecycle;
use crate::replicas::pool_regions::PoolRegions;
use crate::replicas::splits::Splits;

/// The interval and the number of the checks for a completed purge.
const PURGE_POLL: Duration = Duration::from_millis(20);
const PURGE_POLLS_MAX: u32 = 100;
/// The most directives of one pass that wake a replica or cause an election. The master repeats the others.
const COSTLY_MAX: usize = 32;
/// The limit for leadership transfers, of which the master sends this many when a local volume follows its writer.
const TRANSFERS_MAX: usize = 64;
/// How long a directive waits for a membership change.
const CHANGE_TIMEOUT: Duration = Duration::from_secs(10);

/// The group a directive is about.
const fn group_of(directive: &Directive) -> GroupId {
    match directive {
        Directive::CreateReplica { group, .. }
        | Directive::DestroyReplica { group, .. }
        | Directive::AddLearner { group, .. }
        | Directive::ChangeVoters { group, .. }
        | Directive::ReassignVotes { group, .. }
        | Directive::RemoveLearner { group, .. }
        | Directive::TransferLeader { group, .. }
        | Directive::Split { group, .. }
        | Directive::DestroyUnmapped { group, .. }
        | Directive::CreateUnborn { group, .. } => *group,
        Directive::CreateRegion { region, .. } => region.group,
    }
}

/// The most replicas of a node in a cluster whose regions have never been split.
const INITIAL_GROUPS: usize = 1 + 2 * FIRST_REGIONS_PER_KIND as usize;

/// Whether a directive is a step in giving a group more voters.
const fn is_growth(directive: &Directive) -> bool {
    matches!(
        directive,
        Directive::CreateReplica { .. }
            | Directive::AddLearner { .. }
            | Directive::ChangeVoters { .. }
    )
}

/// Transfers leadership if the target is ready. A leader serves nothing after a transfer, and the master learns of a
/// failure a second or two later than the leader, just when the failed node seems to lead too few groups.
async fn transfer_leadership<R: Runtime>(context: &Context<R>, leader: &Replica<R>, to: ReplicaId) {
    if leader.misses(to).await {
        tracing::info!(group = %leader.group(), %to, "leadership transfer skipped: the target is unreachable");
        return;
    }
    // The backlog of a slow node ends only when its leaders have left, so an election is the lesser cost.
    let is_slow = context.detector().with(|it, _| it.condition().fitness) >= Fitness::Slow;
    if !is_slow && is_backlogged(context.links(), leader, to).await {
        tracing::info!(group = %leader.group(), %to, "leadership transfer postponed: the link to the target is backlogged");
        return;
    }
    // The directive may be late. A learner never campaigns, so with a single voter the group would have no leader.
    if !leader.is_settled_voter(to) || to.is_witness() {
        return;
    }
    // The master repeats the directive while it is needed.
    leader.transfer_leadership(to).await;
}

/// Whether the data queued for a replica's node takes longer than a heartbeat to send. A transfer request would overtake
/// the entries that its target needs, and the group would have no leader until an election.
async fn is_backlogged<R: Runtime>(links: &Links<R>, leader: &Replica<R>, to: ReplicaId) -> bool {
    let stats = || links.stats(links.node_of(leader.group(), to)?);
    let Some(before) = stats().filter(|link| link.queued >= BULK_BYTES_MIN) else {
        return false;
    };
    R::Async::sleep(RAFT_HEARTBEAT).await;
    stats()
        .is_none_or(|link| link.queued as u64 > link.transferred.saturating_sub(before.transferred))
}

/// Executes the master's directives.
pub(crate) struct Directives<R: Runtime> {
    context: Arc<Context<R>>,
    groups: Arc<Groups<R>>,
    peers: Arc<PeerStore<R>>,
    master_client: Arc<MasterClient<R>>,
    lifecycle: Arc<Lifecycle<R>>,
    splits: Arc<Splits<R>>,
    pools: PoolRegions<R>,
}

impl<R: Runtime> Directives<R> {
    pub(crate) fn new(
        context: &Arc<Context<R>>,
        groups: &Arc<Groups<R>>,
        peers: &Arc<PeerStore<R>>,
        master_client: &Arc<MasterClient<R>>,
        lifecycle: &Arc<Lifecycle<R>>,
        splits: &Arc<Splits<R>>,
    ) -> Arc<Self> {
        Arc::new(Self {
            context: Arc::clone(context),
            groups: Arc::clone(groups),
            peers: Arc::clone(peers),
            master_client: Arc::clone(master_client),
            lifecycle: Arc::clone(lifecycle),
            splits: Arc::clone(splits),
            pools: PoolRegions::new(context, peers, master_client, lifecycle),
        })
    }

    /// Starts directives unless they may be stale. A node that was paused finds old directives in its socket, and not
    /// all are still harmless. The master repeats those that are needed.
    pub(crate) fn receive(self: &Arc<Self>, directives: Vec<Directive>) {
        let now = self.context.runtime().now().mono;
        if self.master_client.contact().is_recent(now) {
            self.start(directives);
        } else {
            tracing::info!(?directives, "ignoring a possibly stale directive");
        }
    }

    /// Starts executing directives. A directive is ignored while an earlier one for its group is running.
    pub(crate) fn start(self: &Arc<Self>, directives: Vec<Directive>) {
        let [costly_max, transfers_max] =
            match self.context.replica_context().lull.wakeups().is_throttled() {
                true => [usize::from(!self.context.must_defer()); 2],
                false => [COSTLY_MAX, TRANSFERS_MAX],
            };
        // Counted apart, because a child may have to wait for its parent, and must not hold up the other directives.
        let (mut children, mut unmapped, mut others) = (0, 0, 0);
        for directive in directives {
            let group = group_of(&directive);
            let wakes = || {
                self.groups
                    .group(group)
                    .is_some_and(|it| it.replica().is_quiet())
            };
            let (count, cost) = match &directive {
                _ if group == GroupId::MASTER => (&mut others, 0),
                Directive::CreateUnborn { .. } => (&mut children, 1),
                Directive::DestroyUnmapped { .. } => (&mut unmapped, 1),
                Directive::Split { births, .. } => (&mut others, births.len()),
                Directive::TransferLeader { .. } => (&mut others, 1),
                _ => (&mut others, usize::from(wakes())),
            };
            let limit = match directive {
                Directive::TransferLeader { .. } => transfers_max,
                _ => costly_max,
            };
            if cost > 0 && *count >= limit || !self.groups.reserve(group) {
                continue;
            }
            *count += cost;
            let node = Arc::clone(self);
            self.context.runtime().spawn(async move {
                tracing::info!(?directive, "executing directive");
                let is_growth = is_growth(&directive);
                if let Err(error) = node.execute(directive).await {
                    tracing::warn!(%group, %error, "directive failed");
                }
                node.groups.release(group);
                // With so few replicas a heartbeat is cheap, and the cluster may have only one copy of its data.
                if is_growth && node.groups.lock().len() <= INITIAL_GROUPS {
                    let now = node.context.runtime().now().mono;
                    node.master_client.contact().expect_changes(now);
                }
            });
        }
    }

    async fn execute(&self, directive: Directive) -> Result<(), NodeError> {
        if let Some(replica) = self.groups.replica(group_of(&directive)) {
            replica.rouse().await;
        }
        match directive {
            Directive::CreateReplica { group, replica } => {
                self.lifecycle.create_blank(group, replica).await
            }
            Directive::DestroyReplica { group, replica } => {
                self.lifecycle.destroy_replica(group, replica).await
            }
            Directive::AddLearner {
                group,
                replica,
                node,
            } => self.add_learner(group, replica, node).await,
            Directive::ChangeVoters {
                group,
                from,
                voters,
            } => {
                self.change_voters(group, &from, &voters, false).await;
                Ok(())
            }
            Directive::ReassignVotes {
                group,
                from,
                voters,
            } => {
                self.change_voters(group, &from, &voters, true).await;
                Ok(())
            }
            Directive::RemoveLearner { group, replica } => {
                // It may have been promoted since the master's last report. Raft would refuse, and log an error.
                if let Some(leader) = self.groups.replica(group)
                    && leader_report(&leader).is_none_or(|it| !it.voters().contains(&replica))
                {
                    let gone = BTreeSet::from([replica.0]);
                    let change = ChangeMembers::RemoveNodes(gone);
                    let raft = leader.raft();
                    self.await_change(&leader, raft.change_membership(change, false))
                        .await;
                }
                Ok(())
            }
            Directive::Split {
                group,
                epoch,
                by,
                births,
            } => {
                self.splits.split(group, epoch, by, births).await;
                Ok(())
            }
            Directive::CreateUnborn {
                group,
                replica,
                region,
            } => {
                self.splits
                    .create_missed_child(group, replica, region)
                    .await
            }
            Directive::CreateRegion {
                region,
                places,
                boot,
            } => {
                if let Some(first) = self.pools.create(&region, places, boot).await? {
                    let campaign = Arc::clone(&self.splits).campaign(first);
                    self.context.runtime().spawn(campaign);
                }
                self.master_client.contact().hurry();
                Ok(())
            }
            Directive::DestroyUnmapped { group, replica } => {
                match self.groups.replica(group).filter(|it| it.id() == replica) {
                    Some(held) => self.pools.destroy_unmapped(&held).await,
                    None => Ok(()),
                }
            }
            Directive::TransferLeader { group, to } => {
                // A stalled leader cannot send the request, and would stop leading even if its disk recovered at once.
                if let Some(leader) = self.groups.replica(group)
                    && !self.context.log().stands_still(group)
                {
                    transfer_leadership(&self.context, &leader, to).await;
                }
                Ok(())
            }
        }
    }

    async fn add_learner(
        &self,
        group: GroupId,
        replica: ReplicaId,
        node: NodeId,
    ) -> Result<(), NodeError> {
        let Some(leader) = self.groups.replica(group) else {
            return Ok(());
        };
        let replicas = BTreeMap::from([((group, replica), node)]);
        self.peers
            .learn(&Peers {
                replicas,
                ..Peers::default()
            })
            .await?;
        if !self.purge_first_entries(&leader).await? {
            return Ok(());
        }
        let raft = leader.raft();
        self.await_change(&leader, raft.add_learner(replica.0, (), false))
            .await;
        Ok(())
    }

    /// Purges the log's first entries, and returns whether that is done. A bootstrap's state is in no log, so an empty
    /// replica must begin with a snapshot.
    async fn purge_first_entries(&self, leader: &Replica<R>) -> Result<bool, NodeError> {
        let is_purged = || {
            let metrics = leader.metrics();
            metrics.borrow_watched().purged.is_some()
        };
        if is_purged() || planted!("blank_replica_fed_by_log") {
            return Ok(true);
        }
        self.context.checkpoint().await?;
        let applied = leader.metrics().borrow_watched().last_applied;
        let Some(applied) = applied.map(|id| id.index()) else {
            return Ok(false);
        };
        // A replica that is stopping needs no purge.
        let _ = leader.raft().trigger().snapshot().await;
        for _ in 0..PURGE_POLLS_MAX {
            if is_purged() {
                return Ok(true);
            }
            let snapshot = leader.metrics().borrow_watched().snapshot;
            if let Some(snapshot) = snapshot {
                let upto = snapshot.index().min(applied);
                let _ = leader.raft().trigger().purge_log(upto).await;
            }
            self.context.runtime().sleep(PURGE_POLL).await;
        }
        Ok(is_purged())
    }

    /// Makes one joint change if it still applies, or completes an unfinished one.
    async fn change_voters(
        &self,
        group: GroupId,
        from: &BTreeSet<ReplicaId>,
        voters: &BTreeSet<ReplicaId>,
        demotes: bool,
    ) {
        let Some(leader) = self.groups.replica(group) else {
            return;
        };
        if !leader_report(&leader).is_some_and(|report| report.may_change(from, voters)) {
            return;
        }
        let goal: BTreeSet<u64> = voters.iter().map(|replica| replica.0).collect();
        // The master's information is seconds old, and a change that cannot complete stops the group.
        if 2 * goal.intersection(&leader.answering()).count() <= goal.len() {
            return;
        }
        // Raft would let a demoted leader go on leading.
        let retains = demotes && voters.contains(&leader.id());
        self.await_change(&leader, leader.change_voters(goal, retains))
            .await;
    }

    /// The wait is bounded, because a leader that is deposed and removed never learns the result, and would block the
    /// directive that destroys it. The master repeats an unfinished change.
    async fn await_change<T, E: std::fmt::Display>(
        &self,
        leader: &Replica<R>,
        change: impl Future<Output = Result<T, E>> + Send,
    ) {
        let (group, metrics) = (leader.group(), leader.metrics());
        let is_changing = {
            let metrics = metrics.borrow_watched();
            metrics.membership_config.log_id() != metrics.committed_membership_config.log_id()
        };
        if is_changing {
            // Raft would refuse, and log an error.
            return tracing::info!(%group, "an earlier membership change is not committed yet");
        }
        let timeout = self.context.links().deadline(CHANGE_TIMEOUT);
        match R::Async::timeout(timeout, change).await {
            Ok(Ok(_)) => {}
            Ok(Err(error)) => tracing::info!(%group, %error, "membership change is not complete"),
            Err(_) => tracing::info!(%group, "membership change timed out"),
        }
    }
}
