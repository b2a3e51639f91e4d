//! Decides when the database returns its free pages to the filesystem.

use std::time::Duration;

use polyfs_net::runtime::{Lane, Runtime};
use polyfs_schema::time::Instant;
use polyfs_store::state::{StoreError, Trim};

use super::SharedState;

const INTERVAL: Duration = Duration::from_secs(5);
/// The interval on a full disk, and while more pages can be punched.
const SHORT_INTERVAL: Duration = Duration::from_millis(500);

/// The schedule of a node's trims.
#[derive(Debug, Default)]
pub struct TrimPacer {
    last: Instant,
    unfinished: Option<Trim>,
}

impl TrimPacer {
    /// To be called every second, between checkpoints.
    ///
    /// # Errors
    /// Failures of the store.
    pub async fn run<R: Runtime>(&mut self, state: &SharedState<R>) -> Result<(), StoreError> {
        let (runtime, db) = (&state.inner.runtime, state.db().clone());
        let is_urgent = state.reserve_only() || self.unfinished == Some(Trim::More);
        let interval = if is_urgent { SHORT_INTERVAL } else { INTERVAL };
        if runtime.now().mono.since(self.last) < interval
            || (self.unfinished.is_none() && !db.may_need_trim())
        {
            return Ok(());
        }
        let left = runtime
            .blocking(Lane::Checkpoint, move || db.trim())
            .await?;
        if left == Trim::NeedsCheckpoint {
            state.mark_changed();
        }
        self.last = runtime.now().mono;
        self.unfinished = (left != Trim::Done).then_some(left);
        Ok(())
    }
}
