//! The contract of clocks, randomness and blocking lanes.

use std::sync::Arc;
use std::time::Duration;

use futures::future::join;
use parking_lot::Mutex;

use crate::runtime::{Lane, Runtime};

/// Runs the suite on one machine's runtime.
///
/// # Panics
/// When the contract is violated.
pub async fn runtime<R: Runtime>(runtime: &R) {
    clocks_advance(runtime).await;
    assert_ne!(
        runtime.random(),
        runtime.random(),
        "64 random bits do not repeat at once"
    );
    lanes_keep_order(runtime).await;
    work_survives_a_dropped_future(runtime).await;
    tasks_run(runtime).await;
}

async fn clocks_advance<R: Runtime>(runtime: &R) {
    let before = runtime.now();
    runtime.sleep(Duration::from_millis(20)).await;
    let after = runtime.now();
    assert!(
        after.mono.since(before.mono) >= Duration::from_millis(20),
        "a sleep lasts at least its span by the machine's own clock: {before:?} to {after:?}"
    );
    assert!(
        after.wall > before.wall,
        "the wall clock moves on: {before:?} to {after:?}"
    );
}

async fn lanes_keep_order<R: Runtime>(runtime: &R) {
    for lane in [Lane::Log, Lane::Checkpoint] {
        let done = Arc::new(Mutex::new(Vec::new()));
        let jobs: Vec<_> = (0..50)
            .map(|number| {
                let done = Arc::clone(&done);
                runtime.blocking(lane, move || {
                    done.lock().push(number);
                    number
                })
            })
            .collect();
        // Awaited in reverse: the work runs in the order of the calls.
        for (job, number) in jobs.into_iter().zip(0..50).rev() {
            assert_eq!(job.await, number, "each caller gets its own answer");
        }
        assert_eq!(
            *done.lock(),
            (0..50).collect::<Vec<_>>(),
            "a lane runs work in the order of the calls"
        );
    }
    let (one, two) = join(
        runtime.blocking(Lane::Read, || 1),
        runtime.blocking(Lane::Read, || 2),
    )
    .await;
    assert_eq!((one, two), (1, 2));
}

async fn work_survives_a_dropped_future<R: Runtime>(runtime: &R) {
    let done = Arc::new(Mutex::new(false));
    let flag = Arc::clone(&done);
    drop(runtime.blocking(Lane::Log, move || *flag.lock() = true));
    runtime.blocking(Lane::Log, || ()).await;
    assert!(*done.lock(), "work runs even if its future is dropped");
}

async fn tasks_run<R: Runtime>(runtime: &R) {
    let done = Arc::new(Mutex::new(false));
    let flag = Arc::clone(&done);
    runtime.spawn(async move { *flag.lock() = true });
    for _ in 0..1000 {
        if *done.lock() {
            return;
        }
        runtime.sleep(Duration::from_millis(1)).await;
    }
    panic!("a spawned task runs");
}
