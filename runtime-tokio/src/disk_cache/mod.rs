//! The threads of a mount's disk cache: several for lookups, and one that stores and evicts.

mod directory;
mod store_queue;
#[cfg(test)]
mod tests;
mod usage;

use std::io;
use std::sync::{Arc, mpsc};
use std::thread;
use std::time::{Duration, Instant};

use bytes::Bytes;
use parking_lot::Mutex;
use polyfs_schema::disk_cache::{CacheRange, CacheRequest, LookupId};

pub use self::directory::CacheDirectory;
use self::store_queue::StoreQueue;
use self::usage::BUCKETS;

const LOOKUP_THREADS: usize = 4;
const WARNING_INTERVAL: Duration = Duration::from_secs(600);

/// The counters of one [`DiskCache`].
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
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
}

/// A running disk cache. Its threads end when it is dropped.
#[derive(Debug)]
pub struct DiskCache {
    shared: Arc<Shared>,
    lookups: mpsc::Sender<(LookupId, CacheRange)>,
}

impl DiskCache {
    /// Starts the threads, which pass the result of each lookup to `respond`.
    ///
    /// # Errors
    /// If a thread cannot be created.
    pub fn start(
        directory: CacheDirectory,
        respond: impl Fn(LookupId, Option<Bytes>) + Clone + Send + 'static,
    ) -> io::Result<Self> {
        let (lookups, receiver) = mpsc::channel();
        let shared = Arc::new(Shared {
            directory,
            stores: StoreQueue::default(),
            stats: Mutex::default(),
        });
        let (cache, receiver) = (Self { shared, lookups }, Arc::new(Mutex::new(receiver)));
        for _ in 0..LOOKUP_THREADS {
            let (shared, receiver, respond) = (
                Arc::clone(&cache.shared),
                Arc::clone(&receiver),
                respond.clone(),
            );
            thread::Builder::new()
                .name("cache-lookup".into())
                .spawn(move || {
                    for (id, range) in std::iter::from_fn(|| receiver.lock().recv().ok()) {
                        respond(id, shared.look_up(&range));
                    }
                })?;
        }
        let shared = Arc::clone(&cache.shared);
        thread::Builder::new()
            .name("cache-store".into())
            .spawn(move || shared.run_stores())?;
        Ok(cache)
    }

    /// Queues a request without waiting for the disk.
    pub fn submit(&self, request: CacheRequest) {
        match request {
            CacheRequest::Lookup(id, range) => {
                // Without a thread, the lookup times out.
                let _ = self.lookups.send((id, range));
            }
            CacheRequest::Store(range, data) => {
                if !self.shared.stores.push(range, data) {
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
    fn drop(&mut self) {
        self.shared.stores.close();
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

    fn run_stores(&self) {
        let mut warned: Option<Instant> = None;
        let mut warn = |error: io::Error| {
            if warned.is_none_or(|at| at.elapsed() >= WARNING_INTERVAL) {
                warned = Some(Instant::now());
                let path = self.directory.path().display();
                tracing::warn!(%path, %error, "cannot write to the disk cache; uncached data is read from the cluster");
            }
        };
        // A crash may have left the counters too low. Stores take turns with the recount, which is slow in a large cache.
        let mut uncounted = 0..BUCKETS;
        loop {
            let count = match uncounted.next() {
                Some(bucket) => {
                    self.directory.recount(bucket).unwrap_or_else(&mut warn);
                    self.stores.count()
                }
                None => 1,
            };
            for _ in 0..count {
                let Some((range, data)) = self.stores.front() else {
                    return;
                };
                if let Err(error) = self.directory.write(&range, data) {
                    self.stats.lock().dropped_bytes += range.size() as u64;
                    warn(error);
                }
                self.stores.pop();
            }
        }
    }
}
