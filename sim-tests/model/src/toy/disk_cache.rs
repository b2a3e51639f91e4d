//! A disk cache that all mounts share. It checks that a key never stands for two different contents.

use std::collections::BTreeMap;
use std::time::Duration;

use bytes::Bytes;
use polyfs_client::disk_cache::{CacheRange, CacheRequest, EntryKey, LookupId};
use polyfs_schema::ids::ClusterId;
use rand::RngExt as _;

use super::events::Event;
use super::world::World;
use crate::history::ClientId;

/// Longer than the client's timeout.
const STALL: Duration = Duration::from_millis(1200);

#[derive(Default)]
pub(super) struct DiskCache {
    /// Bytes instead of pages, so that unaligned reads are checked too.
    entries: BTreeMap<EntryKey, Vec<Option<u8>>>,
    /// Each lookup's completion time in nanoseconds, and its result.
    lookups: BTreeMap<(ClientId, LookupId), (u64, Option<Bytes>)>,
    hits: u64,
}

impl DiskCache {
    fn read(&self, range: &CacheRange) -> Option<Bytes> {
        self.entries
            .get(&range.key())?
            .get(range.bytes())?
            .iter()
            .copied()
            .collect()
    }

    fn store(&mut self, range: &CacheRange, data: &[u8]) {
        let entry = self.entries.entry(range.key()).or_default();
        entry.resize(entry.len().max(range.bytes().end), None);
        for (cached, byte) in entry[range.bytes()]
            .iter_mut()
            .zip(data.iter().chain(std::iter::repeat(&0)))
        {
            assert_eq!(
                *cached.get_or_insert(*byte),
                *byte,
                "one disk cache key has two contents"
            );
        }
    }
}

/// Gives all present and future mounts a disk cache.
pub fn enable_disk_cache(world: &mut World) {
    world.disk_cache = Some(DiskCache::default());
    for id in Vec::from_iter(world.clients.keys().copied()) {
        attach(world, id);
    }
}

/// The number of lookups that found their data.
#[must_use]
pub fn disk_cache_hits(world: &World) -> u64 {
    world.disk_cache.as_ref().map_or(0, |cache| cache.hits)
}

/// A mount has a new client.
pub(super) fn attach(world: &mut World, id: ClientId) {
    if let (Some(cache), Some(mount)) = (&mut world.disk_cache, world.clients.get_mut(&id)) {
        cache.lookups.retain(|(client, _), _| *client != id);
        mount.client.use_disk_cache(ClusterId(1));
    }
}

/// Starts a mount's requests. Some lookups stall, and some miss data that is present.
pub(super) fn serve(world: &mut World, client: ClientId) {
    while let Some(request) = world
        .clients
        .get_mut(&client)
        .and_then(|mount| mount.client.poll_cache_request())
    {
        let delay = if world.random.random_ratio(1, 100) {
            STALL
        } else {
            world.delay()
        };
        let due = world.schedule.now() + u64::try_from(delay.as_nanos()).expect("delays are short");
        let cache = world.disk_cache.as_mut().expect("the client has a cache");
        match request {
            CacheRequest::Store(range, data) => cache.store(&range, &data),
            CacheRequest::Lookup(id, range) => {
                let data = cache
                    .read(&range)
                    .filter(|_| world.random.random_ratio(3, 4));
                cache.hits += u64::from(data.is_some());
                cache.lookups.insert((client, id), (due, data));
                world.schedule.at(due, Event::ClientTick { client });
            }
        }
    }
}

/// Ends a mount's lookups that are due. A tick must follow.
pub(super) fn complete(world: &mut World, id: ClientId) {
    let (now, nanos) = (world.now(), world.schedule.now());
    if let (Some(cache), Some(mount)) = (&mut world.disk_cache, world.clients.get_mut(&id)) {
        for ((_, lookup), (_, data)) in cache
            .lookups
            .extract_if(.., |(client, _), (due, _)| *client == id && *due <= nanos)
        {
            mount.client.on_cache_lookup(now, lookup, data);
        }
    }
}
