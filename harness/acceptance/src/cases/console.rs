//! Acceptance test for the web console, in headless Chromium.

use std::time::Duration;

use anyhow::{Context as _, Result};
use polyfs_tooling::install;

use super::{Context, Measurement, Requires, TestCase};

pub(crate) const CONSOLE: TestCase = TestCase {
    id: "console",
    title: "status, doctor, the console, the metrics and a webhook show the same problems, also in outages",
    requires: Requires::Mount,
    packages: &[
        "chromium", "faketime", "fuse3", "iproute2", "nftables", "openssl", "python3",
    ],
    limit: Duration::from_secs(630),
    run,
};

fn run(context: &Context) -> Result<Measurement> {
    let script = context.root.join("console/tests/acceptance.js");
    let chromium = install::find("chromium").context("chromium is not on PATH")?;
    let arguments = [&script, &context.binary, &chromium];
    let output = context.bash(
        "console",
        r#"unshare --net --mount sh -c 'ip link set lo up && exec node "$@"' sh "$@""#,
        &arguments,
        Duration::from_secs(600),
    )?;
    Ok(Measurement::count(
        output.matches("passed: ").count(),
        "states",
        "each at desktop and phone width",
    ))
}
