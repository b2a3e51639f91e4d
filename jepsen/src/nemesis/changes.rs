//! Changes of the cluster itself: nodes come, go and are restarted, regions split.
//!
//! Owns their steps. Each fails unless it has really happened, and leaves as many nodes as it found.

use std::time::Duration;

use anyhow::{Result, bail, ensure};
use rand_chacha::ChaCha8Rng;

use super::{Harm, admin, any, harm};
use crate::cluster::Cluster;

/// How long the master is left to give a new node its share.
const BALANCING: Duration = Duration::from_secs(2);
/// What a storm sets `region_size` to, one after the other, down to the least there is; and how long each holds.
const STORM_SIZES: [&str; 6] = ["1MiB", "256KiB", "64KiB", "16KiB", "4KiB", "1KiB"];
const STORM_STEP: Duration = Duration::from_millis(700);
/// A storm goes no lower when it has made so many regions, and none begins with so many: regions never merge.
const STORM_BIRTHS: u64 = 30;
const REGIONS_MAX: u64 = 500;
/// The default.
const CALM_SIZE: &str = "1GiB";

/// A new node on the spare machine. Afterwards it is drained and removed, so that the next one can come.
pub(super) fn join(cluster: &mut Cluster, _: &mut ChaCha8Rng) -> Result<Harm> {
    let new = cluster.spare();
    cluster.launch(new)?;
    cluster.ready()?;
    std::thread::sleep(BALANCING);
    // A few bytes are not worth balancing. Then others are drained until it has to take something.
    let mut drained = Vec::new();
    let (id, replicas) = loop {
        let (id, replicas) = admin::holdings(&cluster.driver, new)?;
        if replicas > 0 {
            break (id, replicas);
        }
        ensure!(
            drained.len() + 2 < cluster.size(),
            "n{id} has joined and holds nothing, though {drained:?} are drained"
        );
        let (other, _) = admin::holdings(&cluster.driver, drained.len())?;
        admin::drain(&cluster.driver, other)?;
        drained.push(other);
    };
    drained
        .iter()
        .try_for_each(|id| cluster.driver.order("undrain", *id))?;
    let what = format!("node {new} joined and took {replicas} replicas");
    harm(what, move |cluster| {
        admin::drain(&cluster.driver, id)?;
        admin::remove(&mut cluster.driver, new, id)
    })
}

/// A node that will be missed, its id, and how many replicas it holds.
fn holder(cluster: &Cluster, random: &mut ChaCha8Rng) -> Result<(usize, u64, u64)> {
    ensure!(
        cluster.size() > 3,
        "four nodes at least are needed: three must stay"
    );
    let first = any(cluster, random);
    for node in (first..cluster.size()).chain(0..first) {
        let (id, replicas) = admin::holdings(&cluster.driver, node)?;
        if replicas > 0 {
            return Ok((node, id, replicas));
        }
    }
    bail!("status shows no replica on any node")
}

/// Everything leaves a node; afterwards it may come back.
pub(super) fn drain(cluster: &mut Cluster, random: &mut ChaCha8Rng) -> Result<Harm> {
    let (node, id, replicas) = holder(cluster, random)?;
    admin::drain(&cluster.driver, id)?;
    let what = format!("node {node} drained of {replicas} replicas");
    harm(what, move |cluster| cluster.driver.order("undrain", id))
}

/// A node never comes back. When others have all it held, a new one takes its machine.
pub(super) fn loss(cluster: &mut Cluster, random: &mut ChaCha8Rng) -> Result<Harm> {
    cluster.driver.set("dead_after", "6s")?;
    let (node, id, replicas) = holder(cluster, random)?;
    cluster.driver.kill(node)?;
    let what = format!("node {node} lost with {replicas} replicas");
    harm(what, move |cluster| {
        admin::await_repair(&cluster.driver, id)?;
        admin::remove(&mut cluster.driver, node, id)?;
        cluster.launch(node)
    })
}

/// Ever smaller regions. The first storm must split something; a workload of a few files leaves later ones nothing.
pub(super) fn split_storm(cluster: &mut Cluster, _: &mut ChaCha8Rng) -> Result<Harm> {
    let before = admin::regions(&cluster.driver)?;
    let mut now = before;
    for size in STORM_SIZES {
        if now >= REGIONS_MAX.min(before + STORM_BIRTHS) {
            break;
        }
        cluster.driver.set("region_size", size)?;
        std::thread::sleep(STORM_STEP);
        now = admin::regions(&cluster.driver)?;
    }
    let first = *cluster.regions_unsplit.get_or_insert(before);
    harm(
        format!("{before} regions split into {now} and on"),
        move |cluster| {
            admin::await_split(&cluster.driver, first)?;
            cluster.driver.set("region_size", CALM_SIZE)
        },
    )
}

/// As for an upgrade: the next one is stopped when all is well again.
pub(super) fn rolling_restart(cluster: &mut Cluster, _: &mut ChaCha8Rng) -> Result<Harm> {
    for node in 0..cluster.size() {
        cluster.driver.stop(node)?;
        cluster.launch(node)?;
        cluster.ready()?;
        cluster.heal()?;
    }
    harm("all nodes restarted, one by one", |_| Ok(()))
}
