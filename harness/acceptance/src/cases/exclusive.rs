//! Acceptance tests for exclusive volumes: the commands, outages, takeover and fencing, on real mounts.

use std::time::Duration;

use anyhow::Result;

use super::cluster::Cluster;
use super::{Context, Measurement, Requires, TestCase};

const LIMIT: Duration = Duration::from_secs(400);

pub(super) const EXCLUSIVE: TestCase = TestCase {
    id: "exclusive",
    title: "an exclusive volume admits one writer, and a successor fences it through reloads and worker crashes",
    requires: Requires::Mount,
    packages: &["fuse3", "procps"],
    limit: Duration::from_secs(500),
    run,
};

fn run(context: &Context) -> Result<Measurement> {
    let cluster = Cluster::start(&context.binary, &context.scratch, 1)?;
    let arguments = [context.binary.as_os_str(), cluster.waypoint.as_ref()];
    let script = include_str!("../../scripts/exclusive.sh");
    let output = context.bash("exclusive volumes", script, &arguments, LIMIT)?;
    let seconds = output.lines().last().unwrap_or_default().parse()?;
    cluster.fsck()?;
    Ok(Measurement::new(
        seconds,
        "s",
        "from a writer's freeze to its successor's mount (target 15)",
    ))
}
