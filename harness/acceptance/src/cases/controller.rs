//! Runs the master's controller against a simulated cluster that is too large for real processes.

use std::time::Duration;

use anyhow::{Context as _, Result};

use super::{Context, Measurement, Requires, TestCase};
use polyfs_processes as process;

/// The laws are the test's; the time is judged here.
pub(super) const LARGE: TestCase = TestCase {
    id: "controller-large",
    title: "1,000 nodes in 10 zones with 100,000 regions join, die and fill: level, zones apart, a rebalance planned in 5 s of CPU",
    requires: Requires::Nothing,
    packages: &[],
    limit: Duration::from_secs(20 * 60),
    run: large,
};

const TEST: &str = "a_thousand_nodes_stay_balanced_across_zones";
const PLAN_CPU_MAX: Duration = Duration::from_secs(5);

fn large(context: &Context) -> Result<Measurement> {
    let mut command = process::command("cargo");
    command
        .args(["test", "--release", "-p", "polyfs-master", "--lib", TEST])
        .args(["--", "--ignored", "--nocapture"])
        .env("CARGO_TARGET_DIR", &context.target)
        .current_dir(&context.root);
    let text = process::check(TEST, &mut command, Duration::from_secs(19 * 60))?;
    let said = text.lines().find_map(|line| {
        let figures = line.strip_prefix("planned with ")?;
        figures.split_once(" ms of CPU; ")
    });
    let (millis, more) = said.context("the test has not said what the plan took")?;
    Measurement::within(Duration::from_millis(millis.parse()?), PLAN_CPU_MAX, more)
}
