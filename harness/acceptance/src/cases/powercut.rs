//! Acceptance tests that kill three nodes, their waypoint and the mount at once.

use std::time::Duration;

use anyhow::Result;

use super::cluster::Cluster;
use super::durability::{self, Victim};
use super::mount::Mount;
use super::tree::content;
use super::{Context, Requires, TestCase, up};

const NODES: usize = 3;

/// Ten times.
pub(super) const KILL: TestCase = TestCase {
    id: "cluster-kill9",
    title: "ten times kill -9 of everything while writing: acknowledged changes survive, and fsck is clean",
    requires: Requires::Mount,
    packages: up::PACKAGES,
    limit: Duration::from_secs(900),
    run: |context| durability::rounds(&mut WholeCluster::start(context, false)?),
};

/// And nobody is where it was.
pub(super) const MOVE: TestCase = TestCase {
    id: "cluster-move",
    title: "the same with every process on a new address: the members find each other",
    requires: Requires::Mount,
    packages: up::PACKAGES,
    limit: Duration::from_secs(900),
    run: |context| durability::rounds(&mut WholeCluster::start(context, true)?),
};

struct WholeCluster {
    cluster: Cluster,
    moves: bool,
    cuts: u32,
    runs: bool,
}

impl WholeCluster {
    fn start(context: &Context, moves: bool) -> Result<Self> {
        let cluster = Cluster::whole(&context.binary, &context.scratch, NODES)?;
        let mount = cluster.mount("m")?;
        std::fs::write(mount.point.join("first"), content(0, 100_000))?;
        mount.stop()?;
        Ok(Self {
            cluster,
            moves,
            cuts: 0,
            runs: true,
        })
    }
}

impl Victim for WholeCluster {
    fn start(&mut self) -> Result<Mount> {
        if !self.runs {
            self.cluster.start_again()?;
            self.runs = true;
        }
        self.cluster.mount("m")
    }

    fn kill(&mut self, mount: Mount) -> Result<()> {
        // All at once: it stands still while the nodes die, and sees none of it.
        mount.signal_worker(nix::sys::signal::Signal::SIGSTOP)?;
        self.cluster.kill_all()?;
        self.runs = false;
        mount.kill()?;
        self.cuts += 1;
        match (self.moves, self.cuts % 2) {
            (false, _) => {}
            (true, 0) => self.cluster.exchange_addresses(),
            (true, _) => self.cluster.move_away()?,
        }
        Ok(())
    }

    fn check(&mut self) -> Result<()> {
        self.cluster.heal(NODES)?;
        self.cluster.fsck()
    }
}
