//! Runs the items of one part, in an order that the seed draws.

use std::hash::{BuildHasher as _, BuildHasherDefault, DefaultHasher};
use std::sync::Mutex;
use std::time::Duration;

use anyhow::Result;

use super::report::Report;
use super::suite::Suite;

/// A sample interrupts a test that takes longer, and draws another.
pub(super) const SAMPLED_ITEM_MAX: Duration = Duration::from_mins(10);

/// How much of a part runs.
#[derive(Clone, Copy)]
pub(super) enum Extent {
    /// Items start for this long, not counting builds, and then until one has a result.
    Sample(Duration),
    All,
}

/// Fails if the part cannot be prepared.
pub(super) fn run(
    suite: Suite<'_>,
    extent: Extent,
    seed: u64,
    clock: &(dyn Fn() -> Duration + Sync),
) -> Result<Report> {
    let mut items = suite.items;
    items.sort_by_cached_key(|it| BuildHasherDefault::<DefaultHasher>::new().hash_one((seed, it)));
    let (share, item_max) = match extent {
        Extent::Sample(share) => (share, SAMPLED_ITEM_MAX),
        Extent::All => (Duration::MAX, Duration::MAX),
    };
    let runner = (suite.prepare)()?;
    let started = clock();
    let state = Mutex::new((items.iter(), Report::new(suite.unit, items.len())));
    let lock = || state.lock().expect("no worker panics");
    let next = || {
        let (due, report) = &mut *lock();
        let is_over = report.has_results() && clock().saturating_sub(started) >= share;
        due.next().filter(|_| !is_over && report.problem.is_none())
    };
    let work = || {
        while let Some(item) = next() {
            let outcome = runner(item, item_max);
            let report = &mut lock().1;
            match outcome {
                Ok(outcome) => report.add(item, outcome, &*suite.replay),
                Err(error) => report.problem = Some(format!("{error:#}")),
            }
        }
    };
    std::thread::scope(|scope| (0..suite.jobs).for_each(|_| drop(scope.spawn(work))));
    let (_, mut report) = state.into_inner().expect("no worker panics");
    report.finish(clock().saturating_sub(started), suite.checks_marks);
    Ok(report)
}
