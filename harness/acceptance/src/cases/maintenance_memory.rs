//! Acceptance test for the memory of the commands that visit every file.

use std::path::Path;
use std::time::Duration;

use anyhow::Result;

use super::cluster::free_address;
use super::{Context, Measurement, Requires, TestCase};

pub(super) const PEAKS: TestCase = TestCase {
    id: "maintenance-memory",
    title: "fsck, recover and salvage of 300,000 files stay below 150 MB",
    requires: Requires::Mount,
    packages: &["fuse3", "python3"],
    limit: Duration::from_secs(3600),
    run,
};

fn run(context: &Context) -> Result<Measurement> {
    // `polyfs up` also uses the port after `first`, so that address is taken last.
    let (second, first) = (free_address()?, free_address()?);
    let arguments = [
        context.binary.as_path(),
        Path::new(&first),
        Path::new(&second),
    ];
    let output = context.run_python("maintenance_memory.py", &arguments, PEAKS.limit)?;
    let peaks = Vec::from_iter(output.lines().filter(|it| it.ends_with("CPU s")));
    Ok(Measurement::count(
        peaks.len(),
        "commands",
        &peaks.join("; "),
    ))
}
