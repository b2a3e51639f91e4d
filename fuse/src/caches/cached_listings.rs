//! Drives [`KernelListings`]: opens directories with `FOPEN_CACHE_DIR`, and drops outdated pages.
//!
//! A listing from the kernel's cache brings no attributes. If lookups follow it, they are fetched in batches.

use std::io;
use std::sync::Arc;

use fuser::{FileHandle, FopenFlags, ReplyOpen};
use parking_lot::Mutex;
use polyfs_client::kernel_cache::listings::{Invalidation, KernelListings, Opening};
use polyfs_collections::SortedMap;
use polyfs_driver::ClientHandle;
use polyfs_schema::place::{Cookie, Ino};
use polyfs_schema::vfs::{Call, Handle, Outcome, Reply};

use crate::caches::listings::ENTRIES_PER_READ;
use crate::calls::requests::Requests;
use crate::notify::invalidator::Invalidator;
use crate::notify::notifier::Notifier;
use crate::process::signals;
use crate::protocol::convert::Numbers;

/// The lookups in a directory before its first batch of attributes is fetched.
const LOOKUPS_MIN: u32 = 4;
const PREFETCHES_MAX: usize = 64;

#[derive(Clone, Copy)]
struct Prefetch {
    handle: Handle,
    cookie: Cookie,
    lookups_left: u32,
}

pub(crate) struct CachedListings {
    pub(crate) table: Mutex<KernelListings>,
    prefetches: Mutex<SortedMap<Ino, Prefetch>>,
    client: ClientHandle,
    requests: Arc<Requests>,
    numbers: Numbers,
    invalidator: Invalidator,
}

impl CachedListings {
    pub(crate) fn new(
        client: ClientHandle,
        requests: Arc<Requests>,
        numbers: Numbers,
        invalidator: Invalidator,
    ) -> Self {
        Self {
            table: Mutex::default(),
            prefetches: Mutex::default(),
            client,
            requests,
            numbers,
            invalidator,
        }
    }

    /// Replies to OPENDIR. Not every kernel drops a directory's pages when `FOPEN_KEEP_CACHE` is absent.
    pub(crate) fn open(self: Arc<Self>, dir: Ino, handle: Handle, tid: u32, reply: ReplyOpen) {
        let cached = FopenFlags::FOPEN_CACHE_DIR | FopenFlags::FOPEN_KEEP_CACHE;
        let fh = FileHandle(handle.0);
        let opening = self.table.lock().open(dir, handle);
        if opening != Opening::Uncached {
            // `after` must be able to tell this caller's rewinddir(3) from a permission check.
            if !signals::is_traceable(tid) {
                self.table.lock().close(dir, handle);
                return reply.opened(fh, FopenFlags::empty());
            }
            self.requests.add_listing(dir, handle);
        }
        match opening {
            Opening::Uncached => reply.opened(fh, FopenFlags::empty()),
            Opening::Cached => {
                self.plan_prefetch(
                    dir,
                    Prefetch {
                        handle,
                        cookie: Cookie::DOT_DOT,
                        lookups_left: LOOKUPS_MIN,
                    },
                );
                reply.opened(fh, cached);
            }
            Opening::After(invalidation) => self.invalidator.clone().run(move |kernel| {
                let is_empty = self.drop_pages(kernel, invalidation);
                reply.opened(
                    fh,
                    if is_empty {
                        cached
                    } else {
                        FopenFlags::empty()
                    },
                );
            }),
        }
    }

    /// A READDIR or READDIRPLUS has arrived.
    pub(crate) fn read(&self, dir: Ino, handle: Handle, offset: u64) {
        self.table.lock().read(dir, handle, offset == 0);
        self.prefetches.lock().remove(&dir);
    }

    /// Drops an open directory's pages before a GETATTR is answered, since that may come from rewinddir(3).
    pub(crate) fn after(
        self: Arc<Self>,
        invalidation: Invalidation,
        tid: u32,
        reply: impl FnOnce() + Send + 'static,
    ) {
        self.invalidator.clone().run(move |kernel| {
            if !invalidation.hides_permissions || signals::waits_in(tid, &[libc::SYS_getdents64]) {
                self.drop_pages(kernel, invalidation);
            }
            reply();
        });
    }

    fn drop_pages(&self, kernel: &Notifier, invalidation: Invalidation) -> bool {
        let number = self.numbers.number(invalidation.dir);
        if let Err(error) = kernel.inval_inode(number, 0, 0)
            && error.kind() != io::ErrorKind::NotFound
        {
            tracing::info!(?number, %error, "cannot invalidate the kernel's listing");
            return false;
        }
        self.table.lock().dropped(invalidation);
        true
    }

    fn plan_prefetch(&self, dir: Ino, prefetch: Prefetch) {
        let mut prefetches = self.prefetches.lock();
        if prefetches.len() >= PREFETCHES_MAX {
            prefetches.clear();
        }
        prefetches.insert(dir, prefetch);
    }

    /// A LOOKUP in a directory has arrived.
    pub(crate) fn looked_up(self: &Arc<Self>, dir: Ino) {
        let is_due = |_: &Ino, prefetch: &mut Prefetch| {
            prefetch.lookups_left -= 1;
            prefetch.lookups_left == 0
        };
        let due = self.prefetches.lock().remove_if(dir..=dir, is_due).next();
        let Some((_, Prefetch { handle, cookie, .. })) = due else {
            return;
        };
        let this = Arc::clone(self);
        let fetched = move |outcome: Outcome| {
            if let Ok(Reply::Entries(entries)) = outcome
                && let Some(last) = entries.last()
            {
                let lookups_left = ENTRIES_PER_READ * 3 / 4;
                this.plan_prefetch(
                    dir,
                    Prefetch {
                        handle,
                        cookie: last.cookie,
                        lookups_left,
                    },
                );
            }
        };
        let call = Call::ReadDir {
            ino: dir,
            handle,
            cookie,
            limit: ENTRIES_PER_READ,
            plus: true,
        };
        self.client.call(call, Box::new(fetched));
    }
}
