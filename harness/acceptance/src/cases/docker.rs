//! Acceptance tests on real Docker engines. Each runs a script that starts its engines in namespaces of their own.

use std::time::Duration;

use anyhow::Result;
use polyfs_processes as process;
use polyfs_tooling::image;
use polyfs_tooling::platform::Platform;

use super::{Context, Measurement, Requires, TestCase};

const LIMIT: Duration = Duration::from_secs(1800);

pub(super) const SINGLE: TestCase = TestCase {
    id: "docker-single",
    title: "one engine: Compose installs the plugin, containers share a volume, and bad names and options are refused",
    requires: Requires::Mount,
    packages: &[
        "binutils",
        "busybox-static",
        "ca-certificates",
        "docker-compose",
        "docker.io",
        "e2fsprogs",
        "iproute2",
        "openssh-client",
        "python3",
    ],
    limit: Duration::from_secs(600),
    run: |context| script(context, "docker_single.py", "basics"),
};

pub(super) const FAULTS: TestCase = TestCase {
    id: "docker-faults",
    title: "one engine: crashes and outages leave no stale use count, stuck volume, local stand-in or slow boot",
    limit: LIMIT,
    run: |context| script(context, "docker_single.py", "faults"),
    ..SINGLE
};

pub(super) const PROPAGATION: TestCase = TestCase {
    id: "docker-propagation",
    title: "one engine: a mount that it cannot see is refused and repaired, and stranded files are reported and kept",
    run: |context| script(context, "docker_restarts.py", "propagation"),
    ..SINGLE
};

pub(super) const LATE: TestCase = TestCase {
    id: "docker-late",
    title: "one engine: containers return to their volumes after racing enables, a late cluster and a late disk",
    run: |context| script(context, "docker_restarts.py", "late"),
    ..FAULTS
};

pub(super) const DISKS: TestCase = TestCase {
    id: "docker-disks",
    title: "one engine: a running plugin gets a list of disks, volume options place data on them, and one rejoins and then recovers the cluster",
    run: |context| script(context, "docker_single.py", "disks"),
    ..FAULTS
};

pub(super) const SWARM: TestCase = TestCase {
    id: "swarm",
    title: "three engines and one stack file: PostgreSQL fails over, a host joins, all reboot, and an update fails no call",
    packages: &[
        "binutils",
        "busybox-static",
        "ca-certificates",
        "curl",
        "docker.io",
        "e2fsprogs",
        "iproute2",
        "iptables",
        "nginx",
        "openssh-client",
        "postgresql",
        "python3",
    ],
    run: |context| script(context, "docker_swarm.py", "lifecycle"),
    ..FAULTS
};

pub(super) const MANAGERS: TestCase = TestCase {
    id: "swarm-managers",
    title: "replacing every manager bootstraps no second cluster, even while the first is down",
    run: |context| script(context, "docker_swarm.py", "managers"),
    ..SWARM
};

pub(super) fn script(context: &Context, file: &str, case: &str) -> Result<Measurement> {
    script_within(context, file, case, LIMIT)
}

pub(super) fn script_within(
    context: &Context,
    file: &str,
    case: &str,
    limit: Duration,
) -> Result<Measurement> {
    let work = context.directory("d")?;
    image::build(
        &context.root,
        &context.binary,
        &work.join("polyfs.tar"),
        &Platform::Native,
    )?;
    let mut command = process::command("unshare");
    command.args([
        "--net",
        "--pid",
        "--mount-proc",
        "--kill-child",
        "python3",
        "-B",
    ]);
    command.arg(context.root.join("harness/acceptance/scripts").join(file));
    command.env("POLYFS_CACHE", polyfs_tooling::install::cache());
    command.env(
        polyfs_tooling::kubernetes::VARIABLE,
        polyfs_tooling::kubernetes::directory()?,
    );
    let output = process::check(case, command.arg(case).current_dir(work), limit)?;
    let checks = output.lines().filter(|line| line.starts_with("ok "));
    let figures = output
        .lines()
        .filter_map(|line| line.strip_prefix("figure "));
    Ok(Measurement::count(
        checks.count(),
        "checks",
        &figures.collect::<Vec<_>>().join(", "),
    ))
}
