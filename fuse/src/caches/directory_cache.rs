//! Reports a directory's attributes, on which the kernel's cached names and listings depend (P11).

use std::sync::Arc;

use fuser::ReplyAttr;
use polyfs_client::kernel_cache::DirVersion;
use polyfs_client::kernel_cache::listings::Invalidation;
use polyfs_client::kernel_cache::names::Check;
use polyfs_driver::ClientHandle;
use polyfs_schema::attr::Attr;

use crate::caches::cached_listings::CachedListings;
use crate::caches::cached_names::CachedNames;
use crate::calls::activity::Activity;
use crate::protocol::convert::{Numbers, UNCACHED};

pub(crate) struct DirectoryCache {
    pub(crate) names: Arc<CachedNames>,
    pub(crate) listings: Arc<CachedListings>,
    pub(crate) client: ClientHandle,
    pub(crate) numbers: Numbers,
    pub(crate) activity: Activity,
}

impl DirectoryCache {
    fn report(&self, attr: &Attr) -> (Option<Check>, Option<Invalidation>) {
        let version = (!self.client.spans_regions(attr.ino)).then(|| DirVersion::of(attr));
        let check = self.names.check(attr, version);
        (check, self.listings.table.lock().report(attr, version))
    }

    /// Whether a LOOKUP may give these attributes a timeout. If not, GETATTR precedes any use of the caches.
    pub(crate) fn is_current(&self, attr: &Attr) -> bool {
        matches!(self.report(attr), (None, None))
    }

    /// Replies to GETATTR once the caches agree with `attr`.
    pub(crate) fn reply(self: Arc<Self>, attr: Attr, tid: u32, reply: ReplyAttr) {
        let (check, invalidation) = self.report(&attr);
        let (step, converted) = (self.activity.begin(), self.numbers.attr(&attr));
        Arc::clone(&self.names).after(check, move || {
            match invalidation {
                None => reply.attr(&self.client.keep_attr(&attr), &converted),
                Some(invalidation) => {
                    Arc::clone(&self.listings)
                        .after(invalidation, tid, move || reply.attr(&UNCACHED, &converted))
                }
            }
            drop(step);
        });
    }
}
