//! Reports the votes that replicas grant, so that simulations can check P1 and P2.
//!
//! Production has no observer.

use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, OnceLock};

use polyfs_schema::ids::{GroupId, ReplicaId};

use super::types::Vote;

/// A vote that was granted to another replica, just before the response is sent.
#[derive(Clone, Debug)]
pub struct Granted {
    /// The group.
    pub group: GroupId,
    /// The voter.
    pub replica: ReplicaId,
    /// The candidate and its term.
    pub vote: Vote,
    /// The leader itself asked for the election.
    pub is_transfer: bool,
    /// The number of this node's grants that had been reported when the request arrived. Two that wait for the same
    /// sync may be reported in either order.
    pub asked: u64,
}

type Observe = Box<dyn Fn(&Granted) + Send + Sync>;

/// An optional observer of votes. Clones share it.
#[derive(Clone, Default)]
pub struct VoteObserver(Arc<Inner>);

#[derive(Default)]
struct Inner {
    tell: OnceLock<Observe>,
    reported: AtomicU64,
}

impl VoteObserver {
    /// Calls `tell` for every later grant. Only the first observer is kept.
    pub fn watch(&self, tell: impl Fn(&Granted) + Send + Sync + 'static) {
        let _ = self.0.tell.set(Box::new(tell));
    }

    pub(super) fn report(&self, granted: &Granted) {
        if let Some(tell) = self.0.tell.get() {
            self.0.reported.fetch_add(1, Ordering::Relaxed);
            tell(granted);
        }
    }

    /// The number of grants reported so far.
    pub(super) fn reported(&self) -> u64 {
        self.0.reported.load(Ordering::Relaxed)
    }
}
