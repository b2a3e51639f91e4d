//! `polyfs mount --stale` on the last node of five.

use std::fs;
use std::io::ErrorKind;
use std::process::Command;
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};

use super::cluster::{Cluster, Host};
use super::{Context, Measurement, Requires, TestCase, tree, up};

pub(super) const LAST_NODE: TestCase = TestCase {
    id: "stale-mount",
    title: "with --replicas all, each of five nodes alone serves every file, also after a restart and without the waypoint",
    requires: Requires::Mount,
    packages: up::PACKAGES,
    limit: Duration::from_secs(600),
    run,
};

const NODES: usize = 5;
const LIMIT: Duration = Duration::from_secs(60);
/// A stale mount serves the files that have been unchanged for this long (docs/guides/stale-mounts.md).
const REST: Duration = Duration::from_secs(10);
const SIZES: [u64; 5] = [0, 100, 5000, 70_000, 2_500_000];

/// It ends in zeros, as a missed append would.
fn content(size: u64) -> Vec<u8> {
    [tree::content(size, size), vec![0; 10]].concat()
}

fn run(context: &Context) -> Result<Measurement> {
    let mut cluster = Cluster::secured(&context.binary, &context.scratch, NODES)?;
    cluster.await_level_above(0)?;
    cluster.ask(&["volume", "create", "shared", "--replicas", "all"], LIMIT)?;
    let token = context.scratch.join("token");
    let created = cluster.command(&["token", "create", "shared"]).output()?;
    ensure!(
        created.status.success(),
        "cannot create a token: {created:?}"
    );
    fs::write(&token, created.stdout)?;
    let writer = cluster.mount_with("writer", &["--volume", "shared"])?;
    fs::create_dir(writer.point.join("d"))?;
    for size in SIZES {
        fs::write(writer.point.join(format!("d/{size}")), content(size))?;
    }
    writer.stop()?;
    cluster.heal(NODES)?;
    std::thread::sleep(REST);

    (0..NODES - 1).try_for_each(|index| cluster.kill(index))?;
    verify(context, &cluster, &[])?;
    let with_token = format!("--token-file={}", token.display());
    for (flags, hint) in [
        (vec![], "--stale"),
        (vec!["--stale", &with_token], "cluster secret"),
    ] {
        let mut command =
            cluster.mount_command(Host::Client(0), &context.scratch.join("writer"), &flags);
        let refusal = polyfs_processes::check("polyfs mount", &mut command, LIMIT).err();
        let refusal = format!("{:#}", refusal.context("it mounted")?);
        ensure!(refusal.contains(hint), "unclear refusal: {refusal}");
    }
    cluster.kill_all()?;
    for index in 0..NODES {
        cluster.restart(index)?;
        verify(context, &cluster, &["--node", cluster.address(index)])
            .with_context(|| format!("from node {} alone", index + 1))?;
        cluster.kill(index)?;
    }
    Ok(Measurement::new(
        NODES as f64,
        "nodes",
        "served every file alone",
    ))
}

/// Reads every file before and after a reload.
fn verify(context: &Context, cluster: &Cluster, flags: &[&str]) -> Result<()> {
    let mount = cluster.mount_with(
        "stale",
        &[&["--volume", "shared", "--stale"], flags].concat(),
    )?;
    let read_all = || {
        ensure!(
            fs::read_dir(mount.point.join("d"))?.count() == SIZES.len(),
            "the listing differs"
        );
        for size in SIZES {
            let found = fs::read(mount.point.join(format!("d/{size}")))?;
            ensure!(found == content(size), "d/{size} differs");
        }
        anyhow::Ok(())
    };
    read_all()?;
    let mut reload = Command::new(&context.binary);
    polyfs_processes::check(
        "polyfs reload",
        reload.arg("reload").arg(&mount.point),
        LIMIT,
    )?;
    read_all()?;
    let written = fs::write(mount.point.join("new"), "x").map_err(|it| it.kind());
    ensure!(
        written == Err(ErrorKind::ReadOnlyFilesystem),
        "a write returned {written:?}"
    );
    mount.stop().map(drop)
}
