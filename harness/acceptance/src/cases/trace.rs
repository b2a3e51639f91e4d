//! Acceptance test for `polyfs trace`, `--log trace` and the causes of EIO.

use std::time::Duration;

use anyhow::{Context as _, Result};

use super::cluster::Cluster;
use super::{Context, Measurement, Requires, TestCase};

const LIMIT: Duration = Duration::from_secs(240);

pub(super) const TRACE: TestCase = TestCase {
    id: "trace",
    title: "trace shows a mount's calls and their waits, also in an outage, refuses other users, and never blocks the mount",
    requires: Requires::Mount,
    packages: &["fuse3", "python3"],
    limit: Duration::from_secs(300),
    run,
};

fn run(context: &Context) -> Result<Measurement> {
    let cluster = Cluster::start(&context.binary, &context.scratch, 1)?;
    std::fs::write(
        context.scratch.join("mount_trace.py"),
        include_str!("../../scripts/mount_trace.py"),
    )?;
    let node = cluster.process_id(0)?.to_string();
    let arguments = [
        cluster.waypoint.as_ref(),
        context.binary.as_os_str(),
        node.as_ref(),
    ];
    let script = r#"POLYFS_WAYPOINT=$1 python3 mount_trace.py "${@:2}""#;
    let output = context.bash("trace", script, &arguments, LIMIT)?;
    let dropped = output.lines().find_map(|it| it.strip_prefix("dropped "));
    Ok(Measurement::new(
        dropped.context("the script printed no count")?.parse()?,
        "calls",
        "dropped for a stopped reader",
    ))
}
