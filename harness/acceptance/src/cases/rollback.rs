//! A node is restored from a live snapshot and forms a quorum with a node that was down.

use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use nix::sys::signal::Signal;

use super::bad_input::{store, stored};
use super::cluster::Cluster;
use super::tree::content;
use super::{Context, Measurement, Requires, TestCase, up};

const COPY: &str = r#"rm -rf "$2"; cp -a --sparse=always "$1" "$2""#;
const SALVAGE: &str = r#""$1" salvage --set-aside --data "$2" --to "$3""#;
const COMMAND_LIMIT: Duration = Duration::from_secs(120);
const COMMIT_INDEX_DELAY: Duration = Duration::from_secs(3);

/// See the module.
pub(super) const FORK: TestCase = TestCase {
    id: "rollback",
    title: "after a VM rollback, diverged replicas are set aside, replaced, salvaged and released",
    requires: Requires::Mount,
    packages: up::PACKAGES,
    limit: Duration::from_secs(600),
    run: fork,
};

fn fork(context: &Context) -> Result<Measurement> {
    let mut cluster = Cluster::whole(&context.binary, &context.scratch, 3)?;
    let [image, rescued] = ["image", "rescued"].map(|name| context.scratch.join(name));
    let (lost, later) = (content(1, 300_000), content(2, 300_000));
    cluster.kill(2)?;
    cluster.signal(1, Signal::SIGSTOP)?;
    context.bash("copy", COPY, &[cluster.data(1), &image], COMMAND_LIMIT)?;
    cluster.signal(1, Signal::SIGCONT)?;
    cluster.until("two nodes serve", |status| status.health == "degraded")?;
    let mount = cluster.mount("before")?;
    store(&mount.point.join("lost"), &lost)?;
    mount.stop()?;
    // Until a node has saved its commit index, its last entries look like ones that were never acknowledged.
    std::thread::sleep(COMMIT_INDEX_DELAY);
    cluster.kill(0)?;
    cluster.kill(1)?;

    context.bash("copy", COPY, &[&image, cluster.data(1)], COMMAND_LIMIT)?;
    for index in [1, 2] {
        cluster.launch(index)?;
        cluster.ready(index)?;
    }
    cluster.until("two nodes serve", |status| status.health == "degraded")?;
    let mount = cluster.mount("after")?;
    store(&mount.point.join("later"), &later)?;
    mount.stop()?;
    cluster.launch(0)?;
    cluster.ready(0)?;
    cluster.until("replicas are set aside", |status| {
        status.why.concat().contains("polyfs node release") && status.regions.under_replicated > 0
    })?;
    let repaired = cluster.until("they are replaced", |status| {
        status.regions.under_replicated + status.regions.unavailable == 0
    })?;

    cluster.kill(0)?;
    context.bash(
        "salvage",
        SALVAGE,
        &[&context.binary, cluster.data(0), &rescued],
        COMMAND_LIMIT,
    )?;
    ensure!(
        std::fs::read(rescued.join("default/lost"))? == lost,
        "the salvaged file differs"
    );
    cluster.launch(0)?;
    cluster.ready(0)?;
    cluster.until("the node is back", |status| {
        status.why.concat().contains("polyfs node release") && status.regions.unavailable == 0
    })?;
    let nodes = cluster.status()?.nodes;
    let node = nodes.iter().find(|line| line.address == cluster.address(0));
    cluster.order("release", node.context("status omits the node")?.id)?;
    cluster.heal(3)?;
    let (code, scrub) = cluster.scrub()?;
    ensure!(code == Some(0), "scrub exits with {code:?}: {scrub:?}");
    let mount = cluster.mount("repaired")?;
    ensure!(
        stored(&mount.point.join("later"))? == later,
        "the later file differs"
    );
    mount.stop()?;
    Ok(Measurement::new(
        repaired.as_secs_f64(),
        "s",
        "until the replicas were replaced",
    ))
}
