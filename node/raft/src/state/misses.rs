//! Keeps reads of the database off the consensus thread while they may have to wait for the disk.
//!
//! A change of threads costs more than a cached lookup, so it is made only while the database is *cold*: after a start,
//! and for a while after any miss.

use std::sync::Arc;
use std::time::Duration;

use futures::channel::oneshot;
use openraft::EntryPayload;
use parking_lot::Mutex;
use polyfs_net::runtime::Runtime;
use polyfs_schema::ids::GroupId;
use polyfs_schema::kv::{KvError, KvRead};
use polyfs_schema::time::Instant;

use super::{GroupState, SharedState};
use crate::kv::BatchKv;
use crate::types::Entry;

/// How long the database counts as cold after a miss.
const COLD_FOR: Duration = Duration::from_secs(60);
/// Measurements read all page maps, so they leave the disk to elections and clients for this long after a start.
const SIZE_SCAN_DELAY: Duration = Duration::from_secs(10);
/// So few unread pages cannot delay a heartbeat for long.
const FEW_PAGES: usize = 32;

/// The last count of misses, and until when it makes the database cold.
#[derive(Default)]
pub(super) struct RecentMisses(Mutex<(u64, Instant)>);

impl RecentMisses {
    fn any(&self, count: u64, now: Instant) -> bool {
        let mut last = self.0.lock();
        if last.0 < count {
            *last = (count, now + COLD_FOR);
        }
        now < last.1
    }
}

impl<R: Runtime> SharedState<R> {
    /// Whether a read of the database is likely to wait for the disk.
    pub fn is_cold(&self) -> bool {
        let (db, now) = (self.db(), self.inner.runtime.now().mono);
        self.inner.misses.any(db.misses(), now) || db.unverified_pages() > FEW_PAGES
    }

    /// Runs `read` on a lookup thread if the database is cold, so that the same reads are cached afterwards.
    pub async fn warm(&self, read: Box<dyn FnOnce(&Self) + Send>) {
        if self.is_cold() {
            let (state, (done, ended)) = (self.clone(), oneshot::channel::<()>());
            self.inner.runtime.look_up(Box::new(move || {
                read(&state);
                drop(done);
            }));
            let _ = ended.await;
        }
    }

    /// Waits for the turn to scan a whole replica. After a start all are scanned, which would occupy every read thread.
    pub(crate) async fn scan_turn(&self, scan: Scan) -> Option<futures::lock::MutexGuard<'_, ()>> {
        if matches!(scan, Scan::Size) && self.db().unverified_pages() > FEW_PAGES {
            let age = self.inner.runtime.now().mono.since(self.inner.opened);
            self.inner
                .runtime
                .sleep(SIZE_SCAN_DELAY.saturating_sub(age))
                .await;
        }
        match self.is_cold() {
            true => Some(self.inner.scans[scan as usize].lock().await),
            false => None,
        }
    }
}

/// The kinds of scans. Quotas need the first, so it does not wait for the second.
pub(crate) enum Scan {
    Inodes,
    Size,
}

impl<R: Runtime> GroupState<R> {
    /// See [`SharedState::is_cold`].
    pub fn is_cold(&self) -> bool {
        self.shared.is_cold()
    }

    /// [`Self::read`] on a lookup thread, of the state as it is now.
    ///
    /// # Errors
    /// When the store has failed.
    pub fn read_off_thread<T: Send + 'static>(
        &self,
        read: impl FnOnce(&dyn KvRead) -> Result<T, KvError> + Send + 'static,
    ) -> Result<oneshot::Receiver<Result<T, KvError>>, KvError> {
        let (view, holding) = self.view()?;
        let (state, (done, result)) = (self.clone(), oneshot::channel());
        self.log.runtime().look_up(Box::new(move || {
            let _ = done.send(state.read_in(&view, holding, read));
        }));
        Ok(result)
    }

    /// Caches what the next entries will read, by a dry run. That takes no lock, so other groups continue to commit.
    pub(super) async fn prefetch(&self, entries: &[Entry]) {
        if self.group == GroupId::MASTER || !self.is_cold() {
            return;
        }
        let (Ok(()), Ok(view)) = (self.not_ended(), self.shared.db().view()) else {
            return;
        };
        let (holding, machine, entries) =
            (self.holding(), Arc::clone(&self.machine), entries.to_vec());
        let dry_run = move |_: &SharedState<R>| {
            view.dry_run(holding.lineage, |state| {
                let mut kv = BatchKv::new(state, holding);
                for entry in &entries {
                    // The real run reports any error.
                    if let EntryPayload::Normal(command) = &entry.payload
                        && !(matches!(command.split(), Ok(None))
                            && machine.dry_run(&mut kv, command))
                    {
                        return;
                    }
                }
            });
        };
        self.shared.warm(Box::new(dry_run)).await;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_miss_counts_for_a_minute() {
        let misses = RecentMisses::default();
        let any =
            |count, seconds| misses.any(count, Instant::default() + Duration::from_secs(seconds));
        assert!(!any(0, 0));
        assert!(any(1, 1) && any(2, 50) && any(2, 109));
        assert!(!any(2, 110));
    }
}
