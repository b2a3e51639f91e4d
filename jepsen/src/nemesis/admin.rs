//! Admin steps of the membership faults. Each returns once the status shows its effect.

use anyhow::Result;
use polyfs_processes::cluster::{Cluster as Driver, NodeLine, Status};

use crate::cluster::HEAL_LIMIT;

fn until(driver: &Driver, what: &str, good: impl Fn(&Status) -> bool) -> Result<()> {
    driver.find(what, HEAL_LIMIT, |status| good(status).then_some(()))
}

/// Whether the cluster is healthy, and a node is in this state and has no replica.
fn is_empty(status: &Status, id: u64, state: &str) -> bool {
    let is_empty = |line: &NodeLine| line.state == state && line.replicas == 0;
    status.health == "ok" && status.node(id).is_some_and(is_empty)
}

/// Whether a dead node holds only a voter of the master group, which no node is free to replace.
fn keeps_only_master_voter(status: &Status, id: u64) -> bool {
    let holds_one = |line: &NodeLine| line.state == "dead" && line.replicas == 1;
    let is_voter = |line: &NodeLine| status.mrg.members.contains(&line.id);
    status.node(id).is_some_and(holds_one)
        && status.nodes.iter().all(is_voter)
        && (status.regions.under_replicated, status.regions.unavailable) == (1, 0)
}

/// The number of regions.
pub(crate) fn regions(driver: &Driver) -> Result<u64> {
    driver.find("there is a master", HEAL_LIMIT, |status| {
        status.master.map(|_| status.region_count())
    })
}

/// Waits until there are more regions than `before`.
pub(crate) fn await_split(driver: &Driver, before: u64) -> Result<()> {
    until(driver, "a region is split", |status| {
        status.region_count() > before
    })
}

/// A node's ID and number of replicas, once the cluster is healthy and no replica is moving to it.
pub(crate) fn holdings(driver: &Driver, node: usize) -> Result<(u64, u64)> {
    driver.find(&format!("node {node} is healthy"), HEAL_LIMIT, |status| {
        let line = status.alive_at(driver.address(node))?;
        let receives = status.moves.iter().any(|moved| moved.to == line.id);
        (status.health == "ok" && !receives).then_some((line.id, line.replicas))
    })
}

/// Drains a node until it has no replica.
pub(crate) fn drain(driver: &Driver, id: u64) -> Result<()> {
    driver.order("drain", id)?;
    until(driver, &format!("n{id} is drained"), |status| {
        is_empty(status, id, "draining")
    })
}

/// Waits until a node is declared dead, and its replicas are replaced as far as possible.
pub(crate) fn await_repair(driver: &Driver, id: u64) -> Result<()> {
    until(driver, &format!("n{id} is dead and replaced"), |status| {
        is_empty(status, id, "dead") || keeps_only_master_voter(status, id)
    })
}

/// Removes a node, which then exits, and deletes its data. It starts again as a new node.
pub(crate) fn remove(driver: &mut Driver, node: usize, id: u64) -> Result<()> {
    driver.order("remove", id)?;
    if driver.is_launched(node) {
        driver.await_end(node)?;
    }
    until(driver, &format!("n{id} is removed"), |status| {
        status.health == "ok" && status.node(id).is_none()
    })?;
    Ok(std::fs::remove_dir_all(driver.data(node))?)
}
