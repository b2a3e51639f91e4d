//! What a node does again and again for its disk's sake: checkpoints, and the watch whether it is stalled or full.
//!
//! Owns the pace of both.

use std::collections::BTreeSet;
use std::sync::atomic::Ordering;
use std::time::Duration;

use openraft_rt::AsyncRuntime as _;
use polyfs_net::log_event::LogEvent;
use polyfs_net::runtime::Runtime;
use polyfs_net::wire::Message;
use polyfs_raft::health::NodeEnd;
use polyfs_raft::state::{DefragPacer, Spare};
use polyfs_schema::ids::{GroupId, ReplicaId};
use polyfs_schema::limits::RAFT_HEARTBEAT;
use polyfs_schema::planted;

use super::{Node, shorten};

/// A checkpoint is due this often (P10).
const CHECKPOINT_EVERY: Duration = Duration::from_secs(1);
/// ... one of a few rows in a large database only every so many times: more rows share more pages.
const SPARSE_EVERY: u32 = 8;
/// ... or when the log needs room, but at most this often.
const CHECKPOINT_PAUSE: Duration = Duration::from_millis(20);

impl<R: Runtime> Node<R> {
    pub(super) async fn checkpoint_often(self) {
        let mut trail = shorten::Trail::default();
        let mut spare = Spare::default();
        let mut defrag = DefragPacer::default();
        while !self.inner.stopped.load(Ordering::Acquire) {
            // P10: every second, or when log or memory need room; then not faster than it can help.
            self.runtime().sleep(CHECKPOINT_PAUSE).await;
            let rest = CHECKPOINT_EVERY.saturating_sub(CHECKPOINT_PAUSE);
            let ground = &self.inner.ground;
            for _ in 0..SPARSE_EVERY {
                let early = R::Async::select2(ground.log.needs_room(), ground.state.crowded());
                if R::Async::timeout(rest, early).await.is_ok() || !ground.state.is_sparse() {
                    break;
                }
            }
            match self.checkpoint().await {
                Ok(()) => {
                    self.shorten_logs(&mut trail).await;
                    if let Err(error) = ground.state.give_back_spare(&mut spare).await {
                        self.health().node_failed(&error);
                    }
                    if let Err(error) = defrag.run(&ground.state).await {
                        tracing::info!(%error, "cannot rewrite a fragmented chunk");
                    }
                }
                Err(error) => self.checkpoint_failed(&error),
            }
        }
    }

    /// P2: openraft's heartbeats need no disk, so a stalled one must be noticed here.
    pub(super) async fn watch_the_disk(self) {
        let mut silent = BTreeSet::new();
        while !self.inner.stopped.load(Ordering::Acquire) {
            self.runtime().rest(RAFT_HEARTBEAT).await;
            if let Err(error) = self.inner.ground.state.look_at_space().await {
                tracing::info!(%error, "cannot read the disk's free space");
            }
            if let Some(why) = self.inner.ground.state.poisoned() {
                self.health().end(NodeEnd::Poisoned(why));
            }
            self.heartbeats_follow(&mut silent);
        }
    }

    /// P10: the leaders of this node's groups take no more payloads then.
    pub(super) async fn say_when_full(self) {
        while !self.is_stopped() {
            self.runtime().rest(RAFT_HEARTBEAT).await;
            if self.inner.ground.state.reserve_only() {
                self.links().tell_all(&Message::Full);
            }
        }
    }

    /// Heartbeats of groups that the disk keeps from going on stop, and begin again afterwards.
    fn heartbeats_follow(&self, silent: &mut BTreeSet<(GroupId, ReplicaId)>) {
        let failed = self.failure().is_some();
        if silent.is_empty() && !failed && !self.inner.ground.log.anything_stands_still() {
            return;
        }
        for group in self.groups() {
            let replica = group.replica();
            let who = (replica.group(), replica.id());
            let well = !failed && !self.inner.ground.log.stands_still(who.0);
            let beat = well || planted!("heartbeats_without_disk");
            let changed = if beat {
                silent.remove(&who)
            } else {
                silent.insert(who)
            };
            if changed {
                if beat {
                    tracing::warn!(group = %who.0, "disk recovered; resuming heartbeats");
                } else {
                    tracing::warn!(name: LogEvent::DiskStalled.name(), group = %who.0, "disk stalled; suspending heartbeats");
                }
                replica.beat(beat);
            }
        }
    }
}
