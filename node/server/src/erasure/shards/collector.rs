//! Deletes the shards that their regions have released.
//!
//! Only a linearizable read that began after a shard was stored can delete it, or the drop of its pool. Between such reads,
//! the collector polls the regions' release counters, which wakes no Raft group.

use std::sync::Arc;
use std::time::Duration;

use futures::future::join_all;
use polyfs_collections::{SortedMap, SortedSet};
use polyfs_erasure::CheckedRegions;
use polyfs_net::runtime::Runtime;
use polyfs_schema::erasure::{Ownership, ShardId};
use polyfs_schema::ids::{GroupId, NodeId};
use polyfs_schema::master_rpc::RegionLine;
use polyfs_schema::place::{Place, Places};
use polyfs_schema::planted;
use polyfs_schema::request::Space;
use polyfs_schema::shard::ReleaseCount;
use polyfs_store::state::StoreError;

use super::table;
use crate::erasure::shards::service::ShardService;

/// The pause between two rounds.
const ROUND_PAUSE: Duration = Duration::from_secs(5);
/// All regions are checked about daily, because a counter goes back if its region is restored from a backup.
const FULL_CHECK_ROUNDS: usize = 17_280;
/// While replicas do not respond, the region map is refreshed once in this many rounds.
const MAP_ROUNDS: usize = 4;
/// The shards in one query, and the pause after it.
const BATCH: usize = 512;
const BATCH_PAUSE: Duration = Duration::from_millis(20);

/// Collects garbage until the node stops. A node without shards sends nothing.
pub(crate) async fn run<R: Runtime>(service: Arc<ShardService<R>>) {
    let mut checked = CheckedRegions::default();
    for round in (0..FULL_CHECK_ROUNDS).cycle() {
        service.context.runtime().rest(ROUND_PAUSE).await;
        if service.context.is_stopped() {
            return;
        }
        if round == 0 {
            checked = CheckedRegions::default();
        }
        if let Err(error) = run_round(&service, &mut checked, round).await {
            tracing::info!(%error, "cannot collect shards");
        }
    }
}

async fn run_round<R: Runtime>(
    service: &ShardService<R>,
    checked: &mut CheckedRegions,
    round: usize,
) -> Result<(), StoreError> {
    let stored = service.store.begin_round().await;
    for place in SortedSet::from_iter(stored.iter().map(|id| id.chunk.place())) {
        checked.stored(place);
    }
    let regions = owning_regions(service).await?;
    let counts = poll(service, &regions, round).await;
    let mut is_map_stale = false;
    for region in regions {
        match counts.get(&region.group).copied() {
            None => is_map_stale |= round.is_multiple_of(MAP_ROUNDS),
            Some(count) if count.epoch > region.epoch => is_map_stale = true,
            Some(count) => {
                if checked.is_due(region.group, count) && check(service, region.places).await? {
                    checked.checked(region.group, region.places, count);
                }
            }
        }
    }
    if is_map_stale {
        service.router.fetch().await;
    }
    Ok(())
}

/// The regions that have shards here, according to the node's map. Deletes the shards of dropped pools on the way.
async fn owning_regions<R: Runtime>(
    service: &ShardService<R>,
) -> Result<Vec<RegionLine>, StoreError> {
    let (mut regions, mut from) = (Vec::new(), Vec::new());
    while let Some(id) = service.store.list_from(&from, 1)?.pop() {
        if service.router.is_dropped(id.chunk.place()).await {
            let mut ids = service.store.list_from(&from, BATCH)?;
            ids.retain(|it| it.chunk.volume() == id.chunk.volume());
            from = table::key_after(ids.last().copied().unwrap_or(id));
            service.store.collect(&ids).await?;
            service.context.runtime().sleep(BATCH_PAUSE).await;
            continue;
        }
        let Some(region) = service.router.line(Space::Data, id.chunk.place()).await else {
            break;
        };
        from = table::first_key(Place(region.places.end));
        regions.push(region);
    }
    Ok(regions)
}

/// Reads the counters with one request per node. Replicas take turns, so a lagging one delays collection by one round.
async fn poll<R: Runtime>(
    service: &ShardService<R>,
    regions: &[RegionLine],
    round: usize,
) -> SortedMap<GroupId, ReleaseCount> {
    let mut by_node: SortedMap<NodeId, Vec<GroupId>> = SortedMap::new();
    for region in regions {
        if let Some(turn) = round.checked_rem(region.replicas.len()) {
            by_node
                .entry(region.replicas[turn].node)
                .or_default()
                .push(region.group);
        }
    }
    let router = &service.router;
    let polls: Vec<_> = by_node
        .into_iter()
        .map(|(peer, groups)| router.shards().releases(peer, groups))
        .collect();
    join_all(polls).await.into_iter().flatten().collect()
}

/// Deletes the released shards of one region. Returns whether it has decided on all of them.
async fn check<R: Runtime>(service: &ShardService<R>, places: Places) -> Result<bool, StoreError> {
    let mut from = table::first_key(Place(places.start));
    while !service.context.is_stopped() {
        let mut ids = service.store.list_from(&from, BATCH)?;
        ids.retain(|id| places.contains(id.chunk.place()));
        let Some(&last) = ids.last() else {
            return Ok(true);
        };
        let Some(states) = service.owners(&ids).await else {
            break;
        };
        let released: Vec<ShardId> = ids
            .iter()
            .zip(&states)
            .filter(|(_, state)| {
                **state == Ownership::Released || planted!("shard_gc_ignores_owner")
            })
            .map(|(id, _)| *id)
            .collect();
        polyfs_log::debug!(
            ?places,
            checked = ids.len(),
            released = released.len(),
            "checked the owners of shards"
        );
        if !released.is_empty() {
            service.store.collect(&released).await?;
        }
        if states.contains(&Ownership::Elsewhere) {
            break;
        }
        from = table::key_after(last);
        service.context.runtime().sleep(BATCH_PAUSE).await;
    }
    Ok(false)
}
