//! Acceptance tests for the briefcase.

use std::ffi::OsStr;
use std::time::{Duration, Instant};

use anyhow::Result;

use super::cluster::Cluster;
use super::{Context, Measurement, Requires, TestCase};

const LIMIT: Duration = Duration::from_secs(300);

pub(super) const COMMUTE: TestCase = TestCase {
    id: "briefcase-commute",
    title: "a FAT stick carries edits, renames and deletes between a volume, a directory and a mount, and shows none of them",
    requires: Requires::Mount,
    packages: &["dosfstools", "fuse3", "fusefat"],
    limit: Duration::from_secs(360),
    run: commute,
};

pub(super) const FAULTS: TestCase = TestCase {
    id: "briefcase-faults",
    title: "a briefcase survives kill -9, damage and a full stick, and refuses a wrong passphrase",
    packages: &["fuse3"],
    run: |context| script(context, &["faults".as_ref()]),
    ..COMMUTE
};

fn commute(context: &Context) -> Result<Measurement> {
    let cluster = Cluster::whole(&context.binary, &context.scratch, 3)?;
    let office = cluster.mount("office")?;
    let figure = script(
        context,
        &[
            "commute".as_ref(),
            office.point.as_ref(),
            cluster.waypoint.as_ref(),
        ],
    )?;
    office.stop()?;
    Ok(figure)
}

fn script(context: &Context, arguments: &[&OsStr]) -> Result<Measurement> {
    let arguments = [&[context.binary.as_os_str()], arguments].concat();
    let start = Instant::now();
    context.bash(
        "briefcase",
        include_str!("../../scripts/briefcase.sh"),
        &arguments,
        LIMIT,
    )?;
    Ok(Measurement::new(start.elapsed().as_secs_f64(), "s", ""))
}
