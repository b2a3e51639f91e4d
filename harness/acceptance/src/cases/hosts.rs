//! Acceptance tests for typed values and unusual hosts. Each runs one case of `scripts/hosts.py` in its own namespaces.

use std::time::Duration;

use anyhow::Result;

use super::{Context, Measurement, Requires, TestCase};
use polyfs_processes as process;

const LIMIT: Duration = Duration::from_secs(400);
const ROLLING_LIMIT: Duration = Duration::from_secs(1200);

pub(super) const VALUES: TestCase = TestCase {
    id: "host-values",
    title: "default ports, units, a remembered zone, confirmations, escaped errors, and JSON without a cluster",
    requires: Requires::Mount,
    packages: &["iproute2", "python3"],
    limit: LIMIT,
    run: |context| case(context, "values"),
};

pub(super) const NAMES: TestCase = TestCase {
    id: "host-names",
    title: "the cluster is found although the first nameserver, address or waypoint does not respond",
    run: |context| case(context, "names"),
    ..VALUES
};

pub(super) const ADMIN: TestCase = TestCase {
    id: "host-admin",
    title: "admin commands find the units' settings, and take a host name or an address for a node",
    run: |context| script_case(context, "admin_names.py", "admin"),
    ..VALUES
};

pub(super) const BTRFS: TestCase = TestCase {
    id: "host-btrfs",
    title: "new and existing data directories on btrfs become NOCOW, and the node survives a full disk",
    packages: &["btrfs-progs", "e2fsprogs", "iproute2", "python3"],
    run: |context| case(context, "btrfs"),
    ..VALUES
};

pub(super) const FALLOCATE: TestCase = TestCase {
    id: "host-fallocate",
    title: "a node works without fallocate and hole punching, and warns about it",
    packages: &["e2fsprogs", "iproute2", "python3"],
    run: |context| case(context, "fallocate"),
    ..VALUES
};

pub(super) const MAINTENANCE: TestCase = TestCase {
    id: "host-maintenance",
    title: "a second disk, a rolling restart by ok-to-stop, an unmounted disk, a wiped host and the last waypoint",
    run: |context| case(context, "maintenance"),
    ..FALLOCATE
};

pub(super) const DISKS: TestCase = TestCase {
    id: "host-disks",
    title: "one command runs three disks, which are added, reordered, unmounted and fail one by one",
    run: |context| case(context, "disks"),
    ..FALLOCATE
};

pub(super) const DATABASE: TestCase = TestCase {
    id: "host-database-dir",
    title: "a node moves its log and database to another disk, which is then missing, stale, full and salvaged",
    run: |context| case(context, "database_dir"),
    ..VALUES
};

pub(super) const COLD: TestCase = TestCase {
    id: "host-cold-database",
    title: "after a crash, the consensus thread does not wait for reads of the database",
    packages: &["iproute2", "python3", "strace"],
    run: |context| case(context, "cold_database"),
    ..VALUES
};

pub(super) const ROLLING: TestCase = TestCase {
    id: "rolling-postgres",
    title: "PostgreSQL works while each machine is restarted and then replaced, one of them behind a slow link",
    packages: &["iproute2", "postgresql", "python3"],
    limit: ROLLING_LIMIT,
    run: |context| {
        script_output(context, "rolling.py", "rolling", ROLLING_LIMIT).map(|it| count_checks(&it))
    },
    ..VALUES
};

pub(super) const MOUNTPOINT: TestCase = TestCase {
    id: "host-mountpoint",
    title: "writes under a mount that has ended are rejected or explained",
    run: |context| case(context, "mountpoint"),
    ..FALLOCATE
};

pub(super) const UNIT: TestCase = TestCase {
    id: "host-unit",
    title: "systemd orders no boot target after the mount unit",
    packages: &["iproute2", "python3", "systemd"],
    run: |context| case(context, "unit"),
    ..VALUES
};

pub(super) const PROCESS_GROUP: TestCase = TestCase {
    id: "host-automount",
    title: "the mount helper mounts within an automounter's process group, and then leaves it",
    run: |context| script_case(context, "automount.py", "groups"),
    ..VALUES
};

fn case(context: &Context, name: &str) -> Result<Measurement> {
    script_case(context, "hosts.py", name)
}

/// Runs one case of a script in new namespaces, and counts its checks.
pub(super) fn script_case(context: &Context, script: &str, name: &str) -> Result<Measurement> {
    script_output(context, script, name, LIMIT).map(|it| count_checks(&it))
}

pub(super) fn count_checks(output: &str) -> Measurement {
    let checks = output.lines().filter(|line| line.starts_with("ok "));
    Measurement::count(checks.count(), "checks", "")
}

/// Runs one case of a script in new namespaces, and returns its output.
pub(super) fn script_output(
    context: &Context,
    script: &str,
    name: &str,
    limit: Duration,
) -> Result<String> {
    let mut command = process::command("unshare");
    command.args(["--net", "--pid", "--mount-proc", "--kill-child", "python3"]);
    command.arg(context.root.join("harness/acceptance/scripts").join(script));
    command.arg(name).args([&context.binary, &context.root]);
    command.current_dir(context.directory("host")?);
    process::check(name, &mut command, limit)
}
