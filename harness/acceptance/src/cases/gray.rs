//! Machines and links that half fail: the scenarios of `polyfs-jepsen gray`.

use std::time::Duration;

use anyhow::{Context as _, Result};
use polyfs_processes as process;
use polyfs_tooling::jepsen;

use super::{Context, Measurement, Requires, TestCase};

const PACKAGES: &[&str] = &[
    "e2fsprogs",
    "fuse3",
    "gcc",
    "iproute2",
    "libc6-dev",
    "nftables",
];
/// Includes the build of `polyfs-jepsen`, if it is the first.
const LIMIT: Duration = Duration::from_secs(1800);

const fn test(
    id: &'static str,
    title: &'static str,
    run: fn(&Context) -> Result<Measurement>,
) -> TestCase {
    TestCase {
        id,
        title,
        requires: Requires::Mount,
        packages: PACKAGES,
        limit: LIMIT,
        run,
    }
}

pub(super) const ELECTION: TestCase = test(
    "gray-election",
    "a leader is elected, and no call fails, when it dies while all disks sync in 500 ms",
    |context| run(context, &["slow-election"], &[]),
);

pub(super) const DATA_DISK: TestCase = test(
    "gray-data-disk",
    "calls go on when the leader's data disk hangs beside a working log",
    |context| run(context, &["data-disk-hangs"], &[]),
);

pub(super) const LOSSY: TestCase = test(
    "gray-lossy",
    "calls regain their rate when the leader's link loses 15% of its packets",
    |context| run(context, &["lossy"], &[]),
);

pub(super) const CUT_LINK: TestCase = test(
    "gray-cut-link",
    "mounts at both ends of a cut link go on, and keep their locks",
    |context| run(context, &["cut-link"], &[]),
);

pub(super) const LEADER: TestCase = test(
    "gray-leader",
    "mounts hardly notice a leader with a slow disk, a starved processor or a half-working link",
    |context| {
        let scenarios = [
            "slow-sync",
            "slower-sync",
            "data-disk-slow",
            "reads-slow",
            "reads-hang",
            "starved",
            "large-packets",
            "one-way-link",
        ];
        run(context, &scenarios, &[])
    },
);

pub(super) const FOLLOWER: TestCase = test(
    "gray-follower",
    "mounts hardly notice a follower that half fails",
    |context| {
        let scenarios = [
            "slower-sync",
            "data-disk-hangs",
            "starved",
            "lossy",
            "large-packets",
            "cut-link",
        ];
        run(context, &scenarios, &["--follower"])
    },
);

pub(super) const EVERYWHERE: TestCase = test(
    "gray-everywhere",
    "no call fails when all disks are slow, or all nodes starved",
    |context| {
        run(
            context,
            &["slower-election", "all-sync-slowly", "all-starved"],
            &[],
        )
    },
);

pub(super) const STATUS: TestCase = test(
    "gray-status",
    "status reports stuck calls, and a full node beside a dead one stops no read",
    |context| run(context, &["all-data-disks-hang", "full-and-down"], &[]),
);

/// Runs the scenarios in turn. The figure is their longest pause.
fn run(context: &Context, scenarios: &[&str], flags: &[&str]) -> Result<Measurement> {
    let program = jepsen::build(&context.root, &context.target)?;
    let mut longest = 0.0_f64;
    for scenario in scenarios {
        let mut command = process::command(&program);
        // Other tests share the machine.
        command
            .args(["gray", "--slack", "3", "--scenario", scenario])
            .args(flags);
        command.arg("--binary").arg(&context.binary);
        command.arg("--out").arg(context.scratch.join("out"));
        let output = process::check("polyfs-jepsen gray", &mut command, LIMIT)?;
        let pause = output
            .split_once("longest pause ")
            .and_then(|it| it.1.split_once(' '));
        longest = longest.max(pause.context("no pause was printed")?.0.parse()?);
    }
    Ok(Measurement::new(longest, "s", "the longest pause"))
}
