//! A node's part in splits (P5): it proposes those of the regions that it leads, and opens the child replicas.
//!
//! A child replica is durable before it responds. The master decides when to split, and the region's log whether the
//! split applies.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use openraft::ServerState;
use openraft_rt::AsyncRuntime as _;
use openraft_rt::watch::WatchReceiver as _;
use polyfs_master::controller::Measure;
use polyfs_net::log_event::LogEvent;
use polyfs_net::replica::ReplicaRecord;
use polyfs_net::runtime::Runtime;
use polyfs_raft::replica::Replica;
use polyfs_raft::state::PendingChild;
use polyfs_raft::types::GroupCommand;
use polyfs_schema::ids::{Epoch, GroupId, ReplicaId};
use polyfs_schema::limits::REQUEST_DEADLINE;
use polyfs_schema::node::Peers;
use polyfs_schema::place::Places;
use polyfs_schema::planted;
use polyfs_schema::request::Space;
use polyfs_schema::split::{Birth, Split};

use crate::context::Context;
use crate::error::NodeError;
use crate::groups::Groups;
use crate::master_client::MasterClient;
use crate::peers::PeerStore;
use crate::replicas::disk_faults::DiskFaults;
use crate::replicas::lifecycle::Lifecycle;
use crate::replicas::marks::ReplicaMarks;

/// The pause before a child that could not be opened is tried again.
const RETRY_PAUSE: Duration = Duration::from_millis(50);
/// The longest wait while no child is pending.
const IDLE_WAIT: Duration = Duration::from_secs(5);
/// The number and the interval of a new group's first campaigns. The other replicas are opened a checkpoint later.
const CAMPAIGNS: u32 = 40;
const CAMPAIGN_PAUSE: Duration = Duration::from_millis(25);

/// Proposes splits, and opens the child replicas that they create.
pub(crate) struct Splits<R: Runtime> {
    context: Arc<Context<R>>,
    groups: Arc<Groups<R>>,
    peers: Arc<PeerStore<R>>,
    master_client: Arc<MasterClient<R>>,
    marks: Arc<ReplicaMarks<R>>,
    lifecycle: Arc<Lifecycle<R>>,
    faults: Arc<DiskFaults<R>>,
}

impl<R: Runtime> Splits<R> {
    pub(crate) fn new(
        context: &Arc<Context<R>>,
        groups: &Arc<Groups<R>>,
        peers: &Arc<PeerStore<R>>,
        master_client: &Arc<MasterClient<R>>,
        marks: &Arc<ReplicaMarks<R>>,
        lifecycle: &Arc<Lifecycle<R>>,
        faults: &Arc<DiskFaults<R>>,
    ) -> Arc<Self> {
        Arc::new(Self {
            context: Arc::clone(context),
            groups: Arc::clone(groups),
            peers: Arc::clone(peers),
            master_client: Arc::clone(master_client),
            marks: Arc::clone(marks),
            lifecycle: Arc::clone(lifecycle),
            faults: Arc::clone(faults),
        })
    }

    /// Proposes the split of a region that is led here.
    pub(super) async fn split(&self, id: GroupId, epoch: Epoch, by: Measure, births: Vec<Birth>) {
        let Some(group) = self.groups.group(id).filter(|it| it.replica().is_leader()) else {
            return;
        };
        let state = group.replica().state();
        let Some(region) = state.descriptor().filter(|region| region.epoch == epoch) else {
            return;
        };
        let shares = match by {
            Measure::Size => state.weigh().await.unwrap_or_default(),
            Measure::Load => group.load().shares(),
        };
        let cuts = shares.cuts(region.space, births.len() + 1).into_iter();
        let inside = cuts.filter(|at| region.places.contains(*at) && at.0 > region.places.start);
        let cuts: Vec<_> = inside.zip(births).collect();
        if !cuts.is_empty() {
            let command = GroupCommand::of_split(&Split { epoch, cuts });
            // It may have become quiescent while a large region was measured.
            group.replica().rouse().await;
            // Until its first commit, a leader serves reads on the premise that it adds no entry.
            if state.applied_entry().0 != group.replica().term() {
                return;
            }
            let raft = group.replica().raft();
            let written = raft.client_write(command);
            // The next heartbeat reports the result to the master.
            let _ =
                R::Async::timeout(self.context.commit_deadline(REQUEST_DEADLINE), written).await;
        }
    }

    /// Creates an empty replica for a split that this node has missed and will never apply. A snapshot fills it.
    pub(super) async fn create_missed_child(
        &self,
        group: GroupId,
        replica: ReplicaId,
        (space, places): (Space, Places),
    ) -> Result<(), NodeError> {
        let groups = self.groups.all();
        let mut regions = groups
            .iter()
            .filter_map(|it| it.replica().state().descriptor());
        let is_covered = regions.any(|it| it.space == space && it.places.overlap(places).is_some());
        // A record shows that the replica has existed here, unless it is from an earlier attempt that found no space.
        let record = self.context.state().record(group)?;
        let is_attempt = |it: &ReplicaRecord| it.replica == replica && it.applied.is_none();
        let has_been = self.groups.replica(group).is_some()
            || self.marks.is_retired(group, replica)
            || record.is_some_and(|record| !is_attempt(&record));
        if is_covered && !planted!("late_birth_overwrites") || has_been {
            return Ok(());
        }
        tracing::info!(name: LogEvent::SplitMissed.name(), %group, %replica, "missed a split; creating an empty child replica");
        self.lifecycle.create_blank(group, replica).await
    }

    /// Opens the children of splits until the node stops.
    pub(crate) async fn run(self: Arc<Self>) {
        let pending_children = self.context.state().pending_children();
        while !self.context.is_stopped() {
            let pause = if pending_children.waiting().is_empty() {
                IDLE_WAIT
            } else {
                RETRY_PAUSE
            };
            let news = R::Async::timeout(pause, pending_children.news());
            let Some(news) = self.context.until_stopped(news).await else {
                return;
            };
            if news.is_ok() {
                self.master_client.contact().hurry();
            }
            // Not while a directive for the group is running, since that may clear its log.
            let mut children = pending_children.waiting();
            children.retain(|child| self.groups.reserve(child.birth.group));
            if let Err(error) = self.open_children(&children).await {
                tracing::warn!(%error, "cannot open the child replicas of a split yet");
            }
            for child in children {
                self.groups.release(child.birth.group);
            }
        }
    }

    async fn open_children(self: &Arc<Self>, all: &[PendingChild]) -> Result<(), NodeError> {
        if all.is_empty() {
            return Ok(());
        }
        let mut replicas = BTreeMap::new();
        for PendingChild { parent, birth } in all {
            let seats = birth.seats.iter();
            replicas.extend(seats.map(|seat| ((birth.group, seat.new), seat.node)));
            if let Some(record) = self.context.state().record(birth.group)? {
                self.marks
                    .inherit_suspicion(*parent, (birth.group, record.replica))
                    .await?;
            }
            if let Some(parent) = self.groups.group(*parent) {
                parent.was_split();
            }
        }
        let addresses = BTreeMap::new();
        self.peers
            .learn(&Peers {
                addresses,
                replicas,
            })
            .await?;
        if !planted!("birth_not_durable") {
            let shared = self.context.replica_context();
            let wanted = || !self.context.is_stopped();
            shared.state.checkpoint_in_time(&shared.log, wanted).await?;
        }
        for child in all.iter().filter(|_| !self.context.is_stopped()) {
            self.open_child(child).await?;
        }
        self.master_client.contact().hurry();
        Ok(())
    }

    async fn open_child(self: &Arc<Self>, child: &PendingChild) -> Result<(), NodeError> {
        let (shared, group) = (self.context.replica_context(), child.birth.group);
        let Some(record) = shared.state.record(group)? else {
            shared.state.pending_children().dismiss(group);
            return Ok(());
        };
        let machine = self.lifecycle.machine(group);
        let opened = Replica::open(shared, group, record, Arc::clone(&machine), true).await;
        let replica = match opened {
            Ok(replica) => replica,
            Err(error) => {
                self.faults.on_open_failure(group, error).await?;
                shared.state.pending_children().dismiss(group);
                return Ok(());
            }
        };
        shared.state.pending_children().dismiss(group);
        if self.context.is_stopped() {
            replica.close().await;
            return Ok(());
        }
        tracing::info!(name: LogEvent::ChildReplicaCreated.name(), %group, parent = %child.parent, "split created a child replica");
        self.lifecycle
            .start_child(child.parent, replica.clone(), machine);
        if self
            .groups
            .replica(child.parent)
            .is_some_and(|parent| parent.is_leader())
        {
            self.context
                .runtime()
                .spawn(Arc::clone(self).campaign(replica));
        }
        Ok(())
    }

    /// Makes a replica lead its new group, long before any election timeout.
    pub(super) async fn campaign(self: Arc<Self>, replica: Replica<R>) {
        for _ in 0..CAMPAIGNS {
            let (leader, state) = {
                let metrics = replica.metrics();
                let metrics = metrics.borrow_watched();
                (metrics.current_leader, metrics.state)
            };
            if leader.is_some() {
                return self.master_client.contact().hurry();
            }
            if state == ServerState::Follower && replica.raft().trigger().elect(true).await.is_err()
            {
                return;
            }
            self.context.runtime().sleep(CAMPAIGN_PAUSE).await;
            // Each campaign discards the responses to the previous one, which are late then. The election timeout takes over.
            if self.context.replica_context().lull.is_saturated() {
                return;
            }
        }
    }
}
