//! Sealing on real nodes, mixed with file changes, snapshots, clones, splits, moves and faults.
//!
//! | invariant | checker |
//! |---|---|
//! | no byte is lost, and sealing changes no read | `volume` |
//! | a shard is durable before a layout names it | `scenario`: a power cut of all nodes right after a seal |
//! | at rest, each block has k+m shards and no pages, and no other shard exists | `census` |
//!
//! Odd seeds defer metadata. In half of the seeds, the mounts hold tokens.

mod census;
mod observer;
mod scenario;
mod volume;
mod workload;

use std::time::Duration;

use futures::future::{Either, select};
use polyfs_runtime_sim::World;

pub use self::observer::MARKS;
use self::observer::Observer;
use self::scenario::Scenario;
use super::snapshots::driver::Driver;
use super::snapshots::nemesis::Nemesis;
use super::{Cluster, Fault, Plan, Run};

/// For the commands, a reader, and two mounts each of a volume and its clone.
const MACHINES: usize = 6;
const LIMIT: Duration = Duration::from_secs(1800);

fn draw_plan(world: &World, seed: u64) -> Plan {
    let mut plan = Plan {
        bulk: false,
        fills: false,
        singly: false,
        grows_at_work: false,
        mount_inside: None,
        mounts_outside: 1,
        size_max: 3_000,
        ..Plan::draw(world).made_elastic(world)
    };
    plan.nodes = [5, 4, 6, 7, 6][(seed % 5) as usize];
    // Faults that destroy shards could together exceed the parity. The scenario injects those one at a time.
    plan.mix.retain(|fault| {
        !matches!(
            fault,
            Fault::Rot | Fault::SetBack | Fault::Copied | Fault::Loss | Fault::Drain
        )
    });
    plan.mix
        .extend([Fault::Blackout, Fault::LeaderCrash].repeat(plan.mix.len().div_ceil(5)));
    plan
}

/// Runs a seed. [`Run::marks`] are those of [`MARKS`].
///
/// # Panics
/// When an invariant is violated, or the cluster stops making progress.
#[must_use]
pub fn run(seed: u64) -> Run {
    World::run(seed, async move |world| {
        let plan = draw_plan(&world, seed);
        let mut cluster = Cluster::new(world, plan);
        cluster.add_guests(MACHINES);
        cluster.share_secret();
        let formed = cluster.form().await;
        let marks = {
            let (nemesis, observer) = (Nemesis::new(&cluster), Observer::new(&cluster));
            let driver = Driver::start(&cluster, &nemesis, seed);
            let scenario = Scenario {
                cluster: &cluster,
                driver: &driver,
                nemesis: &nemesis,
                observer: &observer,
            };
            let ended = select(Box::pin(scenario.run()), Box::pin(observer.watch(LIMIT))).await;
            assert!(
                matches!(ended, Either::Left(_)),
                "the scenario does not end\n{}",
                cluster.shared.story
            );
            observer.marks()
        };
        Run {
            marks,
            ..cluster.end(formed, Duration::ZERO).await
        }
    })
}
