//! Shares a node's [failure detector](polyfs_replication::detector) among the code that does its work.

use std::sync::Arc;

use parking_lot::Mutex;
use polyfs_net::runtime::Runtime;
use polyfs_replication::allowance::Allowance;
use polyfs_replication::detector::{Detector, DiskWork};
use polyfs_schema::ids::NodeId;
use polyfs_schema::time::Instant;

/// The failure detector of a node, and its clock. Cheap to clone.
#[derive(Clone)]
pub struct SharedDetector(Arc<Inner>);

struct Inner {
    detector: Mutex<Detector>,
    clock: Box<dyn Fn() -> Instant + Send + Sync>,
}

impl SharedDetector {
    pub(crate) fn new<R: Runtime>(runtime: R) -> Self {
        Self(Arc::new(Inner {
            detector: Mutex::new(Detector::new(runtime.now().mono)),
            clock: Box::new(move || runtime.now().mono),
        }))
    }

    /// Calls a method of the detector with the current time.
    pub fn with<T>(&self, call: impl FnOnce(&mut Detector, Instant) -> T) -> T {
        let now = (self.0.clock)();
        call(&mut self.0.detector.lock(), now)
    }

    /// The delays that the node's deadlines must allow for.
    #[must_use]
    pub fn allowance(&self) -> Allowance {
        self.with(Detector::allowance)
    }

    /// The same for requests to `peer`, whose disk may be slower.
    pub(crate) fn allowance_for(&self, peer: Option<NodeId>) -> Allowance {
        self.with(|detector, now| {
            let report = peer.and_then(|peer| detector.peer(now, peer));
            detector
                .allowance(now)
                .with_peer_sync(report.unwrap_or_default().disk_now)
        })
    }

    /// Times a disk operation, until the result is dropped.
    #[must_use]
    pub fn time(&self, work: DiskWork) -> DiskTimer {
        self.with(|detector, now| detector.begin(now, work));
        DiskTimer(Arc::clone(&self.0), work)
    }
}

/// A disk operation in progress.
pub struct DiskTimer(Arc<Inner>, DiskWork);

impl DiskTimer {
    /// Awaits the operation, and stops the timer.
    pub(crate) async fn until<T>(self, operation: impl Future<Output = T>) -> T {
        operation.await
    }
}

impl Drop for DiskTimer {
    fn drop(&mut self) {
        let now = (self.0.clock)();
        self.0.detector.lock().end(now, self.1);
    }
}
