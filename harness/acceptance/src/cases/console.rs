//! Acceptance test for the web console, in headless Chromium.

use std::time::Duration;

use anyhow::{Context as _, Result};
use polyfs_tooling::install;

use super::{Context, Measurement, Requires, TestCase};

pub(crate) const CONSOLE: TestCase = TestCase {
    id: "console",
    title: "the console needs a login, explains a killed node and a lost quorum, and shows names as text",
    requires: Requires::Mount,
    packages: &["chromium", "fuse3", "python3"],
    limit: Duration::from_secs(480),
    run,
};

fn run(context: &Context) -> Result<Measurement> {
    let script = context.root.join("console/tests/acceptance.js");
    let chromium = install::find("chromium").context("chromium is not on PATH")?;
    let arguments = [&script, &context.binary, &chromium];
    let output = context.bash(
        "console",
        r#"node "$@""#,
        &arguments,
        Duration::from_secs(450),
    )?;
    Ok(Measurement::count(
        output.matches("passed: ").count(),
        "states",
        "each at desktop and phone width",
    ))
}
