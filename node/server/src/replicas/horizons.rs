//! Tracks when each replica was last up to date, for stale mounts (P20).
//!
//! The record is saved with the checkpoints during changes and just after them, so an idle node writes nothing.

use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use polyfs_collections::CompactCollect as _;
use polyfs_net::runtime::Runtime;
use polyfs_raft::node_records::HORIZONS_RECORD;
use polyfs_raft::replica::Replica;
use polyfs_schema::catch_up::Remnant;
use polyfs_schema::ids::GroupId;
use polyfs_schema::place::Ino;
use polyfs_schema::stale::Horizons;
use polyfs_schema::stored::Stored as _;
use polyfs_schema::time::{Instant, Timestamp};

use crate::context::Context;
use crate::error::NodeError;
use crate::groups::Groups;
use crate::master_client::MasterClient;
use crate::scan_interval::scan_interval;

/// The last save is at least this long after a change, so that every replica has had a heartbeat since.
const SETTLE_TIME: Duration = Duration::from_millis(1500);
/// The least time between samples.
const BUSY_INTERVAL: Duration = Duration::from_millis(500);
/// The time between the samples of an idle node.
const IDLE_INTERVAL: Duration = Duration::from_secs(10);

/// The horizons of a node's replicas.
pub(crate) struct HorizonTracker<R: Runtime> {
    context: Arc<Context<R>>,
    groups: Arc<Groups<R>>,
    master_client: Arc<MasterClient<R>>,
    known: Mutex<Horizons>,
    schedule: Mutex<Schedule>,
}

#[derive(Default)]
struct Schedule {
    scanned: Instant,
    sampled: Instant,
    /// The sum of the regions' applied indexes.
    applied: u64,
    /// When that last changed, until a save has followed after [`SETTLE_TIME`].
    changed: Option<Instant>,
}

impl<R: Runtime> HorizonTracker<R> {
    pub(crate) fn new(
        context: &Arc<Context<R>>,
        groups: &Arc<Groups<R>>,
        master_client: &Arc<MasterClient<R>>,
    ) -> Arc<Self> {
        Arc::new(Self {
            context: Arc::clone(context),
            groups: Arc::clone(groups),
            master_client: Arc::clone(master_client),
            known: Mutex::default(),
            schedule: Mutex::default(),
        })
    }

    /// Loads the record. Without a valid one, stale mounts only report a greater age.
    pub(crate) fn load(&self) -> Result<(), NodeError> {
        if let Some(bytes) = self.context.read_record(HORIZONS_RECORD)? {
            *self.known.lock() = Horizons::from_stored(&bytes).unwrap_or_default();
        }
        Ok(())
    }

    /// The latest time at which the replica was seen to have every committed entry, by the wall clock.
    pub(crate) fn of(&self, replica: &Replica<R>) -> Option<Timestamp> {
        let now = self.context.runtime().now();
        let known = self
            .known
            .lock()
            .0
            .get(&(replica.group(), replica.id()))
            .copied();
        let is_connected = self.master_client.contact().is_recent(now.mono);
        let Some(lag) = replica.lag(now.mono, is_connected) else {
            return known;
        };
        // The clock may have been set back.
        known
            .filter(|it| *it <= now.wall)
            .max(Some(now.wall.earlier_by(lag)))
    }

    /// A data replica's proven horizon, in the node's running time.
    pub(crate) fn on_timeline(&self, replica: &Replica<R>) -> Option<Duration> {
        self.context
            .state()
            .timeline()
            .horizon((replica.group(), replica.id()))
    }

    /// The running time by which this node had applied a file's last change, and whether that is recent.
    pub(crate) fn changed(&self, ino: Ino, ctime: Timestamp) -> (Duration, bool) {
        let timeline = self.context.state().timeline();
        let time = timeline.changed(ino, ctime);
        (time, time > timeline.floor())
    }

    /// Call it every second. The next checkpoint makes the record durable together with the state that it describes.
    pub(crate) async fn update(&self) {
        if self.sample()
            && !self.context.links().gate().awaits_migration()
            && !self.context.state().reserve_only()
        {
            self.context.state().timeline().request_save();
            let bytes = self.known.lock().to_stored();
            if let Err(error) = self
                .context
                .state()
                .set_node_lazily(HORIZONS_RECORD, &bytes)
                .await
            {
                tracing::info!(%error, "cannot save the horizons of the replicas");
            }
        }
    }

    /// Samples all replicas if that is due. Returns whether to save the result.
    fn sample(&self) -> bool {
        let (now, count) = (self.context.runtime().now().mono, self.groups.lock().len());
        let mut schedule = self.schedule.lock();
        if now < schedule.scanned + BUSY_INTERVAL + scan_interval(count) * 4 {
            return false;
        }
        schedule.scanned = now;
        let children = self.context.state().pending_children().waiting();
        let mut regions = self.groups.all();
        regions.retain(|it| it.replica().group() != GroupId::MASTER);
        let indexes = regions
            .iter()
            .map(|it| it.replica().state().applied_entry().1);
        let applied = indexes.fold(0, u64::wrapping_add);
        if std::mem::replace(&mut schedule.applied, applied) != applied {
            schedule.changed = Some(now);
        }
        let is_busy = schedule.changed.is_some() || self.context.state().timeline().is_dirty();
        schedule.changed.take_if(|at| now >= *at + SETTLE_TIME);
        if !is_busy && now < schedule.sampled + IDLE_INTERVAL {
            return false;
        }
        schedule.sampled = now;
        let horizons = regions.iter().filter_map(|group| {
            let replica = group.replica();
            Some(((replica.group(), replica.id()), self.of(replica)?))
        });
        let horizons = Horizons(horizons.compact_collect());
        *self.known.lock() = horizons;
        let open = regions
            .iter()
            .map(|it| (it.replica().group(), it.replica().id()))
            .collect();
        let mut others = Vec::from_iter(children.iter().map(|it| it.birth.group));
        others.extend(self.context.state().remnants().iter().map(Remnant::alias));
        self.context.state().timeline().prune(&open, &others);
        is_busy
    }
}
