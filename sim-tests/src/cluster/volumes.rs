//! Tenants create, fill, remove, restore and purge volumes, beside the usual workload, faults and splits.
//!
//! Tenants check what a user sees. At the end, the regions must hold exactly the volumes that were kept.

mod tenant;

use std::collections::BTreeSet;
use std::sync::Arc;
use std::sync::atomic::Ordering;

use polyfs_region::inode_usage;
use polyfs_runtime_sim::World;
use polyfs_schema::ids::{GroupId, VolumeId};
use polyfs_schema::place::Ino;
use polyfs_schema::records::key::{self, Kind};
use polyfs_schema::request::ChunkName;

use self::tenant::Board;
use super::{Cluster, Plan, Run, programs};
use crate::workload::Seat;

const TENANTS: Seat = Seat(200);

/// Runs a seed.
///
/// # Panics
/// When isolation, accounting or a quota is violated, or the cluster stops making progress.
#[must_use]
pub fn run(seed: u64) -> Run {
    World::run(seed, async move |world| {
        let plan = Plan {
            bulk: false,
            fills: false,
            ..Plan::draw(&world).made_elastic(&world)
        };
        let mut cluster = Cluster::new(world, plan);
        let formed = cluster.form().await;
        // Their writes beyond the quota are logged as lost.
        cluster.disturbed.lock().insert(TENANTS);
        let board = Arc::new(Board::default());
        let (theirs, waypoints) = (Arc::clone(&board), programs::waypoints(&cluster.plan));
        let machine = cluster.world.machine("tenants");
        cluster.machines.guests.push(machine.clone());
        machine
            .start(move |runtime| tenant::run_all(runtime, waypoints.clone(), Arc::clone(&theirs)));
        cluster.with_operator(cluster.work()).await;
        board.stop.store(true, Ordering::Release);
        cluster.stabilise().await;
        cluster
            .until("do the tenants finish", |_| board.kept.get().is_some())
            .await;
        let kept = BTreeSet::from_iter(board.kept.get().copied());
        let is_purged = |cluster: &Cluster| {
            [Kind::Inode, Kind::Chunk]
                .iter()
                .all(|kind| stored(cluster, *kind).as_ref() == Some(&kept))
        };
        cluster
            .until(
                "do the regions hold exactly the volumes that were kept",
                is_purged,
            )
            .await;
        cluster.finish(formed).await
    })
}

/// The volumes other than `default` that have inodes, or chunks; `None` while a region has no leader.
fn stored(cluster: &Cluster, kind: Kind) -> Option<BTreeSet<VolumeId>> {
    let (mut volumes, (from, to)) = (BTreeSet::new(), key::all_of(kind));
    for group in cluster
        .shared
        .groups()
        .into_iter()
        .filter(|group| *group != GroupId::MASTER)
    {
        let leader = cluster.shared.leader(group)?;
        let replica = cluster.shared.nodes.lock()[&leader].replica(group)?;
        for (key, value) in replica
            .state()
            .read(|state| state.scan(&from, &to, usize::MAX))
            .ok()?
        {
            volumes.insert(match kind {
                Kind::Inode => inode_usage(&value).0,
                _ => ChunkName {
                    ino: Ino(0),
                    version: key::number(&key, 2)?,
                    number: 0,
                }
                .volume(),
            });
        }
    }
    volumes.remove(&VolumeId::DEFAULT);
    Some(volumes)
}
