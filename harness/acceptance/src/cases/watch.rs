//! Acceptance test for `polyfs watch`.

use std::time::Duration;

use anyhow::Result;
use polyfs_processes as process;

use super::cluster::Cluster;
use super::{Context, Measurement, Requires, TestCase};

const LIMIT: Duration = Duration::from_secs(240);

pub(super) const WATCH: TestCase = TestCase {
    id: "watch",
    title: "watch reports the changes of all mounts, resumes after kill -9, reports gaps, and passes names as data",
    requires: Requires::Mount,
    packages: &["fuse3", "python3"],
    limit: Duration::from_secs(300),
    run,
};

fn run(context: &Context) -> Result<Measurement> {
    let cluster = Cluster::whole(&context.binary, &context.scratch, 3)?;
    let (one, two) = (cluster.mount("m1")?, cluster.mount("m2")?);
    let worker = one.worker_id()?.to_string();
    let mut script = context.python("watch.py");
    script.args([&context.binary, &one.point, &two.point]);
    script.arg(worker).env("POLYFS_WAYPOINT", &cluster.waypoint);
    let output = process::check("watch", &mut script, LIMIT)?;
    one.kill()?;
    two.stop()?;
    cluster.fsck()?;
    Ok(Measurement::new(
        output.trim().parse()?,
        "s",
        "from a save to its event",
    ))
}
