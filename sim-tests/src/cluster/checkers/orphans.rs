//! What has no name does not outlive the mounts that had it open, and its chunks are reclaimed (P9).

use std::time::Duration;

use polyfs_region::{garbage, orphan};
use polyfs_runtime_sim::World;
use polyfs_schema::ids::GroupId;

use crate::cluster::Shared;

/// A session's life, its end in each region, and some steps of reclaiming.
const BOUND: Duration = Duration::from_secs(30);
const POLL_INTERVAL: Duration = Duration::from_millis(500);

/// What is still kept so long after this was called, when nobody has anything open.
pub(in crate::cluster) async fn left(world: &World, shared: &Shared) -> Option<String> {
    let bound = world.now() + BOUND;
    while world.now() < bound {
        kept(shared)?;
        world.sleep(POLL_INTERVAL).await;
    }
    kept(shared)
}

fn kept(shared: &Shared) -> Option<String> {
    let mut regions = shared.groups();
    regions.remove(&GroupId::MASTER);
    regions.into_iter().find_map(|group| {
        let leader = shared.leader(group);
        let Some(replica) = leader.and_then(|leader| shared.nodes.lock()[&leader].replica(group))
        else {
            return Some(format!("nobody leads {group}"));
        };
        let kept = replica
            .state()
            .read(|state| Ok((orphan::list(state, 1)?, garbage::list(state, 1)?)));
        match kept {
            Ok((orphans, garbage)) if orphans.is_empty() && garbage.is_empty() => None,
            kept => Some(format!("what nobody has open is kept: {kept:?} in {group}")),
        }
    })
}
