//! Acceptance tests for `polyfs doctor` and progress bars. Each runs one case of `scripts/doctor.py` in its own namespaces.

use super::TestCase;
use super::hosts::{self, script_case};

pub(super) const HOST: TestCase = TestCase {
    id: "doctor-host",
    title: "without a cluster, doctor names an old kernel, missing FUSE, unsafe filesystems and a slow disk",
    packages: &["e2fsprogs", "faketime", "iproute2", "python3", "strace"],
    run: |context| script_case(context, "doctor.py", "host"),
    ..hosts::VALUES
};

pub(super) const CLUSTER: TestCase = TestCase {
    id: "doctor-cluster",
    title: "doctor names a node on tmpfs, clock skew, slow and broken links, zones, versions and plaintext",
    run: |context| script_case(context, "doctor.py", "cluster"),
    ..HOST
};

pub(super) const PROGRESS: TestCase = TestCase {
    id: "progress",
    title: "doctor passes a sound cluster; fsck, scrub, drain, salvage and recover draw bars only on a terminal",
    run: |context| script_case(context, "doctor.py", "progress"),
    ..hosts::VALUES
};
