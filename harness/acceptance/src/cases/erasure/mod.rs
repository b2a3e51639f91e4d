//! Acceptance tests for sealed blocks.

mod basic;
mod cost;
mod dataset;
mod failures;
mod maintenance;

use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, ensure};

pub(super) use self::basic::BASIC;
pub(super) use self::cost::{BENCHMARK, SPACE};
pub(super) use self::failures::PAIRS;
pub(super) use self::maintenance::MAINTENANCE;
use super::cluster::{Cluster, Erasure, Status};

/// For each command, and for each state to be reached.
const LIMIT: Duration = Duration::from_secs(300);
const ENABLE: &[&str] = &["volume", "set", "default", "--erasure-after", "1s"];

/// Seals the default volume, which has this many chunks.
fn seal(cluster: &Cluster, blocks: u64) -> Result<Erasure> {
    cluster.await_level_above(0)?;
    cluster.ask(ENABLE, LIMIT)?;
    await_blocks(cluster, blocks)
}

/// Waits until the cluster is healthy and has exactly this many blocks, each with all its shards.
fn await_blocks(cluster: &Cluster, blocks: u64) -> Result<Erasure> {
    let status = cluster.reach(&format!("{blocks} blocks are complete"), LIMIT, |status| {
        status.health == "ok" && status.moves.is_empty() && is_complete(status, blocks)
    })?;
    status.erasure.context("status reports no blocks")
}

fn is_complete(status: &Status, blocks: u64) -> bool {
    status.erasure.is_some_and(|it| {
        it.blocks == blocks && it.degraded_blocks + it.lost_blocks + it.unreported_regions == 0
    })
}

/// The ID and index of the node with the most shards.
fn largest_holder(cluster: &Cluster) -> Result<(u64, usize)> {
    cluster.find("a node holds shards", LIMIT, |status| {
        let holders = status.nodes.iter().filter(|line| line.shards > 0);
        let line = holders.max_by_key(|line| line.shards)?;
        Some((line.id, cluster.index_of(line).ok()?))
    })
}

/// Repeats a check until it passes.
fn eventually<T>(mut check: impl FnMut() -> Result<T>) -> Result<T> {
    let started = Instant::now();
    loop {
        match check() {
            Ok(value) => return Ok(value),
            Err(error) => ensure!(started.elapsed() < LIMIT, "after {LIMIT:?}: {error:#}"),
        }
        std::thread::sleep(Duration::from_secs(1));
    }
}
