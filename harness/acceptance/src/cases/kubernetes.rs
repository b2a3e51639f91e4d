//! Acceptance tests on real Kubernetes nodes. Each runs a script that starts its cluster in namespaces of its own.

use std::time::Duration;

use super::docker::script;
use super::{Requires, TestCase};

pub(super) const SINGLE: TestCase = TestCase {
    id: "kubernetes-single",
    title: "one node and one manifest: claims are provisioned, cloned, expanded and deleted, and bad ones get an event",
    requires: Requires::Mount,
    packages: &[
        "binutils",
        "busybox-static",
        "ca-certificates",
        "curl",
        "e2fsprogs",
        "iproute2",
        "libseccomp2",
        "openssh-client",
        "openssl",
        "python3",
    ],
    limit: Duration::from_secs(600),
    run: |context| script(context, "kubernetes_single.py", "basics"),
};

pub(super) const CLAIMS: TestCase = TestCase {
    id: "kubernetes-claims",
    title: "fifty claims come and go while the agent is killed, and leak no volume or mount",
    limit: Duration::from_secs(1800),
    run: |context| script(context, "kubernetes_single.py", "claims"),
    ..SINGLE
};

pub(super) const FAULTS: TestCase = TestCase {
    id: "kubernetes-faults",
    title: "pods with dead mounts are replaced, and a second installation finds the data",
    run: |context| script(context, "kubernetes_single.py", "faults"),
    ..CLAIMS
};

pub(super) const SHARING: TestCase = TestCase {
    id: "kubernetes-sharing",
    title: "three nodes find each other, share a volume, and take turns on an exclusive one",
    run: |context| script(context, "kubernetes_failover.py", "sharing"),
    ..CLAIMS
};

pub(super) const POSTGRES: TestCase = TestCase {
    id: "kubernetes-postgres",
    title: "three nodes: PostgreSQL sees no error in an upgrade, and loses no commit in a power-off, partition or reboot",
    packages: &[
        "binutils",
        "busybox-static",
        "ca-certificates",
        "curl",
        "e2fsprogs",
        "iproute2",
        "libseccomp2",
        "nginx",
        "openssh-client",
        "openssl",
        "postgresql",
        "python3",
    ],
    run: |context| script(context, "kubernetes_failover.py", "postgres"),
    ..CLAIMS
};

pub(super) const EXTERNAL: TestCase = TestCase {
    id: "kubernetes-external",
    title: "a node mounts an existing cluster, and an imported volume serves a claim",
    run: |context| script(context, "kubernetes_single.py", "external"),
    ..CLAIMS
};

pub(super) const RECOVERY: TestCase = TestCase {
    id: "kubernetes-recovery",
    title: "three nodes: one recovers from a lost quorum, its pod is replaced, and the others rejoin",
    run: |context| script(context, "kubernetes_failover.py", "recovery"),
    ..CLAIMS
};

pub(super) const BACKUP: TestCase = TestCase {
    id: "kubernetes-backup",
    title: "the example makes backups, and after the loss of all data a claim gets its volume back",
    run: |context| script(context, "kubernetes_single.py", "backup"),
    ..CLAIMS
};

pub(super) const SOURCES: TestCase = TestCase {
    id: "kubernetes-sources",
    title: "fsGroup follows its policy, and snapshots and pending clones outlive their claims",
    run: |context| script(context, "kubernetes_claims.py", "sources"),
    ..CLAIMS
};

pub(super) const RESTORE: TestCase = TestCase {
    id: "kubernetes-restore",
    title: "the guide restores all claims from backups alone",
    run: |context| script(context, "kubernetes_claims.py", "restore"),
    ..CLAIMS
};

pub(super) const DRAIN: TestCase = TestCase {
    id: "kubernetes-drain",
    title: "three nodes: an unmounted disk is refused, and a drain waits until a wiped node's two disks are refilled",
    run: |context| script(context, "kubernetes_drain.py", "drain"),
    ..CLAIMS
};

pub(super) const MANAGED: TestCase = TestCase {
    id: "kubernetes-managed",
    title: "four nodes: critical pods have a quota, and a deleted node is rebuilt at once and may return",
    run: |context| script(context, "kubernetes_managed.py", "managed"),
    ..CLAIMS
};

pub(super) const MANUAL: TestCase = TestCase {
    id: "kubernetes-manual",
    title: "three nodes: the manual's commands install, rotate the secret, remove a node and replace a host pod",
    run: |context| script(context, "kubernetes_manual.py", "manual"),
    ..CLAIMS
};

pub(super) const HOSTS: TestCase = TestCase {
    id: "kubernetes-hosts",
    title: "a node with noexec, a stale kubelet directory and a PID limit keeps its mounts, and leaves kubelet headroom",
    run: |context| script(context, "kubernetes_hosts.py", "hosts"),
    ..CLAIMS
};
