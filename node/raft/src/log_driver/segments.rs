//! Keeps the log supplied with segments, by freeing the oldest or creating another.
//!
//! This module decides when. The index and the writer decide how much is copied, and how many segments there may be.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use polyfs_net::runtime::{Lane, Runtime};
use polyfs_store::disk::Dir as _;
use polyfs_store::wal::{Found, NewSegment, Pressure};

use super::{DISK_FULL_PAUSE, Inner};

/// The retry interval after a failed read. Batches wait for each attempt.
const CARRY_PAUSE: Duration = Duration::from_secs(1);
/// A log works with this many segments, so only these may come out of the disk's headroom.
const SEGMENTS_NEEDED: usize = 4;

impl<R: Runtime> Inner<R> {
    /// Copies the oldest segment's live records to the end of the log, so that the segment can be reused (P10).
    pub(super) async fn carry_forward(self: &Arc<Self>) {
        let pauses = self.runtime.now().mono < self.log_state.lock().carry_from;
        if pauses {
            return;
        }
        let Some(mut plan) = self.log_state.lock().index.plan_carry() else {
            return;
        };
        let found = std::mem::take(&mut plan.found);
        // Batches wait for this read, so it counts as a running write.
        let before = {
            let mut log_state = self.log_state.lock();
            let before = log_state.writing_since;
            log_state.writing_since = before.or(Some(self.runtime.now().mono));
            before
        };
        let group_of = found.first().and_then(|one| match one {
            Found::Stored(located) => Some(located.group),
            Found::Cached(_) => None,
        });
        let reader = self.reader.clone();
        let loaded = self
            .runtime
            .blocking(Lane::Read, move || reader.load(found))
            .await;
        let mut log_state = self.log_state.lock();
        log_state.writing_since = before;
        match loaded {
            Ok(entries) => log_state.index.carry(&plan, entries),
            // Purged meanwhile, or damaged. An entry that is still needed has a reader, which reports damage.
            Err(error) => {
                log_state.index.carry_failed(&plan);
                log_state.carry_from = self.runtime.now().mono + CARRY_PAUSE;
                tracing::warn!(%error, ?group_of, "cannot copy live log records forward");
            }
        }
    }

    /// Starts creating a spare segment if there are too few.
    pub(super) fn grow_if_short(self: &Arc<Self>) {
        // Only the batch task calls this. The next segment's number is unknown until the previous one is adopted.
        if self.growing.load(Ordering::Acquire) {
            return;
        }
        let wanted = self.writer.lock().wants_segment();
        if let Some(segment) = wanted {
            self.growing.store(true, Ordering::Release);
            let growing = Arc::clone(self).grow(segment);
            self.runtime.spawn(growing);
        }
    }

    /// Creates a spare segment, by writing and syncing tens of megabytes of zeros, while batches continue. It retries
    /// by itself on a full disk, because a full log has no batches to trigger it.
    async fn grow(self: Arc<Self>, segment: NewSegment) {
        while !self.stopped.load(Ordering::Acquire) {
            if self.must_spare_disk() {
                self.log_state.lock().index.stop_growing();
                self.wait_until_short().await;
                continue;
            }
            let lane = Arc::clone(&self);
            // Not on the checkpoint lane: the log may have no other segment left.
            let grown = self.runtime.blocking(Lane::Read, move || {
                let made = segment.make(&*lane.dir);
                made.map(|made| lane.writer.lock().adopt(made))
            });
            let Err(error) = grown.await else {
                self.log_state.lock().index.grow_on();
                break;
            };
            tracing::warn!(%error, "cannot grow the log");
            self.log_state.lock().index.stop_growing();
            self.wait_until_short().await;
        }
        self.growing.store(false, Ordering::Release);
    }

    /// Whether another segment would come out of the disk's headroom, or of the last space beside scattered blocks. The log
    /// never shrinks, and a follower that cannot apply its entries would grow it to its limit.
    fn must_spare_disk(&self) -> bool {
        let (segments, scatters_until) = {
            let log_state = self.log_state.lock();
            (log_state.index.segments(), log_state.scatters_until)
        };
        let separate = self.dir.database_dir();
        let dir = separate.as_ref().unwrap_or(&self.dir);
        let headroom = dir.headroom_bytes();
        segments >= SEGMENTS_NEEDED
            && (self.runtime.now().mono < scatters_until
                || headroom > 0 && dir.space().is_ok_and(|space| space.free < headroom))
    }

    /// Waits until the log is short of space again. Until then, any freed disk space is left to other users.
    async fn wait_until_short(&self) {
        loop {
            self.runtime.sleep(DISK_FULL_PAUSE).await;
            let is_short = self.log_state.lock().index.pressure() > Pressure::None;
            if is_short || self.stopped.load(Ordering::Acquire) {
                return;
            }
        }
    }
}
