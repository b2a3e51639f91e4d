//! Acceptance tests for operating a cluster: host names, and on Swarm the warnings, advice and procedures of the manual.

use super::TestCase;
use super::docker::{FAULTS, SINGLE, script};
use super::hosts::{self, script_case};

pub(super) const NAMES: TestCase = TestCase {
    id: "status-hosts",
    title: "status names the host of every node: dead, after all masters have restarted, and without a quorum",
    run: |context| script_case(context, "host_names.py", "names"),
    ..hosts::VALUES
};

pub(super) const BASICS: TestCase = TestCase {
    id: "swarm-advice",
    title: "one engine: a local volume that shadows a cluster volume is reported, and doctor's commands work",
    packages: &[
        "binutils",
        "busybox-static",
        "ca-certificates",
        "docker.io",
        "e2fsprogs",
        "iproute2",
        "iptables",
        "openssh-client",
        "python3",
    ],
    run: |context| script(context, "docker_operate.py", "basics"),
    ..SINGLE
};

pub(super) const HOSTS: TestCase = TestCase {
    id: "swarm-hosts",
    title: "three engines: a host without an agent is reported, a removed one rejoins, and an upgrade follows a secret rotation",
    limit: FAULTS.limit,
    run: |context| script(context, "docker_operate.py", "hosts"),
    ..BASICS
};

pub(super) const OPTIONS: TestCase = TestCase {
    id: "swarm-options",
    title: "one engine: edited volume options apply or get a warning, and a service's volume cannot be removed",
    run: |context| script(context, "docker_stacks.py", "options"),
    ..BASICS
};

pub(super) const ROTATION: TestCase = TestCase {
    id: "swarm-rotation",
    title: "two engines: a worker keeps a service's volume, a killed rotation resumes, and backups continue",
    run: |context| script(context, "docker_stacks.py", "rotation"),
    ..HOSTS
};

pub(super) const RECOVERY: TestCase = TestCase {
    id: "swarm-recovery",
    title: "four engines: one command per host recovers a lost quorum with two survivors and with one, and a fenced host rejoins",
    run: |context| script(context, "docker_operate.py", "recovery"),
    ..HOSTS
};
