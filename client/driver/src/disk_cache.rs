//! Connects a client to a disk cache.

use bytes::Bytes;
use polyfs_client::disk_cache::{CacheRequest, LookupId};
use polyfs_schema::ids::ClusterId;

use super::ClientHandle;

/// Queues a request. It runs under the client's lock, so it must neither block nor call the client.
pub type Submit = Box<dyn Fn(CacheRequest) + Send + Sync>;

/// Makes a client of `cluster` use a cache. Each lookup must end with [`respond`].
pub fn attach(client: &ClientHandle, cluster: ClusterId, submit: Submit) {
    let mut inner = client.0.inner().lock();
    inner.client.use_disk_cache(cluster);
    inner.disk_cache = Some(submit);
}

/// Ends a lookup. `None` is a miss.
pub fn respond(client: &ClientHandle, id: LookupId, mut data: Option<Bytes>) {
    client
        .0
        .update(&mut |inner, now| inner.client.on_cache_lookup(now, id, data.take()));
}
