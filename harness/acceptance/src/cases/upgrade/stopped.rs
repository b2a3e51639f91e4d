//! The upgrade of a cluster below feature level 10: refused while it runs, and migrated once it has stopped.

use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use polyfs_processes::{self as process, Echo};

use super::{NEW_LEVEL, NODES, fill, verify, with_logs};
use crate::cases::cluster::{Cluster, Options, Status, free_address};
use crate::cases::{Context, Measurement, Requires, TestCase};

/// Run by `cargo xtask nightly upgrade`, which supplies the old binary.
pub(crate) const STOPPED: TestCase = TestCase {
    id: "stopped-upgrade",
    title: "a running cluster at level 9 is left alone, and a stopped one is migrated",
    requires: Requires::Mount,
    packages: &["attr", "fuse3"],
    limit: Duration::from_secs(10 * 60),
    run: |context| with_logs(context, run(context)),
};

const LIMIT: Duration = Duration::from_secs(120);
const CHECKSUMS: &str = r#"find "$1" -type f -exec cksum {} + | sort"#;

/// Fails unless the command exits with 1 and gives both upgrade routes.
fn expect_refusal(cluster: &Cluster, words: &[&str]) -> Result<()> {
    let finished = process::run(&mut cluster.command(words), LIMIT, Echo::Hide)?;
    let code = finished.status.and_then(|status| status.code());
    let routes = ["release 0.4.0 first", "stop all nodes"];
    ensure!(
        code == Some(1) && routes.iter().all(|it| finished.text.contains(it)),
        "{words:?} was not refused; exit code {code:?}:\n{}",
        finished.tail()
    );
    Ok(())
}

fn expect_refusals(context: &Context, cluster: &Cluster) -> Result<()> {
    let data = cluster.data(0).display().to_string();
    let checksums = || context.bash("cksum", CHECKSUMS, &[&data], LIMIT);
    let before = checksums()?;
    let member = ["node", "--data", &data, "--listen", cluster.address(0)];
    expect_refusal(cluster, &member)?;
    ensure!(checksums()? == before, "the refused node changed its data");

    let empty = context.directory("empty")?.display().to_string();
    let address = free_address()?;
    expect_refusal(cluster, &["node", "--data", &empty, "--listen", &address])?;
    expect_refusal(cluster, &["volume", "list"])
}

fn run(context: &Context) -> Result<Measurement> {
    let released = context.old_binary.as_deref();
    let released = released.context("no old binary was given")?;
    let expected = context.directory("expected")?;
    fill(context, &expected)?;
    let mut cluster = Cluster::new(released, &context.scratch, Options::default())?;
    let held = ["--max-feature-level", "9"].map(String::from);
    cluster.add_with(NODES, |_| Ok(held.to_vec()))?;
    cluster.heal(NODES)?;
    let old = cluster.mount("old")?;
    fill(context, &old.point)?;

    cluster.stop(0)?;
    cluster.set_binary(&context.binary);
    cluster.restart_waypoint(&[])?;
    expect_refusals(context, &cluster)?;
    cluster.set_binary(released);
    cluster.restart(0)?;
    cluster.heal(NODES)?;
    verify(context, &expected, &old.point).context("after the refusals")?;

    old.stop()?;
    (0..NODES).try_for_each(|node| cluster.stop(node))?;
    cluster.set_binary(&context.binary);
    (0..NODES).for_each(|node| cluster.set_arguments(node, &[]));
    (1..NODES).try_for_each(|node| cluster.restart(node))?;
    let is_migrated = |status: &Status| status.level() == Some(10);
    cluster.until("a quorum migrates the cluster", is_migrated)?;
    cluster.stays("the absent node holds level 11 back", is_migrated)?;
    let new = cluster.mount("new")?;
    verify(context, &expected, &new.point).context("after the migration")?;
    new.stop()?;
    cluster.restart(0)?;
    let level = cluster.await_level_above(NEW_LEVEL - 1)?;
    cluster.heal(NODES)?;
    cluster.fsck()?;
    let (_, scrub) = cluster.scrub()?;
    ensure!(scrub.clean, "the replicas differ or are damaged: {scrub:?}");
    let more = format!("level 9 to {level}; fsck and scrub clean");
    Ok(Measurement::count(NODES, "nodes", &more))
}
