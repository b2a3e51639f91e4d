//! The resources that all components of a node share: runtime, links, log, state and data directory.
//!
//! The context holds no component, so holding it creates no reference cycle.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;

use futures::channel::oneshot;
use futures::future::{BoxFuture, Either, Shared};
use parking_lot::Mutex;

use polyfs_net::links::Links;
use polyfs_net::runtime::Runtime;
use polyfs_net::wire::NodeIdentity;
use polyfs_raft::detector::SharedDetector;
use polyfs_raft::health::Health;
use polyfs_raft::log_driver::SharedLog;
use polyfs_raft::rate_limit::RateLimiter;
use polyfs_raft::replica::ReplicaContext;
use polyfs_raft::state::{SetAside, SharedState};
use polyfs_raft::store::DiskSpace;
use polyfs_replication::detector::Detector;

use crate::error::NodeError;

/// The shared resources of one node.
pub(crate) struct Context<R: Runtime> {
    replicas: ReplicaContext<R>,
    dir: Arc<R::Dir>,
    address: String,
    is_stopped: AtomicBool,
    /// The size of a witness's database; 0 on other nodes.
    metadata_bytes: AtomicU64,
    /// Dropped to complete `cancelled`.
    cancel: Mutex<Option<oneshot::Sender<()>>>,
    cancelled: Shared<oneshot::Receiver<()>>,
}

impl<R: Runtime> Context<R> {
    pub(crate) fn new(replicas: ReplicaContext<R>, dir: Arc<R::Dir>, address: String) -> Arc<Self> {
        let (cancel, cancelled) = oneshot::channel();
        Arc::new(Self {
            replicas,
            dir,
            address,
            is_stopped: AtomicBool::new(false),
            metadata_bytes: AtomicU64::new(0),
            cancel: Mutex::new(Some(cancel)),
            cancelled: futures::FutureExt::shared(cancelled),
        })
    }

    pub(crate) fn replica_context(&self) -> &ReplicaContext<R> {
        &self.replicas
    }

    pub(crate) fn runtime(&self) -> &R {
        &self.replicas.runtime
    }

    pub(crate) fn links(&self) -> &Links<R> {
        &self.replicas.links
    }

    pub(crate) fn state(&self) -> &SharedState<R> {
        &self.replicas.state
    }

    pub(crate) fn log(&self) -> &SharedLog<R> {
        &self.replicas.log
    }

    pub(crate) fn health(&self) -> &Health {
        self.log().health()
    }

    pub(crate) fn detector(&self) -> &SharedDetector {
        self.log().detector()
    }

    /// The timeout of a request that is committed. `base` suits a LAN with healthy machines.
    pub(crate) fn commit_deadline(&self, base: Duration) -> Duration {
        self.links().deadline(base) + self.detector().allowance().commit()
    }

    /// The rate limit for snapshots and shards.
    pub(crate) fn pace(&self) -> &RateLimiter {
        &self.replicas.pace
    }

    pub(crate) fn identity(&self) -> NodeIdentity {
        self.links().me()
    }

    /// The address at which peers reach the node.
    pub(crate) fn address(&self) -> String {
        self.address.clone()
    }

    pub(crate) fn dir(&self) -> Arc<R::Dir> {
        Arc::clone(&self.dir)
    }

    /// Reads one of the node's own records.
    pub(crate) fn read_record(&self, name: &str) -> Result<Option<Vec<u8>>, NodeError> {
        Ok(self.state().get_node(name)?)
    }

    /// Writes one of the node's own records. It is durable after the next checkpoint.
    pub(crate) async fn write_record(&self, name: &str, bytes: &[u8]) -> Result<(), NodeError> {
        Ok(self.state().set_node(name, bytes).await?)
    }

    /// Makes everything applied so far durable.
    pub(crate) async fn checkpoint(&self) -> Result<(), NodeError> {
        self.state().checkpoint(self.log()).await?;
        Ok(())
    }

    /// The diverged replicas that the node keeps.
    pub(crate) fn set_aside(&self) -> Result<Vec<SetAside>, NodeError> {
        Ok(SetAside::all(self.state())?)
    }

    /// The space for file data.
    pub(crate) fn room(&self) -> DiskSpace {
        self.state().room()
    }

    /// The space that the node reports. On a witness, the metadata counts as used.
    pub(crate) fn reported_room(&self) -> DiskSpace {
        let mut room = self.room();
        room.total += self.metadata_bytes.load(Ordering::Acquire);
        room
    }

    pub(crate) fn set_metadata_bytes(&self, bytes: u64) {
        self.metadata_bytes.store(bytes, Ordering::Release);
    }

    /// Why the node has failed, if it has.
    pub(crate) fn failure(&self) -> Option<String> {
        self.health().ended().map(|end| end.to_string())
    }

    pub(crate) fn log_write_time(&self) -> Duration {
        self.log().write_time()
    }

    /// Whether the node refuses writes that need space, or has long been waiting for space.
    pub(crate) fn is_full(&self) -> bool {
        self.state().stays_full() || self.log().waits_for_room()
    }

    /// Whether a disk operation is overdue, or waits for space.
    pub(crate) fn is_log_stalled(&self) -> bool {
        self.log().anything_stands_still() || self.detector().with(Detector::is_disk_overdue)
    }

    /// Whether to skip work that the master repeats. An overloaded node does an eighth of it, so that none starves.
    pub(crate) fn must_defer(&self) -> bool {
        self.replicas.lull.wakeups().is_throttled() && !self.runtime().random().is_multiple_of(8)
    }

    /// Whether the shutdown has begun.
    pub(crate) fn is_stopped(&self) -> bool {
        self.is_stopped.load(Ordering::Acquire)
    }

    /// Begins the shutdown.
    pub(crate) fn set_stopped(&self) {
        self.is_stopped.store(true, Ordering::Release);
    }

    /// Ends the shutdown: cancels the tasks of [`Self::spawn`] and the waits of [`Self::until_stopped`].
    pub(crate) fn cancel_tasks(&self) {
        *self.cancel.lock() = None;
    }

    /// Starts a background task that the shutdown cancels at any await.
    ///
    /// A task that owes a response, makes a checkpoint or opens a replica must finish, and uses the runtime directly.
    pub(crate) fn spawn(&self, task: impl Future<Output = ()> + Send + 'static) {
        self.spawn_boxed(Box::pin(task));
    }

    /// The runtime's task type is instantiated once for all background tasks.
    fn spawn_boxed(&self, task: BoxFuture<'static, ()>) {
        let cancelled = self.cancelled.clone();
        self.runtime()
            .spawn(async move { drop(futures::future::select(task, cancelled).await) });
    }

    /// Waits for `work`; `None` if the node has shut down first.
    pub(crate) async fn until_stopped<T>(&self, work: impl Future<Output = T>) -> Option<T> {
        match futures::future::select(std::pin::pin!(work), self.cancelled.clone()).await {
            Either::Left((done, _)) => Some(done),
            Either::Right(_) => None,
        }
    }
}
