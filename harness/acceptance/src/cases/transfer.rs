//! Acceptance test for `polyfs volume import` and `export`.

use std::time::Duration;

use anyhow::Result;

use super::cluster::Cluster;
use super::{Context, Measurement, Requires, TestCase};

const LIMIT: Duration = Duration::from_secs(540);

pub(super) const IMPORT_EXPORT: TestCase = TestCase {
    id: "import-export",
    title: "import and export keep all metadata, also through GNU tar and bsdtar, and a failed import leaves no volume",
    requires: Requires::Mount,
    packages: &["fuse3", "acl", "attr", "libarchive-tools", "busybox-static"],
    limit: Duration::from_secs(600),
    run,
};

fn run(context: &Context) -> Result<Measurement> {
    let cluster = Cluster::start(&context.binary, &context.scratch, 1)?;
    let arguments = [context.binary.as_os_str(), cluster.waypoint.as_ref()];
    let script = include_str!("../../scripts/transfer.sh");
    let output = context.bash("import and export", script, &arguments, LIMIT)?;
    cluster.fsck()?;
    let entries = output.lines().last().unwrap_or_default().parse()?;
    Ok(Measurement::count(
        entries,
        "entries",
        "equal in every copy",
    ))
}
