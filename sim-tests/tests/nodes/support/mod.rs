//! Runs a test in the simulator, and provides its disks.
//!
//! A test and all its nodes are tasks of one simulated machine, so that the test can call the nodes directly. Each node
//! has the network, lanes and clock of a machine of its own ([`Fabric`]), and a [`MemoryDir`] whose files the test can edit.

#![allow(dead_code, reason = "each test uses its part")]

pub(crate) mod cluster;
mod fabric;
pub(crate) mod handmade;
pub(crate) mod images;
pub(crate) mod masterless;
pub(crate) mod mount;
pub(crate) mod time;

use std::cell::RefCell;
use std::sync::Arc;

use futures::future::LocalBoxFuture;
use parking_lot::Mutex;
use polyfs_memory_disk::MemoryDir;
use polyfs_runtime_sim::{SimDir, World};

pub(crate) use fabric::Fabric;
pub(crate) use polyfs_seeds::{sample, wanted as seeds};

/// Runs a test with each case, in a simulation of its own. A case is its own seed, unless [`seeds`] were requested and do
/// not include it.
pub(crate) fn each(
    cases: impl IntoIterator<Item = u64>,
    test: impl AsyncFnOnce(u64) + Clone + Send + 'static,
) {
    for case in cases {
        let own = case..case + 1;
        let others = polyfs_seeds::requested().filter(|it| !it.contains(&case));
        for seed in others.unwrap_or(own) {
            let test = test.clone();
            run(seed, Box::new(move || Box::pin(test(case))));
        }
    }
}

/// Runs a test with one seed: the first requested one, or else 0.
pub(crate) fn once(test: impl AsyncFnOnce() + Send + 'static) {
    let seed = seeds(0..1).start;
    run(seed, Box::new(move || Box::pin(test())));
}

/// As [`once`], for a test that takes up to 1 GB. Only one of those runs at a time.
pub(crate) fn once_serially(test: impl AsyncFnOnce() + Send + 'static) {
    static TURN: Mutex<()> = Mutex::new(());
    let _turn = TURN.lock();
    once(test);
}

fn run(seed: u64, test: Box<dyn FnOnce() -> LocalBoxFuture<'static, ()> + Send>) {
    polyfs_sim_tests::logging::show_log();
    World::run(seed, async move |world| {
        WORLD.set(Some(world.clone()));
        world.machine("test").run(test).await;
        WORLD.take();
    });
}

thread_local! {
    /// The simulation that runs on this thread.
    static WORLD: RefCell<Option<World>> = const { RefCell::new(None) };
}

/// See [`World::set_poll_micros`].
pub(crate) fn set_poll_micros(micros: u64) {
    WORLD.with_borrow(|world| world.as_ref().expect("a test runs").set_poll_micros(micros));
}

/// An empty disk, which is encrypted if those of the simulation are.
pub(crate) fn disk(seed: u64) -> MemoryDir {
    let disk = MemoryDir::new(seed);
    if let Some(cipher) = WORLD.with_borrow(|world| world.as_ref()?.disk_cipher()) {
        disk.encrypt(cipher);
    }
    disk
}

/// Cuts the power of a disk, and returns what the next start finds.
pub(crate) fn restarted(disk: &MemoryDir, seed: u64) -> MemoryDir {
    disk.restart(seed)
}

/// A disk as the data directory of a node or an offline tool.
pub(crate) fn data_dir(disk: &MemoryDir) -> Arc<SimDir> {
    Arc::new(disk.clone())
}
