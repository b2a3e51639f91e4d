//! The commands as a user runs them, and a schedule through failures.

use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use serde::Deserialize;

use super::{LIMIT, eventually};
use crate::cases::cluster::Cluster;
use crate::cases::{Context, Measurement, Requires, TestCase, up};

pub(in crate::cases) const COMMANDS: TestCase = TestCase {
    id: "snapshot-commands",
    title: "snapshots are created, mounted, cloned, restored and removed, and a clone outlives its origins",
    requires: Requires::Mount,
    packages: up::PACKAGES,
    limit: Duration::from_secs(400),
    run: commands,
};

pub(in crate::cases) const DIRECTORY: TestCase = TestCase {
    id: "snapshot-dir",
    title: "cp undeletes a file from .snapshots, which is read-only, unlisted and confined to the mounted tree",
    requires: Requires::Mount,
    packages: &["fuse3", "python3"],
    limit: Duration::from_secs(400),
    run: directory,
};

pub(in crate::cases) const SCHEDULE: TestCase = TestCase {
    id: "snapshot-schedule",
    title: "a schedule runs without a mount, survives a failover and a restart, and spares manual snapshots",
    requires: Requires::Nothing,
    packages: &[],
    limit: Duration::from_secs(400),
    run: schedule,
};

/// It looks like the oldest scheduled snapshot.
const MANUAL: &str = "auto-2s-20000101T000000Z";

fn commands(context: &Context) -> Result<Measurement> {
    let mut cluster = Cluster::secured(&context.binary, &context.scratch, 3)?;
    let secret = cluster.secret_file().context("the cluster has no secret")?;
    let arguments = [
        context.binary.as_os_str(),
        cluster.waypoint.as_ref(),
        secret.as_os_str(),
    ];
    context.bash(
        "snapshot commands",
        include_str!("../../../scripts/snapshots.sh"),
        &arguments,
        LIMIT,
    )?;
    cluster.fsck()?;
    cluster.kill_all()?;
    let salvage = r#""$1" salvage --data n1 n2 n3 --to out; diff -r expected out/leaf"#;
    context.bash("salvage", salvage, &[&context.binary], LIMIT)?;
    let bytes = std::fs::metadata(context.scratch.join("out/leaf/big"))?.len();
    Ok(Measurement::count(
        bytes.try_into()?,
        "bytes",
        "salvaged from a clone of a clone",
    ))
}

fn directory(context: &Context) -> Result<Measurement> {
    let cluster = Cluster::secured(&context.binary, &context.scratch, 3)?;
    let secret = cluster.secret_file().context("the cluster has no secret")?;
    let arguments = [
        context.binary.as_os_str(),
        cluster.waypoint.as_ref(),
        secret.as_os_str(),
    ];
    context.run_python("snapshot_dir.py", &arguments, LIMIT)?;
    cluster.fsck()?;
    Ok(Measurement::count(5, "mounts", "checked"))
}

#[derive(Debug, Deserialize)]
struct Listed {
    name: String,
    scheduled: bool,
}

/// The scheduled snapshots whose names start with `prefix`.
fn scheduled(cluster: &Cluster, prefix: &str) -> Result<Vec<String>> {
    let all: Vec<Listed> =
        serde_json::from_str(&cluster.ask(&["snapshot", "list", "db", "--json"], LIMIT)?)?;
    ensure!(
        all.iter().any(|it| it.name == MANUAL && !it.scheduled),
        "the manual snapshot is gone: {all:?}"
    );
    Ok(all
        .into_iter()
        .filter(|it| it.scheduled && it.name.starts_with(prefix))
        .map(|it| it.name)
        .collect())
}

/// Waits until two newer snapshots have replaced `known`.
fn rotate(cluster: &Cluster, known: &mut Vec<String>) -> Result<Duration> {
    eventually(|| {
        let found = scheduled(cluster, "auto-2s-")?;
        ensure!(
            found.len() == 2 && found.first() > known.last(),
            "{known:?} became {found:?}"
        );
        *known = found;
        Ok(())
    })
}

fn schedule(context: &Context) -> Result<Measurement> {
    let mut cluster = Cluster::whole(&context.binary, &context.scratch, 3)?;
    cluster.ask(
        &["volume", "create", "db", "--schedule", "2s:2,yearly:3"],
        LIMIT,
    )?;
    cluster.ask(&["snapshot", "create", "db", MANUAL], LIMIT)?;
    let mut known = Vec::new();
    rotate(&cluster, &mut known)?;
    let master = cluster.find("a master is elected", LIMIT, |status| {
        cluster.index_of(status.node(status.master?)?).ok()
    })?;
    cluster.kill(master)?;
    let took = rotate(&cluster, &mut known)?;
    cluster.restart(master)?;
    cluster.kill_all()?;
    cluster.start_again()?;
    eventually(|| scheduled(&cluster, "auto-2s-").map(|found| known = found))?;
    rotate(&cluster, &mut known)?;
    let output = cluster.ask(&["snapshot", "schedule", "db", "none"], LIMIT)?;
    ensure!(
        output.contains("no schedule") && output.contains("earlier rules"),
        "{output}"
    );
    let yearly = scheduled(&cluster, "auto-365d-")?;
    ensure!(yearly.len() == 1, "the yearly rule took {yearly:?}");
    Ok(Measurement::new(
        took.as_secs_f64(),
        "s",
        "for two snapshots after the master was killed",
    ))
}
