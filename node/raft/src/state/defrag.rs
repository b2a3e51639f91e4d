//! Paces the rewriting of fragmented chunks. It runs between checkpoints, so it needs no timer.

use std::time::Duration;

use polyfs_net::runtime::{Lane, Runtime};
use polyfs_schema::time::Instant;
use polyfs_store::state::StoreError;

use super::SharedState;

/// The node is idle after this long with at most [`TRICKLE`] commits and reads between checkpoints.
const IDLE_AFTER: Duration = Duration::from_secs(10);
const TRICKLE: u64 = 4;
/// Limits of the work between two checkpoints.
const ROUND_CHUNKS: u32 = 8;
const ROUND_TIME: Duration = Duration::from_millis(200);
/// A chunk is stored twice until the next checkpoint. This much must be free, and a tenth of the capacity.
const FREE_BYTES_MIN: u64 = 32 << 20;

/// Tracks when the node was last busy.
#[derive(Debug, Default)]
pub struct DefragPacer {
    activity: u64,
    busy_at: Option<Instant>,
}

impl DefragPacer {
    fn is_idle(&mut self, now: Instant, activity: u64) -> bool {
        if activity - std::mem::replace(&mut self.activity, activity) > TRICKLE {
            self.busy_at = None;
        }
        now.since(*self.busy_at.get_or_insert(now)) >= IDLE_AFTER
    }

    /// Rewrites a few chunks if the node is idle. Call it after each checkpoint.
    pub async fn run<R: Runtime>(&mut self, state: &SharedState<R>) -> Result<(), StoreError> {
        let (runtime, db) = (&state.inner.runtime, state.db());
        let (began, defragmenter) = (runtime.now().mono, db.defragmenter());
        if !self.is_idle(began, defragmenter.activity()) || !defragmenter.has_work() {
            return Ok(());
        }
        let room = state.room();
        if room.free.min(state.reserve().free_beyond()?) < FREE_BYTES_MIN.max(room.total / 10) {
            return Ok(());
        }
        for _ in 0..ROUND_CHUNKS {
            let is_busy = defragmenter.activity() - self.activity > TRICKLE;
            if is_busy || !defragmenter.has_work() || runtime.now().mono.since(began) >= ROUND_TIME
            {
                break;
            }
            let (reader, writer) = (db.defragmenter(), db.defragmenter());
            if let Some(chunk) = runtime
                .blocking(Lane::Checkpoint, move || reader.prepare())
                .await?
            {
                // Apply waits for this write, so it must not queue behind a checkpoint.
                let _no_checkpoint = state.inner.checkpointing.lock().await;
                let _turn = state.inner.turn.lock().await;
                if runtime
                    .blocking(Lane::Checkpoint, move || writer.rewrite(&chunk))
                    .await?
                {
                    state.mark_changed();
                    polyfs_log::debug!("rewrote a fragmented chunk");
                }
            }
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_start_or_a_burst_postpones_the_work_and_a_trickle_does_not() {
        let mut pacer = DefragPacer::default();
        let idle = (100..130).filter(|&second| {
            let activity = (second - 100) * TRICKLE + u64::from(second >= 112);
            pacer.is_idle(Instant(0) + Duration::from_secs(second), activity)
        });
        assert!(idle.eq((110..112).chain(122..130)));
    }
}
