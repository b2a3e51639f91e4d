//! Keeps reads of the database off the consensus thread while they may have to wait for the disk.
//!
//! A change of threads costs more than a cached lookup, so it is made only while the database is *cold*: after a start,
//! for a while after any miss, and while the page cache lacks pages of a database on a slow disk.

use std::sync::Arc;
use std::time::Duration;

use futures::channel::oneshot;
use openraft::EntryPayload;
use parking_lot::Mutex;
use polyfs_net::runtime::Runtime;
use polyfs_replication::detector::DiskWork;
use polyfs_schema::ids::GroupId;
use polyfs_schema::kv::{KvError, KvRead};
use polyfs_schema::time::Instant;

use super::{GroupState, SharedState};
use crate::kv::BatchKv;
use crate::types::Entry;

/// How long the database counts as cold after a miss.
const COLD_FOR: Duration = Duration::from_secs(60);
/// How long a sample of the page cache is trusted.
const SAMPLE_AGE_MAX: Duration = Duration::from_secs(1);
/// The log shares the database's disk. If it syncs faster than this, changes of threads would cost more than a rare miss.
const SLOW_DISK: Duration = Duration::from_millis(2);
/// Measurements read all page maps, so they leave the disk to elections and clients for this long after a start.
const SIZE_SCAN_DELAY: Duration = Duration::from_secs(10);
/// So few unread pages cannot delay a heartbeat for long.
const FEW_PAGES: usize = 32;
/// The page maps of this much file data take a few times that many pages.
const LITTLE_DATA_BYTES: u64 = 128 << 20;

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

/// Whether the last sample of the page cache found an evicted page, and until when that holds.
#[derive(Default)]
pub(super) struct Evictions(Mutex<(bool, Instant)>);

impl Evictions {
    fn any(&self, now: Instant, sample: impl FnOnce() -> bool) -> bool {
        let mut last = self.0.lock();
        if now >= last.1 {
            *last = (sample(), now + SAMPLE_AGE_MAX);
        }
        last.0
    }
}

impl<R: Runtime> SharedState<R> {
    /// Whether a read of the database is likely to wait for the disk.
    pub fn is_cold(&self) -> bool {
        let (db, now) = (self.db(), self.inner.runtime.now().mono);
        self.inner.misses.any(db.misses(), now) || db.unverified_pages() > FEW_PAGES
    }

    /// Runs `read` on a lookup thread, so that the same reads are cached afterwards.
    pub async fn warm(&self, read: Box<dyn FnOnce(&Self) + Send>) {
        let (state, (done, ended)) = (self.clone(), oneshot::channel::<()>());
        self.inner.runtime.look_up(Box::new(move || {
            read(&state);
            drop(done);
        }));
        let _ = ended.await;
    }

    /// Waits for the turn to scan a whole replica. After a start all are scanned, which would occupy every read thread.
    pub(crate) async fn scan_turn(&self, scan: Scan) -> Option<futures::lock::MutexGuard<'_, ()>> {
        // An unread table counts as one page, however large it is.
        let unread = self.db().unverified_pages();
        let is_large = || self.db().data().usage().used > LITTLE_DATA_BYTES;
        if matches!(scan, Scan::Size) && (unread > FEW_PAGES || unread > 0 && is_large()) {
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
    /// As [`SharedState::is_cold`], but on a slow disk it does not wait for the first miss.
    pub fn is_cold(&self) -> bool {
        let (shared, runtime) = (&self.shared, self.log.runtime());
        let sample = || {
            self.log.write_time() >= SLOW_DISK && shared.db().has_evicted_pages(runtime.random())
        };
        shared.is_cold() || shared.inner.evictions.any(runtime.now().mono, sample)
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
        let timer = self.log.detector().time(DiskWork::Lookup);
        self.log.runtime().look_up(Box::new(move || {
            let _ = done.send(state.read_in(&view, holding, read));
            drop(timer);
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
        let _timer = self.log.detector().time(DiskWork::Lookup);
        self.shared.warm(Box::new(dry_run)).await;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_first_read_after_a_pause_samples_the_page_cache() {
        let evictions = Evictions::default();
        let any = |millis, found| {
            evictions.any(Instant::default() + Duration::from_millis(millis), || found)
        };
        assert!(!any(0, false) && !any(999, true));
        assert!(any(90_000, true) && any(90_999, false) && !any(91_000, false));
    }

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
