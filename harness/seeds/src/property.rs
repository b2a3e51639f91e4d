//! Runs a property on inputs from a proptest strategy, and shrinks the first one that fails.

use core::any::Any;
use core::cell::Cell;
use core::fmt::Debug;
use core::ops::Range;
use std::panic::{self, AssertUnwindSafe};
use std::sync::Once;

use proptest::strategy::{BoxedStrategy, Strategy};
use proptest::test_runner::{Config, RngAlgorithm, RngSeed, TestRunner};

/// `POLYFS_ALL_SEEDS=1` runs this many times the usual cases.
const ALL_SEEDS_FACTOR: u64 = 10;
const SHRINK_STEPS_MAX: u32 = 1_000_000;
const SHRINK_MILLIS_MAX: u32 = 30_000;

/// An input of any type, so that proptest's runner is compiled once instead of for each property.
trait Input: Any + Debug {}

impl<T: Any + Debug> Input for T {}

/// Checks `property`, which fails by panicking, on one input for each of the seeds `0..cases`.
///
/// The environment may select other seeds. No regression file is written: the seed reproduces a failure.
///
/// # Panics
/// If an input fails, with its seed and the smallest failing input found.
pub fn check_property<S: Strategy + 'static>(cases: u64, inputs: S, property: impl Fn(S::Value)) {
    assert!(cases > 0, "a property needs a case");
    let seeds = crate::sample(0..cases * ALL_SEEDS_FACTOR, cases);
    run(seeds, &erase(inputs), &|input| {
        property(*input.downcast().expect("the strategy made this type"));
    });
}

fn erase(inputs: impl Strategy + 'static) -> BoxedStrategy<Box<dyn Input>> {
    inputs
        .prop_map(|input| -> Box<dyn Input> { Box::new(input) })
        .boxed()
}

fn run(seeds: Range<u64>, inputs: &BoxedStrategy<Box<dyn Input>>, property: &dyn Fn(Box<dyn Any>)) {
    for seed in seeds {
        let mut runner = TestRunner::new(Config {
            rng_seed: RngSeed::Fixed(seed),
            rng_algorithm: RngAlgorithm::XorShift,
            failure_persistence: None,
            max_shrink_iters: SHRINK_STEPS_MAX,
            max_shrink_time: SHRINK_MILLIS_MAX,
            ..Config::default()
        });
        let tree = inputs
            .new_tree(&mut runner)
            .expect("the strategy's filters accept an input");
        let test = |input: Box<dyn Input>| {
            property(input);
            Ok(())
        };
        if panic::catch_unwind(AssertUnwindSafe(|| test(tree.current()))).is_ok() {
            continue;
        }

        let failure = match without_panic_messages(|| runner.run_one(tree, test)) {
            Err(shrunk) => shrunk.to_string(),
            Ok(_) => "the same input then passed, so the test is not deterministic".into(),
        };
        // `cargo xtask planted` parses the start of this line.
        panic!("seed {seed} failed: {failure}\nreplay this test with POLYFS_SEED={seed}");
    }
}

/// Shrinking panics thousands of times. The panics of other threads are still printed.
fn without_panic_messages<T>(work: impl FnOnce() -> T) -> T {
    thread_local!(static IS_QUIET: Cell<bool> = const { Cell::new(false) });
    static HOOK: Once = Once::new();
    HOOK.call_once(|| {
        let print = panic::take_hook();
        panic::set_hook(Box::new(move |info| {
            if !IS_QUIET.get() {
                print(info);
            }
        }));
    });

    IS_QUIET.set(true);
    let result = work();
    IS_QUIET.set(false);
    result
}

#[cfg(test)]
mod tests;
