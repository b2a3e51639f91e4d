//! The [snapshot workload](polyfs_model::snapshots) on real nodes, beside the usual workload, faults and splits.
//!
//! Odd seeds defer metadata. In half of the seeds, the workload's mounts hold tokens. Two in three watch the volumes.

mod commands;
pub(super) mod driver;
pub(super) mod nemesis;
pub(super) mod process;
mod watcher;

use std::cell::Cell;
use std::time::Duration;

use futures::future::{Either, join, select};
use polyfs_model::snapshots;
use polyfs_runtime_sim::World;

use self::driver::Driver;
use self::nemesis::Nemesis;
use super::{Cluster, Fault, Plan, Run};
use crate::workload::Seat;

const GUESTS: Seat = Seat(202);
/// For the commands, a reader, and each writer's mount of each volume.
const MACHINES: usize = 11;
const LIMIT: Duration = Duration::from_secs(900);

/// Runs a seed. [`Run::marks`] are those of [`snapshots::MARKS`].
///
/// # Panics
/// When an invariant of snapshots is violated, or the cluster stops making progress.
#[must_use]
pub fn run(seed: u64) -> Run {
    World::run(seed, async move |world| {
        let mut plan = Plan {
            bulk: false,
            fills: false,
            singly: false,
            ..Plan::draw(&world).made_elastic(&world)
        };
        plan.mix
            .extend([Fault::Blackout, Fault::LeaderCrash].repeat(plan.mix.len().div_ceil(5)));
        let mut cluster = Cluster::new(world, plan);
        cluster.add_guests(MACHINES);
        cluster.share_secret();
        let formed = cluster.form().await;
        cluster.disturbed.lock().insert(GUESTS);
        let nemesis = Nemesis::new(&cluster);
        let (driver, marks) = (Driver::start(&cluster, &nemesis, seed), Cell::new(None));
        let workload = async {
            let plan = snapshots::Plan {
                snapshots: 7,
                has_large_files: seed % 5 == 4,
                has_faults: true,
            };
            match select(
                Box::pin(snapshots::run(&driver, plan, seed)),
                Box::pin(cluster.world.sleep(LIMIT)),
            )
            .await
            {
                Either::Left((met, _)) => marks.set(Some(met)),
                Either::Right(_) => cluster.fail_liveness(&format!(
                    "does the snapshot workload end\n{}",
                    cluster.shared.story
                )),
            }
            nemesis.stop();
        };
        cluster.with_operator(join(workload, nemesis.run())).await;
        drop(driver);
        cluster.until_enough_calls().await;
        cluster.stabilise().await;
        Run {
            marks: marks.take().expect("the workload has ended"),
            ..cluster.finish(formed).await
        }
    })
}
