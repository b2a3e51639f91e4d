//! Acceptance test for server-side copy_file_range(2).

use std::time::Duration;

use anyhow::Result;

use super::cluster::Cluster;
use super::{Context, Measurement, Requires, TestCase};

const LIMIT: Duration = Duration::from_secs(240);

pub(super) const COPY: TestCase = TestCase {
    id: "copy-file-range",
    title: "copy_file_range moves no data through the mount, and respects caches, holes, set-id bits and quotas",
    requires: Requires::Mount,
    packages: &["fuse3", "python3"],
    limit: Duration::from_secs(300),
    run,
};

fn run(context: &Context) -> Result<Measurement> {
    let cluster = Cluster::whole(&context.binary, &context.scratch, 3)?;
    cluster.ask(&["volume", "create", "small", "--size", "12MiB"], LIMIT)?;
    let (one, two) = (cluster.mount("m1")?, cluster.mount("m2")?);
    let small = cluster.mount_with("small", &["--volume", "small"])?;
    let worker = one.worker_id()?.to_string();
    let arguments = [
        one.point.as_os_str(),
        two.point.as_os_str(),
        small.point.as_os_str(),
        worker.as_ref(),
    ];
    let output = context.run_python("copy_range.py", &arguments, LIMIT)?;
    for mount in [one, two, small] {
        mount.stop()?;
    }
    cluster.fsck()?;
    Ok(Measurement::count(
        output.trim().parse()?,
        "bytes",
        "through the mount for 8 MiB",
    ))
}
