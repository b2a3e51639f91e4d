//! Makes a node's periodic checkpoints.
//!
//! Each round makes one if it is due. It then compacts the logs, returns spare space and defragments chunks.

use std::sync::Arc;
use std::time::Duration;

use openraft_rt::AsyncRuntime as _;
use polyfs_net::runtime::Runtime;
use polyfs_raft::health::NodeFailure;
use polyfs_raft::state::{CheckpointError, DefragPacer, Spare, TrimPacer};
use polyfs_store::wal::LogError;

use crate::context::Context;
use crate::error::NodeError;
use crate::replicas::horizons::HorizonTracker;
use crate::replicas::log_compaction::LogCompactor;

/// The interval between rounds.
const ROUND_EVERY: Duration = Duration::from_secs(1);
/// The shortest pause between rounds, which applies when the log needs space.
const ROUND_PAUSE: Duration = Duration::from_millis(20);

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

    pub(crate) async fn run(
        self,
        mut compactor: LogCompactor<R>,
        horizons: Arc<HorizonTracker<R>>,
    ) {
        let mut spare = Spare::default();
        let mut defrag = DefragPacer::default();
        let mut trim = TrimPacer::default();
        while !self.context.is_stopped() {
            let Some(is_early) = self.context.until_stopped(self.next_round()).await else {
                return;
            };
            let replicas = self.context.replica_context();
            horizons.update().await;
            if is_early || replicas.state.is_checkpoint_due(&replicas.log) {
                match self.context.checkpoint().await {
                    Ok(()) => {}
                    // The stopped log has failed the checkpoint, which is no fault.
                    Err(NodeError::Checkpoint(CheckpointError::Log(_)))
                        if self.context.is_stopped() =>
                    {
                        return;
                    }
                    Err(error) => {
                        self.checkpoint_failed(&error);
                        continue;
                    }
                }
            }
            compactor.compact().await;
            if let Err(error) = replicas.state.discard_void_differences().await {
                self.context.health().node_failed(&error);
            }
            if let Err(error) = replicas.state.give_back_spare(&mut spare).await {
                self.context.health().node_failed(&error);
            }
            if let Err(error) = trim.run(&replicas.state).await {
                self.context.health().node_failed(&error);
            }
            if let Err(error) = defrag.run(&replicas.state).await {
                tracing::info!(%error, "cannot rewrite a fragmented chunk");
            }
        }
    }

    /// Waits for the next round. Returns true if it is early, because the log or memory is short of space (P10).
    async fn next_round(&self) -> bool {
        self.context.runtime().sleep(ROUND_PAUSE).await;
        let replicas = self.context.replica_context();
        let early = R::Async::select2(replicas.log.needs_room(), replicas.state.crowded());
        let rest = ROUND_EVERY.saturating_sub(ROUND_PAUSE);
        R::Async::timeout(rest, early).await.is_ok()
    }

    /// Any failure but a full disk would stop the node eventually, so it stops now.
    fn checkpoint_failed(&self, error: &NodeError) {
        if matches!(
            error,
            NodeError::Checkpoint(CheckpointError::Log(LogError::Full))
        ) {
            return tracing::info!("the checkpoint waits for space in the log");
        }
        tracing::warn!(%error, "checkpoint failed");
        if let NodeError::State(error) | NodeError::Checkpoint(CheckpointError::Store(error)) =
            error
        {
            self.context.health().node_failed(error);
        }
        if let Some(why) = self.context.state().poisoned() {
            self.context.health().end(NodeFailure::Poisoned(why));
        }
    }
}
