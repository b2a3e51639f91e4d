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
use polyfs_schema::security::Principal;

use self::driver::Driver;
use self::nemesis::Nemesis;
use super::{Course, Fault, Plan, Run, Witnesses};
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
        let mut course = Course::begin(world, plan, Witnesses::default());
        course.machines.guests = (0..MACHINES)
            .map(|number| course.world.machine(&format!("guest{number}")))
            .collect();
        for machine in course.machines.all() {
            course
                .world
                .network()
                .set_principal(machine, Principal::Cluster);
        }
        let _listening = course.shared.seen.listen();
        let formed = course.form().await;
        course.disturbed.lock().insert(GUESTS);
        let nemesis = Nemesis::new(&course);
        let (driver, marks) = (Driver::start(&course, &nemesis, seed), Cell::new(None));
        let workload = async {
            let plan = snapshots::Plan {
                snapshots: 7,
                has_large_files: seed % 5 == 4,
                has_faults: true,
            };
            match select(
                Box::pin(snapshots::run(&driver, plan, seed)),
                Box::pin(course.world.sleep(LIMIT)),
            )
            .await
            {
                Either::Left((met, _)) => marks.set(Some(met)),
                Either::Right(_) => course.despair(&format!(
                    "does the snapshot workload end\n{}",
                    course.shared.story
                )),
            }
            nemesis.stop();
        };
        select(
            Box::pin(join(workload, nemesis.run())),
            Box::pin(course.operate()),
        )
        .await;
        drop(driver);
        course.until_enough_calls().await;
        course.come_to_rest().await;
        let served = course.recover().await;
        Run {
            marks: marks.take().expect("the workload has ended"),
            ..course.end(formed, served).await
        }
    })
}
