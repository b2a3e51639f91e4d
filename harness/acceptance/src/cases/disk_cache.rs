//! The disk cache of a mount whose network traffic is counted. The tests are in `scripts/disk_cache.py`.

use std::time::Duration;

use anyhow::{Context as _, Result};

use super::hosts::script_output;
use super::{Context, Measurement, Requires, TestCase};

const LIMIT: Duration = Duration::from_secs(600);

pub(super) const SMALL: TestCase = TestCase {
    id: "disk-cache-faults",
    title: "the disk cache outlives remounts and workers, shows changes, and tolerates damage and a full disk",
    requires: Requires::Mount,
    packages: &["iproute2", "python3"],
    limit: LIMIT,
    run: |context| case(context, "small"),
};

pub(super) const LARGE: TestCase = TestCase {
    id: "disk-cache-1g",
    title: "after a remount, rereading 1 GiB takes under 2% of it from the network, and another mount's change is seen",
    run: |context| case(context, "large"),
    ..SMALL
};

fn case(context: &Context, name: &str) -> Result<Measurement> {
    let output = script_output(context, "disk_cache.py", name, LIMIT)?;
    let result = output
        .lines()
        .find_map(|line| line.strip_prefix("result ")?.split_once(' '));
    let (percent, details) = result.context("disk_cache.py printed no result")?;
    Ok(Measurement::new(
        percent.parse::<f64>()?,
        "% from the network",
        details,
    ))
}
