//! The scrub: reads all data on this node and verifies its checksums.
//!
//! Damaged pages are repaired from peers.
//!
//! Otherwise the replica becomes suspect, and is replaced as soon as its peers can do without it (P10). It is not retired,
//! because no read has needed the damaged bytes and its vote may be needed. [`crate::compare`] compares replicas with
//! each other.

use std::sync::Arc;
use std::time::Duration;

use openraft_rt::AsyncRuntime as _;
use parking_lot::Mutex;
use polyfs_master::operator::{Answer, Request};
use polyfs_master::settings::{self, SCRUB_RATE_SCHEDULED};
use polyfs_net::notify::Notify;
use polyfs_net::runtime::Runtime;
use polyfs_raft::repair::Repairer;
use polyfs_raft::replica::Replica;
use polyfs_raft::state::Checked;
use polyfs_schema::ids::GroupId;
use polyfs_schema::master_rpc::{MasterReply, MasterRequest};
use polyfs_schema::scrub::{Bookmark, ScrubPass, ScrubPosition, ScrubStatus};
use polyfs_schema::stored::Stored;
use polyfs_schema::time::{Instant, Timestamp};
use polyfs_store::state::StoreError;

use crate::context::Context;
use crate::erasure::health::SealExchange;
use crate::erasure::shards::ShardStore;
use crate::error::NodeError;
use crate::groups::Groups;
use crate::master_client::MasterClient;
use crate::replicas::marks::ReplicaMarks;

/// The time from the end of one pass to the start of the next.
const PASS_INTERVAL: Duration = Duration::from_secs(7 * 24 * 3600);
/// How often the scrub checks whether a pass is due.
const CHECK_INTERVAL: Duration = Duration::from_secs(60);
/// How often a pass saves its position and fetches `scrub_rate`.
const SAVE_INTERVAL: Duration = Duration::from_secs(5);
/// A pass notices a request after this long, however low its rate is.
const PAUSE_MAX: Duration = Duration::from_secs(1);
/// The name of the node record that holds the [`Bookmark`].
const BOOKMARK_RECORD: &str = "scrub";
/// The name of the one that holds the [`ScrubPass`].
const PASS_RECORD: &str = "scrub pass";

/// The state of an operator's request.
#[derive(Clone, Copy, Default, PartialEq, Eq)]
enum Demand {
    #[default]
    None,
    Waiting,
    Running,
}

/// A running pass.
struct Pass {
    record: ScrubPass,
    /// The end of the previous pass.
    previous: Timestamp,
    saved: Instant,
    step_began: Instant,
}

/// The scrub of one node.
pub(crate) struct Scrubber<R: Runtime> {
    context: Arc<Context<R>>,
    groups: Arc<Groups<R>>,
    marks: Arc<ReplicaMarks<R>>,
    shard_store: Arc<ShardStore<R>>,
    seal_exchange: Arc<SealExchange>,
    status: Mutex<ScrubStatus>,
    master: Arc<MasterClient<R>>,
    demand: Mutex<Demand>,
    wakeup: Notify,
}

impl<R: Runtime> Scrubber<R> {
    pub(crate) fn new(
        context: &Arc<Context<R>>,
        groups: &Arc<Groups<R>>,
        marks: &Arc<ReplicaMarks<R>>,
        shard_store: &Arc<ShardStore<R>>,
        seal_exchange: &Arc<SealExchange>,
        master: &Arc<MasterClient<R>>,
    ) -> Arc<Self> {
        Arc::new(Self {
            context: Arc::clone(context),
            groups: Arc::clone(groups),
            marks: Arc::clone(marks),
            shard_store: Arc::clone(shard_store),
            seal_exchange: Arc::clone(seal_exchange),
            status: Mutex::default(),
            master: Arc::clone(master),
            demand: Mutex::default(),
            wakeup: Notify::default(),
        })
    }

    /// The progress of the scrub. With `begin`, a complete pass starts now, unless a requested one is unfinished.
    pub(crate) fn request(&self, begin: bool) -> ScrubStatus {
        let mut demand = self.demand.lock();
        if begin {
            self.seal_exchange.request_scrub();
        }
        if begin && *demand == Demand::None {
            *demand = Demand::Waiting;
            self.wakeup.notify();
        }
        match *demand {
            Demand::Waiting => ScrubStatus {
                is_running: true,
                ..ScrubStatus::default()
            },
            Demand::None | Demand::Running => self.status.lock().clone(),
        }
    }

    /// Runs scheduled and requested passes until the node stops.
    pub(crate) async fn run(self: Arc<Self>) {
        // A scheduled pass leaves the disk to the starting node at first.
        if self.unfinished().is_some_and(|it| it.is_requested) {
            self.request(true);
        }
        while !self.context.is_stopped() {
            let _ = R::Async::timeout(CHECK_INTERVAL, self.wakeup.notified()).await;
            if let Err(error) = self.scrub_if_due().await {
                tracing::warn!(%error, "scrub aborted");
            }
            self.status.lock().is_running = false;
            let mut demand = self.demand.lock();
            if *demand == Demand::Running {
                *demand = Demand::None;
            }
        }
    }

    /// A pass whose record is unreadable starts again.
    fn unfinished(&self) -> Option<ScrubPass> {
        let bytes = self.context.read_record(PASS_RECORD).ok()??;
        Option::<ScrubPass>::from_stored(&bytes).ok()?
    }

    /// Whether a master has confirmed that the cluster needs no migration.
    fn has_pass_records(&self) -> bool {
        self.context.links().gate().level().is_some()
    }

    async fn scrub_if_due(&self) -> Result<(), NodeError> {
        let now = self.context.runtime().now();
        let is_requested = *self.demand.lock() == Demand::Waiting;
        let mut mark = match self
            .context
            .read_record(BOOKMARK_RECORD)?
            .filter(|_| !is_requested)
        {
            Some(bytes) => Bookmark::from_stored(&bytes).map_err(StoreError::from)?,
            None => Bookmark {
                ended: now.wall,
                next: GroupId::MASTER,
            },
        };
        mark.ended = mark.ended.capped_at(now.wall);
        let record = match self.unfinished() {
            Some(record) if record.is_requested || !is_requested => record,
            _ if is_requested || now.wall >= mark.ended + PASS_INTERVAL => {
                self.new_pass(is_requested, mark.next)
            }
            _ if mark.ended == now.wall => return self.bookmark(mark.ended, mark.next).await,
            _ => return Ok(()),
        };
        *self.status.lock() = record.status.clone();
        self.shard_store.set_scrub_damage(record.damaged_shards);
        if record.is_requested {
            *self.demand.lock() = Demand::Running;
        }
        let mut pass = Pass {
            record,
            previous: mark.ended,
            saved: now.mono,
            step_began: now.mono,
        };
        self.save(&mut pass).await;
        if !self.scrub_replicas(&mut pass).await? || !self.scrub_shards(&mut pass).await? {
            return Ok(());
        }
        let finished = self.finish().await;
        self.status.lock().is_complete = true;
        finished
    }

    fn new_pass(&self, is_requested: bool, first: GroupId) -> ScrubPass {
        let replicas = self.groups.lock().keys().filter(|id| **id >= first).count() as u64;
        ScrubPass {
            is_requested,
            position: ScrubPosition::Records(first, Vec::new()),
            status: ScrubStatus {
                is_running: true,
                replicas,
                ..ScrubStatus::default()
            },
            damaged_shards: 0,
            rate: None,
        }
    }

    async fn finish(&self) -> Result<(), NodeError> {
        let now = self.context.runtime().now().wall;
        self.bookmark(now, GroupId::MASTER).await?;
        if self.context.read_record(PASS_RECORD)?.is_some() {
            let none = None::<ScrubPass>.to_stored();
            self.context.write_record(PASS_RECORD, &none).await?;
            // After a crash, the next request must not join what is left of this pass.
            self.context.checkpoint().await?;
        }
        Ok(())
    }

    async fn bookmark(&self, ended: Timestamp, next: GroupId) -> Result<(), NodeError> {
        let bytes = Bookmark { ended, next }.to_stored();
        self.context.write_record(BOOKMARK_RECORD, &bytes).await
    }

    /// Fetches the rate, and saves the pass. It goes on if either fails.
    async fn save(&self, pass: &mut Pass) {
        if self.has_pass_records() {
            let request = MasterRequest::Operator(Request::Settings);
            if let Some(MasterReply::Operator(Answer::Settings(lines))) =
                self.master.ask_master(request).await
            {
                pass.record.rate = settings::scrub_rate(&lines);
            }
            pass.record.status = self.status.lock().clone();
            pass.record.damaged_shards = self.shard_store.scrub_damage();
            let bytes = Some(pass.record.clone()).to_stored();
            if let Err(error) = self.context.write_record(PASS_RECORD, &bytes).await {
                tracing::warn!(%error, "cannot save the scrub's position");
            }
        }
        pass.saved = self.context.runtime().now().mono;
    }

    /// Verifies the remaining replicas. Returns false if the pass was interrupted.
    async fn scrub_replicas(&self, pass: &mut Pass) -> Result<bool, NodeError> {
        // Group IDs increase, so the pass also covers the children of concurrent splits.
        while let ScrubPosition::Records(first, _) | ScrubPosition::Chunks(first, _) =
            pass.record.position
            && let Some(replica) = self.groups.first_replica_from(first)
        {
            if !self.scrub_replica(&replica, pass).await? {
                return Ok(false);
            }
            let next = GroupId(replica.group().0 + 1);
            pass.record.position = ScrubPosition::Records(next, Vec::new());
            if !pass.record.is_requested {
                self.bookmark(pass.previous, next).await?;
            }
            self.status.lock().replicas_done += 1;
        }
        Ok(true)
    }

    /// Verifies the rest of a replica. Returns false if the pass was interrupted.
    async fn scrub_replica(
        &self,
        replica: &Replica<R>,
        pass: &mut Pass,
    ) -> Result<bool, NodeError> {
        let mut next = Some(Checked::at(&pass.record.position, replica.group()));
        while let Some(so_far) = next {
            let bytes;
            (next, bytes) = match self.check_or_repair(replica, so_far).await {
                Ok(step) => step,
                Err(error) => return self.found_damaged(replica, &error).await.map(|()| true),
            };
            if let Some(checked) = &next {
                pass.record.position = checked.clone().position(replica.group());
            }
            if !self.pace(pass, bytes).await {
                return Ok(false);
            }
        }
        Ok(true)
    }

    /// Verifies the remaining shards. Returns false if the pass was interrupted.
    async fn scrub_shards(&self, pass: &mut Pass) -> Result<bool, NodeError> {
        loop {
            let from = match &pass.record.position {
                ScrubPosition::Shards(from) => from.clone(),
                ScrubPosition::Records(..) | ScrubPosition::Chunks(..) => Vec::new(),
            };
            let Some((next, bytes)) = self.shard_store.scrub_step(&from).await? else {
                return Ok(true);
            };
            pass.record.position = ScrubPosition::Shards(next);
            if !self.pace(pass, bytes).await {
                return Ok(false);
            }
        }
    }

    /// Waits until a step of so many bytes has had its time. Returns false if the pass was interrupted.
    async fn pace(&self, pass: &mut Pass, bytes: u64) -> bool {
        self.status.lock().bytes += bytes;
        let runtime = self.context.runtime();
        while !self.context.is_stopped() && *self.demand.lock() != Demand::Waiting {
            if runtime.now().mono.since(pass.saved) >= SAVE_INTERVAL {
                self.save(pass).await;
            }
            let default = (!pass.record.is_requested).then_some(SCRUB_RATE_SCHEDULED);
            let micros = pass
                .record
                .rate
                .or(default)
                .and_then(|rate| (bytes * 1_000_000).checked_div(rate));
            let (time, now) = (
                Duration::from_micros(micros.unwrap_or(0)),
                runtime.now().mono,
            );
            let pause = time.saturating_sub(now.since(pass.step_began));
            if pause.is_zero() {
                pass.step_began = now;
                return true;
            }
            runtime.sleep(pause.min(PAUSE_MAX)).await;
        }
        false
    }

    /// Verifies a step. Damage that peers can repair is reported, and is no error.
    async fn check_or_repair(
        &self,
        replica: &Replica<R>,
        step: Checked,
    ) -> Result<(Option<Checked>, u64), StoreError> {
        let checked = replica.state().check_more(step.clone()).await;
        let repairer = Repairer::new(replica.state(), self.context.links());
        if checked.is_ok() || !repairer.repair_step(&step).await {
            return checked;
        }
        let what = "file data failed its checksum, and was repaired from a peer";
        self.status
            .lock()
            .damaged
            .insert(replica.group(), what.to_owned());
        replica.state().check_more(step).await
    }

    async fn found_damaged(&self, it: &Replica<R>, error: &StoreError) -> Result<(), NodeError> {
        let (group, replica, what) = (it.group(), it.id(), error.to_string());
        tracing::warn!(%group, %replica, what, "scrub found a damaged replica; it will be replaced from its peers");
        let why = format!("the scrub found: {what}");
        self.status.lock().damaged.insert(group, what);
        self.marks.mark_suspect((group, replica), why).await
    }
}
