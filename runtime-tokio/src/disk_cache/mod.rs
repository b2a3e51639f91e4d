//! The threads of a mount's disk cache: several for lookups, and one that stores and evicts.

mod directory;
mod store_queue;
#[cfg(test)]
mod tests;
mod usage;

use std::io;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use bytes::Bytes;
use parking_lot::Mutex;
use polyfs_schema::disk_cache::{CacheRange, CacheRequest, LookupId};
use polyfs_threads::{Job, Pool};

pub use self::directory::CacheDirectory;
use self::store_queue::StoreQueue;
use self::usage::BUCKETS;

const LOOKUP_THREADS: usize = 4;
const WARNING_INTERVAL: Duration = Duration::from_secs(600);

/// The counters of one [`DiskCache`].
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct CacheStats {
    /// Bytes that were found.
    pub hit_bytes: u64,
    /// Bytes that were absent or damaged.
    pub miss_bytes: u64,
    /// Bytes that were not stored, because the disk was slow, full or failing.
    pub dropped_bytes: u64,
}

#[derive(Debug)]
struct Shared {
    directory: CacheDirectory,
    stores: StoreQueue,
    stats: Mutex<CacheStats>,
    warned_at: Mutex<Option<Instant>>,
    is_closed: AtomicBool,
}

/// Makes the job that looks a range up and responds.
type NewLookup = Box<dyn Fn(LookupId, CacheRange) -> Job + Send>;

/// A running disk cache. Its threads end when it is dropped.
pub struct DiskCache {
    shared: Arc<Shared>,
    new_lookup: Mutex<NewLookup>,
    readers: Pool,
    writer: Pool,
}

impl DiskCache {
    /// Threads start on demand, and pass the result of each lookup to `respond`.
    ///
    /// # Errors
    /// If a thread cannot be created.
    pub fn start(
        directory: CacheDirectory,
        respond: impl Fn(LookupId, Option<Bytes>) + Clone + Send + 'static,
    ) -> io::Result<Self> {
        let shared = Arc::new(Shared {
            directory,
            stores: StoreQueue::default(),
            stats: Mutex::default(),
            warned_at: Mutex::default(),
            is_closed: AtomicBool::new(false),
        });
        let (writer, counted) = (Pool::new("cache-store", 1), Arc::clone(&shared));
        if !writer.run(Box::new(move || counted.recount())) {
            return Err(polyfs_threads::refused(io::ErrorKind::WouldBlock.into()));
        }
        let searched = Arc::clone(&shared);
        let new_lookup: NewLookup = Box::new(move |id, range| -> Job {
            let (shared, respond) = (Arc::clone(&searched), respond.clone());
            Box::new(move || respond(id, shared.look_up(&range)))
        });
        Ok(Self {
            shared,
            new_lookup: Mutex::new(new_lookup),
            readers: Pool::new("cache-lookup", LOOKUP_THREADS),
            writer,
        })
    }

    /// Queues a request without waiting for the disk.
    pub fn submit(&self, request: CacheRequest) {
        match request {
            CacheRequest::Lookup(id, range) => {
                // Without a thread, the lookup times out.
                if self.readers.has_threads() || self.readers.retry() {
                    self.readers.run((self.new_lookup.lock())(id, range));
                }
            }
            CacheRequest::Store(range, data) => {
                if self.shared.stores.push(range, data) {
                    let shared = Arc::clone(&self.shared);
                    self.writer.run(Box::new(move || shared.store_next()));
                } else {
                    self.writer.retry();
                    self.shared.stats.lock().dropped_bytes += range.size() as u64;
                }
            }
        }
    }

    /// Waits at most `limit` for the queued stores.
    pub fn flush(&self, limit: Duration) {
        self.shared.stores.flush(limit);
    }

    /// The counters since the start.
    #[must_use]
    pub fn stats(&self) -> CacheStats {
        *self.shared.stats.lock()
    }
}

impl Drop for DiskCache {
    /// Ends a recount early.
    fn drop(&mut self) {
        self.shared.is_closed.store(true, Ordering::Relaxed);
    }
}

impl std::fmt::Debug for DiskCache {
    fn fmt(&self, formatter: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        formatter
            .debug_tuple("DiskCache")
            .field(&self.shared)
            .finish()
    }
}

impl Shared {
    fn look_up(&self, range: &CacheRange) -> Option<Bytes> {
        let data = self.directory.read(range);
        if data.is_some() {
            self.stats.lock().hit_bytes += range.size() as u64;
        } else {
            self.stats.lock().miss_bytes += range.size() as u64;
            self.stores.throttle();
        }
        data
    }

    /// A crash may have left the counters too low. Stores take turns with the recount, which is slow in a large cache.
    fn recount(&self) {
        for bucket in (0..BUCKETS).take_while(|_| !self.is_closed.load(Ordering::Relaxed)) {
            if let Err(error) = self.directory.recount(bucket) {
                self.warn(&error);
            }
            (0..self.stores.count()).for_each(|_| self.store_next());
        }
    }

    fn store_next(&self) {
        let Some((range, data)) = self.stores.front() else {
            return;
        };
        if let Err(error) = self.directory.write(&range, data) {
            self.stats.lock().dropped_bytes += range.size() as u64;
            self.warn(&error);
        }
        self.stores.pop();
    }

    fn warn(&self, error: &io::Error) {
        let mut warned_at = self.warned_at.lock();
        if warned_at.is_none_or(|at| at.elapsed() >= WARNING_INTERVAL) {
            *warned_at = Some(Instant::now());
            let path = self.directory.path().display();
            tracing::warn!(%path, %error, "cannot write to the disk cache; uncached data is read from the cluster");
        }
    }
}
