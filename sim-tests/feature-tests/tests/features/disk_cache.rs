//! A disk cache in memory, with the product's keys and entry format. All mounts share it, and it outlives them.

use std::collections::BTreeMap;
use std::sync::Arc;

use bytes::Bytes;
use futures::StreamExt as _;
use futures::channel::mpsc;
use parking_lot::Mutex;
use polyfs_access::Access;
use polyfs_driver::{ClientHandle, disk_cache};
use polyfs_net::Runtime as _;
use polyfs_runtime_sim::SimRuntime;
use polyfs_schema::disk_cache::{CacheRange, CacheRequest, EntryKey};

use super::journal::Journal;

#[derive(Clone, Default)]
pub(super) struct DiskCache(Arc<Mutex<BTreeMap<EntryKey, Vec<u8>>>>);

impl DiskCache {
    /// Serves a client until its process ends. Each hit counts towards `mark`.
    pub(super) fn attach(
        self,
        access: &Access<SimRuntime>,
        client: ClientHandle,
        journal: Journal,
        mark: &'static str,
    ) {
        let (sender, mut requests) = mpsc::unbounded();
        let submit = move |request| drop(sender.unbounded_send(request));
        disk_cache::attach(&client, access.cluster(), Box::new(submit));
        access.runtime().spawn(async move {
            while let Some(request) = requests.next().await {
                match request {
                    CacheRequest::Store(range, data) => self.store(range, data),
                    CacheRequest::Lookup(id, range) => {
                        let data = self.load(range);
                        journal.mark_if(data.is_some(), mark);
                        disk_cache::respond(&client, id, data);
                    }
                }
            }
        });
    }

    fn store(&self, range: CacheRange, data: Bytes) {
        let mut entries = self.0.lock();
        let entry = entries.entry(range.key()).or_default();
        for (offset, bytes) in range.encode(data).into_iter().flatten() {
            super::model::overwrite(entry, offset, &bytes);
        }
    }

    fn load(&self, range: CacheRange) -> Option<Bytes> {
        let entries = self.0.lock();
        let entry = entries.get(&range.key())?;
        range.decode(|bytes| entry.get(bytes).map(Bytes::copy_from_slice))
    }
}
