//! What an operator does to a cluster, and waits for: settings, drains, removals, clean stops.
//!
//! Owns these command lines. Each step returns when status shows that it has happened, or fails with that status.

use std::time::Instant;

use anyhow::{Context as _, Result, bail, ensure};
use nix::sys::signal::Signal;

use super::{ASK_LIMIT, Cluster, HEAL_LIMIT, LOOK, Listed, STOP_LIMIT, Status};

impl Status {
    fn node(&self, id: u64) -> Option<&Listed> {
        self.nodes.iter().find(|line| line.id == id)
    }

    /// Whether all is well and a node is in this state, without a replica.
    fn has_emptied(&self, id: u64, state: &str) -> bool {
        let is_empty = |line: &Listed| line.state == state && line.replicas == 0;
        self.health == "ok" && self.node(id).is_some_and(is_empty)
    }

    /// Whether all that a dead node still holds is a voter of the master group, which no node is free to replace.
    fn keeps_only_master_voter(&self, id: u64) -> bool {
        let holds_one = |line: &Listed| line.state == "dead" && line.replicas == 1;
        self.node(id).is_some_and(holds_one)
            && self
                .nodes
                .iter()
                .all(|line| self.mrg.members.contains(&line.id))
            && (self.regions.under_replicated, self.regions.unavailable) == (1, 0)
    }
}

impl Cluster {
    fn order(&self, arguments: &[&str]) -> Result<()> {
        let finished = self.ask(arguments, ASK_LIMIT)?;
        ensure!(
            finished.success(),
            "polyfs {arguments:?}:\n{}",
            finished.tail()
        );
        Ok(())
    }

    /// Waits until `find` finds something in the status.
    fn until<T>(&self, what: &str, find: impl Fn(&Status) -> Option<T>) -> Result<T> {
        let started = Instant::now();
        loop {
            let status = self.status();
            if let Some(found) = status.as_ref().ok().and_then(&find) {
                return Ok(found);
            }
            if started.elapsed() > HEAL_LIMIT {
                bail!("not in {HEAL_LIMIT:?}: {what}; {status:?}");
            }
            std::thread::sleep(LOOK);
        }
    }

    /// `polyfs settings set`.
    pub(crate) fn set(&self, name: &str, value: &str) -> Result<()> {
        self.order(&["settings", "set", name, value])
    }

    /// How many regions there are.
    pub(crate) fn regions(&self) -> Result<u64> {
        self.until("a master answers", |status| {
            status
                .master
                .map(|_| status.regions.meta + status.regions.data)
        })
    }

    /// Waits until there are more regions than so many.
    pub(crate) fn await_split(&self, before: u64) -> Result<()> {
        self.until(&format!("one of {before} regions is split"), |status| {
            (status.regions.meta + status.regions.data > before).then_some(())
        })
    }

    /// The id of a node and how many replicas it holds, once it is alive, all is well and nothing is on its way to it.
    pub(crate) fn holdings(&self, node: usize) -> Result<(u64, u64)> {
        let address = self.address(self.machine(node));
        self.until(&format!("node {node} is well"), |status| {
            let mut lines = status.nodes.iter();
            let line = lines.find(|line| line.address == address && line.state == "alive")?;
            let receives = status.moves.iter().any(|moved| moved.to == line.id);
            (status.health == "ok" && !receives).then_some((line.id, line.replicas))
        })
    }

    /// Drains the node of that id until it holds nothing.
    pub(crate) fn drain(&self, id: u64) -> Result<()> {
        self.order(&["node", "drain", &id.to_string()])?;
        self.until(&format!("n{id} is drained"), |status| {
            status.has_emptied(id, "draining").then_some(())
        })
    }

    /// Lets it hold replicas again.
    pub(crate) fn undrain(&self, id: u64) -> Result<()> {
        self.order(&["node", "undrain", &id.to_string()])
    }

    /// Waits until it is given up, and others have all that they can take over.
    pub(crate) fn await_repair(&self, id: u64) -> Result<()> {
        self.until(&format!("n{id} is dead and replaced"), |status| {
            (status.has_emptied(id, "dead") || status.keeps_only_master_voter(id)).then_some(())
        })
    }

    /// Removes a node, which ends by itself if it runs, and its data: its next start is that of a new node.
    pub(crate) fn remove(&mut self, node: usize, id: u64) -> Result<()> {
        self.order(&["node", "remove", &id.to_string()])?;
        if let Some(mut daemon) = self.nodes[node].take() {
            daemon.wait(STOP_LIMIT)?;
        }
        self.until(&format!("n{id} is forgotten"), |status| {
            (status.health == "ok" && status.node(id).is_none()).then_some(())
        })?;
        Ok(std::fs::remove_dir_all(self.data(node))?)
    }

    /// SIGTERM of a node, which must end with exit code 0.
    pub(crate) fn stop(&mut self, node: usize) -> Result<()> {
        let mut daemon = self.nodes[node].take().context("it is not running")?;
        daemon.signal(Signal::SIGTERM)?;
        let ended = daemon.wait(STOP_LIMIT)?;
        ensure!(
            ended.success(),
            "after SIGTERM node {node} ends with {ended}:\n{}",
            daemon.output()
        );
        Ok(())
    }
}
