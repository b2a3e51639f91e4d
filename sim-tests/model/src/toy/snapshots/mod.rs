//! Runs the [snapshot workload](crate::snapshots) in a toy cluster, beside its usual calls and faults.

mod admin;
mod driver;
mod state;

use std::pin::pin;
use std::task::{Context, Poll, Waker};
use std::time::Duration;

use futures::future::select;
use rand::Rng as _;

use self::driver::Driver;
pub(super) use self::state::{
    ClusterRequests, SnapshotEvent, Snapshots, intercept_event, intercept_output, is_guest,
    start_source_reads,
};
use super::world::{World, nanos};
use crate::marks::Marks;
use crate::snapshots::{self, Plan};

const LIMIT: Duration = Duration::from_secs(1800);

/// Runs a new world until the workload has ended, and returns its marks. [`World::run`] finishes the usual calls.
///
/// # Panics
/// When an invariant is violated, or the workload hangs.
pub fn run_snapshots(world: &mut World, plan: Plan) -> Marks {
    world.snapshots = Some(Box::new(Snapshots::new(world.root())));
    let seed = world.random.next_u64();
    let driver = Driver::new(world);
    let (workload, cleanup) = (
        pin!(snapshots::run(&driver, plan, seed)),
        pin!(admin::clean_up(&driver)),
    );
    let mut both = pin!(select(workload, cleanup));
    loop {
        if let Poll::Ready(ended) = both.as_mut().poll(&mut Context::from_waker(Waker::noop())) {
            return ended.factor_first().0;
        }
        driver.with(|world| {
            while !std::mem::take(&mut Snapshots::of(world).has_news) {
                assert!(
                    world.schedule.now() < nanos(LIMIT),
                    "the snapshot workload hangs: {:#?}",
                    Snapshots::of(world).master
                );
                let event = world.next_event();
                world.happen_and_tell(event);
            }
        });
    }
}
