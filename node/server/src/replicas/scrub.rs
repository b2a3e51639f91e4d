//! The scrub: reads all data on this node and verifies its checksums.
//!
//! A damaged replica becomes suspect, and is replaced as soon as its peers can do without it (P10). It is not retired,
//! because no read has needed the damaged bytes and its vote may be needed. [`crate::compare`] compares replicas with
//! each other.

use std::sync::Arc;
use std::time::Duration;

use openraft_rt::AsyncRuntime as _;
use parking_lot::Mutex;
use polyfs_net::notify::Notify;
use polyfs_net::runtime::Runtime;
use polyfs_raft::replica::Replica;
use polyfs_raft::state::Checked;
use polyfs_schema::ids::GroupId;
use polyfs_schema::scrub::{Bookmark, ScrubStatus};
use polyfs_schema::stored::Stored;
use polyfs_store::state::StoreError;

use crate::context::Context;
use crate::error::NodeError;
use crate::groups::Groups;
use crate::replicas::marks::ReplicaMarks;
use crate::shard::ShardStore;
use crate::shard_health::SealExchange;

/// The time from the end of one pass to the start of the next.
const PASS_INTERVAL: Duration = Duration::from_secs(7 * 24 * 3600);
/// How often the scrub checks whether a pass is due.
const CHECK_INTERVAL: Duration = Duration::from_secs(60);
/// The rate of a scheduled pass: 2.7 TB a day.
const BYTES_PER_SECOND: u64 = 32_000_000;
/// The name of the node record that holds the [`Bookmark`].
const BOOKMARK_RECORD: &str = "scrub";

/// The scrub of one node.
pub(crate) struct Scrubber<R: Runtime> {
    context: Arc<Context<R>>,
    groups: Arc<Groups<R>>,
    marks: Arc<ReplicaMarks<R>>,
    shard_store: Arc<ShardStore<R>>,
    seal_exchange: Arc<SealExchange>,
    status: Mutex<ScrubStatus>,
    /// An operator has requested a complete pass at full speed.
    is_wanted: Mutex<bool>,
    wakeup: Notify,
}

impl<R: Runtime> Scrubber<R> {
    pub(crate) fn new(
        context: &Arc<Context<R>>,
        groups: &Arc<Groups<R>>,
        marks: &Arc<ReplicaMarks<R>>,
        shard_store: &Arc<ShardStore<R>>,
        seal_exchange: &Arc<SealExchange>,
    ) -> Arc<Self> {
        Arc::new(Self {
            context: Arc::clone(context),
            groups: Arc::clone(groups),
            marks: Arc::clone(marks),
            shard_store: Arc::clone(shard_store),
            seal_exchange: Arc::clone(seal_exchange),
            status: Mutex::default(),
            is_wanted: Mutex::default(),
            wakeup: Notify::default(),
        })
    }

    /// The progress of the scrub. With `begin`, a complete pass starts now, at full speed.
    pub(crate) fn request(&self, begin: bool) -> ScrubStatus {
        let mut is_wanted = self.is_wanted.lock();
        if begin {
            *is_wanted = true;
            self.seal_exchange.request_scrub();
            self.wakeup.notify();
        }
        match *is_wanted {
            true => ScrubStatus {
                is_running: true,
                ..ScrubStatus::default()
            },
            false => self.status.lock().clone(),
        }
    }

    /// Runs scheduled and requested passes until the node stops.
    pub(crate) async fn run(self: Arc<Self>) {
        while !self.context.is_stopped() {
            let _ = R::Async::timeout(CHECK_INTERVAL, self.wakeup.notified()).await;
            if let Err(error) = self.scrub_if_due().await {
                tracing::warn!(%error, "scrub aborted");
            }
            self.status.lock().is_running = false;
        }
    }

    async fn scrub_if_due(&self) -> Result<(), NodeError> {
        let now = self.context.runtime().now().wall;
        let is_wanted = std::mem::take(&mut *self.is_wanted.lock());
        let fresh = |ended| Bookmark {
            ended,
            next: GroupId::MASTER,
        };
        let mut mark: Bookmark = match self
            .context
            .read_record(BOOKMARK_RECORD)?
            .filter(|_| !is_wanted)
        {
            Some(bytes) => Stored::from_stored(&bytes).map_err(StoreError::from)?,
            None => fresh(now),
        };
        mark.ended = mark.ended.capped_at(now);
        if !is_wanted && now < mark.ended + PASS_INTERVAL {
            return match mark.ended == now {
                true => self.bookmark(mark).await,
                false => Ok(()),
            };
        }
        let groups: Vec<GroupId> = self.groups.lock().keys().copied().collect();
        *self.status.lock() = ScrubStatus {
            is_running: true,
            replicas: groups.iter().filter(|id| **id >= mark.next).count() as u64,
            ..ScrubStatus::default()
        };
        // Group IDs increase, so the pass also covers the children of concurrent splits.
        while let Some(replica) = self.groups.first_replica_from(mark.next) {
            if !self.scrub_replica(&replica, is_wanted).await? {
                return Ok(());
            }
            mark.next = GroupId(replica.group().0 + 1);
            if !is_wanted {
                self.bookmark(mark).await?;
            }
            self.status.lock().replicas_done += 1;
        }
        if !self.scrub_shards(is_wanted).await? {
            return Ok(());
        }
        self.status.lock().is_complete = true;
        self.bookmark(fresh(self.context.runtime().now().wall))
            .await
    }

    async fn bookmark(&self, mark: Bookmark) -> Result<(), NodeError> {
        self.context
            .write_record(BOOKMARK_RECORD, &mark.to_stored())
            .await
    }

    /// Verifies a replica. Returns false if the pass was interrupted.
    async fn scrub_replica(
        &self,
        replica: &Replica<R>,
        at_full_speed: bool,
    ) -> Result<bool, NodeError> {
        let mut next = Some(Checked::default());
        while let Some(so_far) = next {
            if self.context.is_stopped() || *self.is_wanted.lock() {
                return Ok(false);
            }
            let bytes;
            (next, bytes) = match replica.state().check_more(so_far).await {
                Ok(step) => step,
                Err(error) => return self.found_damaged(replica, &error).await.map(|()| true),
            };
            self.pace_scrub(bytes, at_full_speed).await;
        }
        Ok(true)
    }

    /// Verifies all shards. Returns false if the pass was interrupted.
    async fn scrub_shards(&self, at_full_speed: bool) -> Result<bool, NodeError> {
        let mut from = Vec::new();
        loop {
            let Some((next, bytes)) = self.shard_store.scrub_step(&from).await? else {
                return Ok(true);
            };
            if self.context.is_stopped() || *self.is_wanted.lock() {
                return Ok(false);
            }
            self.pace_scrub(bytes, at_full_speed).await;
            from = next;
        }
    }

    async fn pace_scrub(&self, bytes: u64, at_full_speed: bool) {
        self.status.lock().bytes += bytes;
        if !at_full_speed {
            let pause = Duration::from_micros(bytes * 1_000_000 / BYTES_PER_SECOND);
            self.context.runtime().sleep(pause).await;
        }
    }

    async fn found_damaged(&self, it: &Replica<R>, error: &StoreError) -> Result<(), NodeError> {
        let (group, replica, what) = (it.group(), it.id(), error.to_string());
        tracing::warn!(%group, %replica, what, "scrub found a damaged replica; it will be replaced from its peers");
        let why = format!("the scrub found: {what}");
        self.status.lock().damaged.insert(group, what);
        self.marks.mark_suspect((group, replica), why).await
    }
}
