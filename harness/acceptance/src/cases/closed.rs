//! Each documented way to start, with default settings, is closed to other users and hosts.

use std::time::Duration;

use anyhow::{Result, ensure};

use super::hosts::count_checks;
use super::{Context, Measurement, Requires, TestCase, boot, docker, kubernetes};
use polyfs_processes as process;

const LIMIT: Duration = Duration::from_secs(1800);

pub(super) const UP: TestCase = TestCase {
    id: "closed-up",
    title: "polyfs up, its console and a machine that joins it are closed by default",
    requires: Requires::Mount,
    packages: &["binutils", "curl", "iproute2", "python3"],
    limit: Duration::from_secs(600),
    run: |context| machines(context, "up"),
};

pub(super) const LOOPBACK: TestCase = TestCase {
    id: "closed-loopback",
    title: "a cluster on loopback is closed and its waypoint remembers it, without flags; --no-secret opens one",
    run: |context| machines(context, "loopback"),
    ..UP
};

/// Run by `cargo xtask nightly upgrade`, which supplies the old binary.
pub(crate) const UPGRADE: TestCase = TestCase {
    id: "closed-upgrade",
    title: "an open cluster of 0.4.0 is upgraded and closed under load, and no call fails",
    limit: LIMIT,
    run: |context| {
        ensure!(context.old_binary.is_some(), "no old binary was given");
        machines(context, "upgrade")
    },
    ..UP
};

pub(super) const DOCKER: TestCase = TestCase {
    id: "closed-docker",
    title: "Compose and Swarm are closed by default",
    packages: &[
        "binutils",
        "busybox-static",
        "ca-certificates",
        "curl",
        "docker-compose",
        "docker.io",
        "e2fsprogs",
        "iproute2",
        "iptables",
        "openssh-client",
        "postgresql",
        "python3",
    ],
    run: |context| docker::script(context, "closed_docker.py", "both"),
    ..docker::FAULTS
};

pub(super) const PACKAGES: TestCase = TestCase {
    id: "closed-packages",
    title: "the packaged units refuse to start without a secret, and find it in its default place",
    run: |context| boot::on_systemd(context, "closed_packages.py"),
    ..boot::UNITS
};

pub(super) const MANIFEST: TestCase = TestCase {
    id: "kubernetes-closed-manifest",
    title: "the manifest is closed by default",
    run: |context| docker::script(context, "closed_kubernetes.py", "manifest"),
    ..kubernetes::CLAIMS
};

pub(super) const CHART: TestCase = TestCase {
    id: "kubernetes-closed-chart",
    title: "the chart is closed by default",
    run: |context| docker::script(context, "closed_kubernetes.py", "chart"),
    ..kubernetes::CLAIMS
};

fn machines(context: &Context, case: &str) -> Result<Measurement> {
    let mut command = process::command("unshare");
    command.args(["--net", "--pid", "--mount-proc", "--kill-child"]);
    command.args(["python3", "-B"]);
    command.arg(context.root.join("harness/acceptance/scripts/closed.py"));
    command.arg(case).arg(&context.binary);
    command.args(&context.old_binary);
    command.current_dir(context.directory("hosts")?);
    process::check(case, &mut command, LIMIT).map(|it| count_checks(&it))
}
