//! Runs a test in the simulator, and provides its disks.
//!
//! A test and all its nodes are tasks of one simulated machine, so that the test can call the nodes directly. Each node
//! has the network, lanes and clock of a machine of its own ([`Fabric`]), and a [`MemoryDir`] whose files the test can edit.

#![allow(dead_code, reason = "each test uses its part")]

pub(crate) mod cluster;
mod fabric;
pub(crate) mod handmade;
pub(crate) mod time;
pub(crate) mod world;

use std::cell::RefCell;
use std::ops::Range;
use std::sync::Arc;

use futures::future::LocalBoxFuture;
use polyfs_runtime_sim::{SimDir, World};
use polyfs_store::memory::MemoryDir;

pub(crate) use fabric::Fabric;

/// `POLYFS_SEEDS=A..B` (B excluded) if it is set, else `default`.
pub(crate) fn seeds(default: Range<u64>) -> Range<u64> {
    let Ok(several) = std::env::var("POLYFS_SEEDS") else {
        return default;
    };
    let (from, to) = several.split_once("..").expect("seeds are A..B");
    parse_seed(from)..parse_seed(to)
}

fn parse_seed(text: &str) -> u64 {
    text.trim().parse().expect("a seed is a number")
}

/// Runs a test with each seed, in a simulation of its own.
pub(crate) fn each(
    seeds: impl IntoIterator<Item = u64>,
    test: impl AsyncFnOnce(u64) + Clone + Send + 'static,
) {
    for seed in seeds {
        let test = test.clone();
        run(seed, Box::new(move || Box::pin(test(seed))));
    }
}

/// Runs a test with one seed: `POLYFS_SEED` if it is set, else 0.
pub(crate) fn once(test: impl AsyncFnOnce() + Send + 'static) {
    let seed = std::env::var("POLYFS_SEED").map_or(0, |seed| parse_seed(&seed));
    run(seed, Box::new(move || Box::pin(test())));
}

fn run(seed: u64, test: Box<dyn FnOnce() -> LocalBoxFuture<'static, ()> + Send>) {
    polyfs_sim_tests::logging::show_log();
    World::run(seed, async move |world| {
        WORLD.set(Some(world.clone()));
        world.machine("test").run(test).await;
        WORLD.take();
        for disk in DISKS.take() {
            disk.scrap();
        }
    });
}

thread_local! {
    /// The simulation that runs on this thread.
    static WORLD: RefCell<Option<World>> = const { RefCell::new(None) };
    /// The disks of its test, which are freed at the end even if a node that was never stopped refers to them.
    static DISKS: RefCell<Vec<MemoryDir>> = const { RefCell::new(Vec::new()) };
}

fn registered(disk: MemoryDir) -> MemoryDir {
    DISKS.with_borrow_mut(|disks| disks.push(disk.clone()));
    disk
}

/// An empty disk, until the test ends.
pub(crate) fn disk(seed: u64) -> MemoryDir {
    registered(MemoryDir::new(seed))
}

/// Cuts the power of a disk, and returns what the next start finds.
pub(crate) fn restarted(disk: &MemoryDir, seed: u64) -> MemoryDir {
    registered(disk.restart(seed))
}

/// A disk as the data directory of a node or an offline tool.
pub(crate) fn data_dir(disk: &MemoryDir) -> Arc<SimDir> {
    Arc::new(disk.clone().into())
}
