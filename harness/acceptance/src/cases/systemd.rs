//! The test on three hosts with systemd and Swarm, which install the .deb and the image.

use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::Result;
use polyfs_processes as process;
use polyfs_tooling::install;
use polyfs_tooling::package::Packager;
use polyfs_tooling::platform::Platform;

use super::{Measurement, Requires, TestCase};

/// For the installation and one round of faults on a busy machine.
const LIMIT: Duration = Duration::from_secs(2 * 3600);

pub(crate) const HOSTS: TestCase = TestCase {
    id: "systemd-hosts",
    title: "three systemd hosts: after reboots, power cuts, restarts, redeploys, rotation and recovery, every program has its volume",
    requires: Requires::Mount,
    packages: &[
        "binutils",
        "busybox-static",
        "ca-certificates",
        "debian-archive-keyring",
        "dpkg-dev",
        "e2fsprogs",
        "iproute2",
        "mmdebstrap",
        "openssh-client",
        "python3",
    ],
    limit: LIMIT,
    run: |it| {
        let checks = run_systemd_hosts(&it.root, &it.binary, &it.scratch, 1, Duration::ZERO)?;
        Ok(Measurement::count(checks, "checks", ""))
    },
};

/// Downloads the hosts' root filesystem, unless it is cached, and returns its path.
pub(crate) fn install(root: &Path) -> Result<PathBuf> {
    let tree = std::path::absolute(install::cache().join("systemd-root"))?;
    if !tree.is_dir() {
        let mut command = process::command("bash");
        command.arg(root.join("harness/tooling/scripts/fetch-systemd-root.sh"));
        process::check("fetch-systemd-root.sh", command.arg(&tree), LIMIT)?;
    }
    Ok(tree)
}

/// Runs every fault of `systemd-hosts` once, and then more until `duration` is over. Returns the number of checks.
///
/// It packages `binary` with the checkout `root` into the existing directory `out`. All paths are absolute.
pub fn run_systemd_hosts(
    root: &Path,
    binary: &Path,
    out: &Path,
    seed: u64,
    duration: Duration,
) -> Result<usize> {
    let packager = Packager {
        root,
        binary,
        out,
        platform: &Platform::Native,
    };
    packager.deb()?;
    packager.image()?;
    let script = root.join("harness/acceptance/scripts/systemd_swarm.py");
    let mut command = process::command("python3");
    command.arg("-B").arg(script).arg("--packages").arg(out);
    command.arg(format!("--seed={seed}"));
    command.arg(format!("--seconds={}", duration.as_secs()));
    command.env("POLYFS_CACHE", install::cache());
    let output = process::check("systemd_swarm.py", &mut command, duration + LIMIT)?;
    Ok(output.lines().filter(|it| it.starts_with("ok ")).count())
}
