//! Acceptance test for `polyfs watch`.

use std::time::Duration;

use anyhow::Result;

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
    std::fs::write(
        context.scratch.join("watch.py"),
        include_str!("../../scripts/watch.py"),
    )?;
    let worker = one.worker_id()?.to_string();
    let arguments = [
        cluster.waypoint.as_ref(),
        context.binary.as_os_str(),
        one.point.as_os_str(),
        two.point.as_os_str(),
        worker.as_ref(),
    ];
    let output = context.bash(
        "watch",
        r#"POLYFS_WAYPOINT=$1 python3 watch.py "${@:2}""#,
        &arguments,
        LIMIT,
    )?;
    one.kill()?;
    two.stop()?;
    cluster.fsck()?;
    Ok(Measurement::new(
        output.trim().parse()?,
        "s",
        "from a save to its event",
    ))
}
