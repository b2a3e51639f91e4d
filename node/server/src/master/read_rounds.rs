//! Lets the routine requests of mounts share confirmations of the master's leadership.
//!
//! A read index costs a heartbeat to every follower, which is far more than the rest of a renewal. A request still waits
//! for a round that began after its arrival (P8).

use std::sync::Arc;
use std::time::Duration;

use futures::channel::oneshot;
use parking_lot::Mutex;
use polyfs_net::runtime::Runtime;
use polyfs_schema::time::Instant;

use crate::master::leader::MasterLeader;

/// The least time between the starts of two rounds, and so the most that sharing adds to a request.
const INTERVAL: Duration = Duration::from_millis(50);

/// The read index rounds of one node. Rounds overlap if the followers are distant.
pub(super) struct ReadRounds<R: Runtime> {
    leader: Arc<MasterLeader<R>>,
    next: Mutex<NextRound>,
}

#[derive(Default)]
struct NextRound {
    not_before: Instant,
    waiting: Vec<oneshot::Sender<()>>,
}

impl<R: Runtime> ReadRounds<R> {
    pub(super) fn new(leader: &Arc<MasterLeader<R>>) -> Arc<Self> {
        Arc::new(Self {
            leader: Arc::clone(leader),
            next: Mutex::default(),
        })
    }

    /// Waits for the next round; `None` if it does not confirm this node as the master.
    pub(super) async fn confirm(self: &Arc<Self>) -> Option<()> {
        self.confirm_every(INTERVAL).await
    }

    /// As [`Self::confirm`], with at least `interval` until the following round.
    pub(super) async fn confirm_every(self: &Arc<Self>, interval: Duration) -> Option<()> {
        let (sender, confirmed) = oneshot::channel();
        let start = {
            let mut next = self.next.lock();
            next.waiting.push(sender);
            (next.waiting.len() == 1).then_some(next.not_before)
        };
        if let Some(start) = start {
            let runtime = self.leader.context().runtime();
            runtime.spawn(Arc::clone(self).run_round(start, interval));
        }
        confirmed.await.ok()
    }

    async fn run_round(self: Arc<Self>, start: Instant, interval: Duration) {
        let runtime = self.leader.context().runtime();
        let pause = start.since(runtime.now().mono);
        if !pause.is_zero() {
            runtime.sleep(pause).await;
        }
        let following = NextRound {
            not_before: runtime.now().mono + interval,
            waiting: Vec::new(),
        };
        let round = std::mem::replace(&mut *self.next.lock(), following);
        if self.leader.read_index().await.is_some() {
            for waiting in round.waiting {
                // Its task has ended if the node is stopping.
                let _ = waiting.send(());
            }
        }
    }
}
