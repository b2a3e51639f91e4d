//! What a node does again and again for its disk's sake: checkpoints, and the watch whether it is stalled or full.
//!
//! Owns the pace of both.

use std::sync::Arc;
use std::time::Duration;

use openraft_rt::AsyncRuntime as _;
use polyfs_net::runtime::Runtime;
use polyfs_raft::health::NodeEnd;
use polyfs_raft::state::{CheckpointError, DefragPacer, Spare};

use crate::context::Context;
use crate::error::NodeError;
use crate::replicas::log_compaction::LogCompactor;

/// A checkpoint is due this often (P10).
const CHECKPOINT_EVERY: Duration = Duration::from_secs(1);
/// ... one of a few rows in a large database only every so many times: more rows share more pages.
const SPARSE_EVERY: u32 = 8;
/// ... or when the log needs room, but at most this often.
const CHECKPOINT_PAUSE: Duration = Duration::from_millis(20);

/// Makes a node's periodic checkpoints.
pub(crate) struct Checkpointer<R: Runtime> {
    context: Arc<Context<R>>,
}

impl<R: Runtime> Checkpointer<R> {
    pub(crate) fn new(context: &Arc<Context<R>>) -> Self {
        Self {
            context: Arc::clone(context),
        }
    }

    pub(crate) async fn run(self, mut compactor: LogCompactor<R>) {
        let mut spare = Spare::default();
        let mut defrag = DefragPacer::default();
        while !self.context.is_stopped() {
            // P10: every second, or when log or memory need room; then not faster than it can help.
            if self
                .context
                .until_stopped(self.wait_until_due())
                .await
                .is_none()
            {
                return;
            }
            let ground = self.context.replica_context();
            match self.context.checkpoint().await {
                Ok(()) => {
                    compactor.compact().await;
                    if let Err(error) = ground.state.give_back_spare(&mut spare).await {
                        self.context.health().node_failed(&error);
                    }
                    if let Err(error) = defrag.run(&ground.state).await {
                        tracing::info!(%error, "cannot rewrite a fragmented chunk");
                    }
                }
                // The stopped log has failed the checkpoint, which is no fault.
                Err(NodeError::Checkpoint(CheckpointError::Log(_)))
                    if self.context.is_stopped() => {}
                Err(error) => self.checkpoint_failed(&error),
            }
        }
    }

    async fn wait_until_due(&self) {
        self.context.runtime().sleep(CHECKPOINT_PAUSE).await;
        let rest = CHECKPOINT_EVERY.saturating_sub(CHECKPOINT_PAUSE);
        let ground = self.context.replica_context();
        for _ in 0..SPARSE_EVERY {
            let early = R::Async::select2(ground.log.needs_room(), ground.state.crowded());
            if R::Async::timeout(rest, early).await.is_ok() || !ground.state.is_sparse() {
                break;
            }
        }
    }

    /// Any failure of a checkpoint but a full disk ends the node, sooner or later by itself: then now.
    fn checkpoint_failed(&self, error: &NodeError) {
        tracing::warn!(%error, "checkpoint failed");
        if let NodeError::State(error) | NodeError::Checkpoint(CheckpointError::Store(error)) =
            error
        {
            self.context.health().node_failed(error);
        }
        if let Some(why) = self.context.state().poisoned() {
            self.context.health().end(NodeEnd::Poisoned(why));
        }
    }
}
