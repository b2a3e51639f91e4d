//! Follows `docs/guides/vpn.md` in network namespaces with 10 Mbit/s uplinks, 60 ms apart. Each test is one case of `scripts/vpn.py`.

use std::time::Duration;

use anyhow::{Context as _, Result};

use super::hosts::script_output;
use super::{Context, Measurement, Requires, TestCase};

const LIMIT: Duration = Duration::from_secs(1200);

pub(super) const THREE: TestCase = TestCase {
    id: "vpn-3",
    title: "the VPN guide with 3 replicas: a writer sends at most 1.3 copies, also while a forwarder is killed",
    requires: Requires::Mount,
    packages: &["iproute2", "python3"],
    limit: LIMIT,
    run: |context| case(context, "3"),
};

pub(super) const FIVE: TestCase = TestCase {
    id: "vpn-5",
    title: "the VPN guide with 5 replicas: a writer sends at most 1.3 copies, also while a forwarder is killed",
    run: |context| case(context, "5"),
    ..THREE
};

fn case(context: &Context, replicas: &str) -> Result<Measurement> {
    let output = script_output(context, "vpn.py", replicas, LIMIT)?;
    let result = output
        .lines()
        .find_map(|line| line.strip_prefix("result ")?.split_once(' '));
    let (copies, details) = result.context("vpn.py printed no result")?;
    Ok(Measurement::new(
        copies.parse::<f64>()?,
        "copies sent",
        details,
    ))
}
