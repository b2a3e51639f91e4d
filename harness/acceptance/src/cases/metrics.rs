//! Acceptance test for the metrics, alert rules, dashboard and `polyfs top`.

use std::fs::{self, Permissions};
use std::os::unix::fs::PermissionsExt as _;
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use polyfs_processes as process;

use super::cluster::{Cluster, Options, free_address};
use super::{Context, Measurement, Requires, TestCase};

const LIMIT: Duration = Duration::from_secs(300);

pub(super) const METRICS: TestCase = TestCase {
    id: "metrics",
    title: "Prometheus scrapes nodes and mounts, promtool accepts metrics and rules, a killed node fires its alert, and top names a lock's holder",
    requires: Requires::Mount,
    packages: &["fuse3", "python3"],
    limit: Duration::from_secs(400),
    run,
};

fn run(context: &Context) -> Result<Measurement> {
    let tools = polyfs_tooling::install::cache().join("prometheus/usr/bin");
    ensure!(
        tools.is_dir(),
        "Prometheus is missing; run `cargo xtask install`"
    );
    let options = Options {
        secure: true,
        ..Options::default()
    };
    let mut cluster = Cluster::new(&context.binary, &context.scratch, options)?;
    let mut nodes = Vec::new();
    for index in 0..3 {
        let http = free_address()?;
        cluster.add_with(1, |_| Ok(vec!["--http".into(), http.clone()]))?;
        nodes.push(format!("{http}={}", cluster.process_id(index)?));
    }
    cluster.heal(3)?;
    cluster.await_level_above(0)?;
    cluster.ask(&["volume", "create", "web", "--size", "1GiB"], LIMIT)?;
    let token = context.scratch.join("web.token");
    fs::write(
        &token,
        cluster
            .command(&["token", "create", "web"])
            .output()?
            .stdout,
    )?;
    fs::set_permissions(&token, Permissions::from_mode(0o600))?;
    let one = cluster.mount_with("m1", &["--volume", "web"])?;
    let two = cluster.mount_with("m2", &["--token-file", &token.to_string_lossy()])?;
    let mut script = context.python("metrics.py");
    script
        .args([&context.binary, &tools, &context.root])
        .arg(free_address()?)
        .args(nodes)
        .env("POLYFS_WAYPOINT", &cluster.waypoint)
        .env(
            "POLYFS_SECRET_FILE",
            cluster.secret_file().context("the cluster has no secret")?,
        );
    let output = process::check("metrics", &mut script, LIMIT)?;
    // The script leaves the cluster without a quorum.
    for index in 0..2 {
        cluster.await_end(index)?;
        cluster.restart(index)?;
    }
    one.stop()?;
    two.stop()?;
    Ok(Measurement::new(
        output.trim().parse()?,
        "s",
        "from killing a node to its alert",
    ))
}
