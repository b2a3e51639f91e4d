//! Acceptance tests for permanent mounts and late disks.

use std::time::Duration;

use anyhow::Result;
use polyfs_processes as process;

use super::hosts::{VALUES, count_checks, script_case};
use super::{Context, Measurement, TestCase, packages, systemd};

const UNITS_LIMIT: Duration = Duration::from_secs(1800);

pub(super) const FSTAB: TestCase = TestCase {
    id: "boot-fstab",
    title: "an fstab mount guards its mount point, waits for the cluster and logs losses, and doctor checks it",
    packages: &["e2fsprogs", "iproute2", "python3"],
    run: |context| script_case(context, "boot.py", "fstab"),
    ..VALUES
};

pub(super) const DISKS: TestCase = TestCase {
    id: "boot-disks",
    title: "a nested btrfs subvolume, a container's boot ID, and a waypoint's disk that is missing or has failed",
    packages: &["btrfs-progs", "e2fsprogs", "iproute2", "python3"],
    run: |context| script_case(context, "boot.py", "disks"),
    ..VALUES
};

pub(super) const UNITS: TestCase = TestCase {
    id: "boot-units",
    title: "a systemd host with late disks starts its node, mounts and services, and saves their writes at shutdown",
    limit: UNITS_LIMIT,
    run: |context| on_systemd(context, "systemd_boot.py"),
    ..systemd::HOSTS
};

/// Runs a script that installs the .deb on a host with systemd.
pub(super) fn on_systemd(context: &Context, file: &str) -> Result<Measurement> {
    let deb = packages::packager(context).deb()?;
    let tree = systemd::install(&context.root)?;
    let script = r#"exec unshare --net --pid --mount-proc --kill-child python3 -B "$1/harness/acceptance/scripts/$0" "$2" "$3""#;
    let mut command = process::command("bash");
    command.args(["-ec", script, file]);
    command.args([&context.root, &deb, &tree]);
    command.current_dir(context.directory("host")?);
    process::check(file, &mut command, UNITS_LIMIT).map(|it| count_checks(&it))
}
