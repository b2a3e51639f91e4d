//! A node's part in splits: it cuts the regions that it leads, and opens the replicas that splits give birth to (P5).
//!
//! Owns the order of a birth: durable first, then it answers. Deliberately decides nothing: the master says when, the region's
//! own log whether.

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
use polyfs_schema::place::Places;
use polyfs_schema::planted;
use polyfs_schema::request::Space;
use polyfs_schema::split::{Birth, Split};

use super::{Node, NodeError, Peers};

/// A birth that has to wait is tried again after this.
const AGAIN: Duration = Duration::from_millis(50);
/// Whether the node has stopped is looked at this often.
const LOOK: Duration = Duration::from_secs(5);
/// The first candidate of a new group asks so often, after such pauses: the others are born a checkpoint later.
const CAMPAIGNS: u32 = 40;
const CAMPAIGN_PAUSE: Duration = Duration::from_millis(25);

impl<R: Runtime> Node<R> {
    /// Proposes the split of a region that is led here.
    pub(super) async fn split(&self, id: GroupId, epoch: Epoch, by: Measure, births: Vec<Birth>) {
        let Some(group) = self.group(id).filter(|it| it.replica().is_leader()) else {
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
            let raft = group.replica().raft();
            let written = raft.client_write(command);
            // What became of it the master hears with the next heartbeat.
            let _ = R::Async::timeout(self.links().deadline(REQUEST_DEADLINE), written).await;
        }
    }

    /// A member that a split has not given birth to here, and never will: it is made blank, and filled by a snapshot.
    pub(super) async fn create_unborn(
        &self,
        group: GroupId,
        replica: ReplicaId,
        (space, places): (Space, Places),
    ) -> Result<(), NodeError> {
        let groups = self.groups();
        let mut regions = groups
            .iter()
            .filter_map(|it| it.replica().state().descriptor());
        let is_covered = regions.any(|it| it.space == space && it.places.overlap(places).is_some());
        // With a record it has been here, open or not; but for one of an earlier attempt that found no room.
        let record = self.inner.ground.state.record(group)?;
        let is_attempt = |it: &ReplicaRecord| it.replica == replica && it.applied.is_none();
        let has_been = self.replica(group).is_some()
            || self.is_retired(group, replica)
            || record.is_some_and(|record| !is_attempt(&record));
        if is_covered && !planted!("late_birth_overwrites") || has_been {
            return Ok(());
        }
        tracing::info!(name: LogEvent::SplitMissed.name(), %group, %replica, "missed a split; creating an empty child replica");
        self.create_blank(group, replica).await
    }

    /// Opens what splits give birth to, for as long as the node runs.
    pub(super) async fn attend_births(self) {
        let pending_children = self.inner.ground.state.pending_children();
        while !self.is_stopped() {
            let pause = if pending_children.waiting().is_empty() {
                LOOK
            } else {
                AGAIN
            };
            if R::Async::timeout(pause, pending_children.news())
                .await
                .is_ok()
            {
                self.known().hurry();
            }
            // Not while a directive is carried out for the group: that one may clear its log.
            let mut born = pending_children.waiting();
            born.retain(|born| self.inner.busy.lock().insert(born.birth.group));
            if let Err(error) = self.open_born(&born).await {
                tracing::warn!(%error, "cannot open the child replicas of a split yet");
            }
            for born in born {
                self.inner.busy.lock().remove(&born.birth.group);
            }
        }
    }

    async fn open_born(&self, all: &[PendingChild]) -> Result<(), NodeError> {
        if all.is_empty() {
            return Ok(());
        }
        let mut replicas = BTreeMap::new();
        for PendingChild { parent, birth } in all {
            let seats = birth.seats.iter();
            replicas.extend(seats.map(|seat| ((birth.group, seat.new), seat.node)));
            if let Some(record) = self.inner.ground.state.record(birth.group)? {
                self.inherit_suspicion(*parent, (birth.group, record.replica))
                    .await?;
            }
            if let Some(parent) = self.group(*parent) {
                parent.was_split();
            }
        }
        let addresses = BTreeMap::new();
        self.learn(&Peers {
            addresses,
            replicas,
        })
        .await?;
        if !planted!("birth_not_durable") {
            let ground = &self.inner.ground;
            let wanted = || !self.is_stopped();
            ground.state.checkpoint_in_time(&ground.log, wanted).await?;
        }
        for born in all.iter().filter(|_| !self.is_stopped()) {
            self.open_one(born).await?;
        }
        self.known().hurry();
        Ok(())
    }

    async fn open_one(&self, born: &PendingChild) -> Result<(), NodeError> {
        let (ground, group) = (&self.inner.ground, born.birth.group);
        let Some(record) = ground.state.record(group)? else {
            ground.state.pending_children().dismiss(group);
            return Ok(());
        };
        let machine = (self.inner.machines)(group);
        let opened = Replica::open(ground, group, record, Arc::clone(&machine), true).await;
        let replica = match opened {
            Ok(replica) => replica,
            Err(error) => {
                self.does_not_open(group, error).await?;
                ground.state.pending_children().dismiss(group);
                return Ok(());
            }
        };
        ground.state.pending_children().dismiss(group);
        if self.is_stopped() {
            replica.close().await;
            return Ok(());
        }
        tracing::info!(name: LogEvent::ChildReplicaCreated.name(), %group, parent = %born.parent, "split created a child replica");
        self.take_in(replica.clone(), machine);
        if self
            .replica(born.parent)
            .is_some_and(|parent| parent.is_leader())
        {
            self.runtime().spawn(self.clone().campaign(replica));
        }
        Ok(())
    }

    /// The parent's leader leads the new group too, long before anybody's election timeout.
    async fn campaign(self, replica: Replica<R>) {
        for _ in 0..CAMPAIGNS {
            let (leader, state) = {
                let metrics = replica.metrics();
                let metrics = metrics.borrow_watched();
                (metrics.current_leader, metrics.state)
            };
            if leader.is_some() {
                return self.known().hurry();
            }
            if state == ServerState::Follower && replica.raft().trigger().elect(true).await.is_err()
            {
                return;
            }
            self.runtime().sleep(CAMPAIGN_PAUSE).await;
        }
    }
}
