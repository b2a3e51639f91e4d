//! Acceptance test for `polyfs trace`, `--log trace` and the causes of EIO.

use std::time::Duration;

use anyhow::{Context as _, Result};
use polyfs_processes as process;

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
    let node = cluster.process_id(0)?.to_string();
    let mut script = context.python("mount_trace.py");
    script.arg(&context.binary).arg(node);
    script.env("POLYFS_WAYPOINT", &cluster.waypoint);
    let output = process::check("trace", &mut script, LIMIT)?;
    let dropped = output.lines().find_map(|it| it.strip_prefix("dropped "));
    Ok(Measurement::new(
        dropped.context("the script printed no count")?.parse()?,
        "calls",
        "dropped for a stopped reader",
    ))
}
