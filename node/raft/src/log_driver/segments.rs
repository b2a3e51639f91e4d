//! Segments for the log to go on in: the oldest one is emptied, or another is made.
//!
//! Owns when the driver does either. Deliberately decides neither how much is carried nor how many there may be: the index
//! and the writer do.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use polyfs_net::runtime::{Lane, Runtime};
use polyfs_schema::planted;
use polyfs_store::wal::{Found, NewSegment, Pressure};

use super::{DISK_FULL_PAUSE, Inner};

/// What could not be read is tried again after this: batches wait for each try.
const CARRY_PAUSE: Duration = Duration::from_secs(1);

impl<R: Runtime> Inner<R> {
    /// P10: what quiet groups still need of the oldest segment is copied to the log's end, so that the segment can be
    /// written anew.
    pub(super) async fn carry_forward(self: &Arc<Self>) {
        let pauses = self.runtime.now().mono < self.books.lock().carry_from;
        if pauses || planted!("nothing_carried_forward") {
            return;
        }
        let Some(mut plan) = self.books.lock().index.plan_carry() else {
            return;
        };
        let found = std::mem::take(&mut plan.found);
        // Batches wait for this as for a batch before them.
        let before = {
            let mut books = self.books.lock();
            let before = books.writing_since;
            books.writing_since = before.or(Some(self.runtime.now().mono));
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
        let mut books = self.books.lock();
        books.writing_since = before;
        match loaded {
            Ok(entries) => books.index.carry(&plan, entries),
            // Purged meanwhile, or damaged: then whoever reads it says so.
            Err(error) => {
                books.carry_from = self.runtime.now().mono + CARRY_PAUSE;
                tracing::warn!(%error, ?group_of, "cannot copy live log records forward");
            }
        }
    }

    /// Begins to make a spare segment when there are too few.
    pub(super) async fn grow_if_short(self: &Arc<Self>) {
        // Only batches begin it, one after the other; until the last one that was made is adopted its number is not known.
        if self.growing.load(Ordering::Acquire) {
            return;
        }
        let wanted = self.writer.lock().wants_segment();
        if let Some(segment) = wanted {
            self.growing.store(true, Ordering::Release);
            let growing = Arc::clone(self).grow(segment);
            if planted!("batches_wait_for_segment") {
                growing.await;
            } else {
                self.runtime.spawn(growing);
            }
        }
    }

    /// Makes a spare segment while batches go on: tens of megabytes of zeros, and their sync. While the disk has no room for
    /// it there may be no batches either, since a full log takes no appends: so this tries again by itself.
    async fn grow(self: Arc<Self>, segment: NewSegment) {
        while !self.stopped.load(Ordering::Acquire) {
            let lane = Arc::clone(&self);
            // Not behind a checkpoint: the log may have no other segment left.
            let grown = self.runtime.blocking(Lane::Read, move || {
                let made = segment.make(&*lane.dir);
                made.map(|made| lane.writer.lock().adopt(made))
            });
            let Err(error) = grown.await else {
                self.books.lock().index.grow_on();
                break;
            };
            tracing::warn!(%error, "cannot grow the log");
            self.books.lock().index.stop_growing();
            self.wait_until_short().await;
        }
        self.growing.store(false, Ordering::Release);
    }

    /// Others may have made room on a full disk after a while. Until the log is short of it again they keep it.
    async fn wait_until_short(&self) {
        loop {
            self.runtime.sleep(DISK_FULL_PAUSE).await;
            let is_short = self.books.lock().index.pressure() > Pressure::None;
            if is_short || self.stopped.load(Ordering::Acquire) {
                return;
            }
        }
    }
}
