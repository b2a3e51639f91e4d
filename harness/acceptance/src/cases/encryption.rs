//! Acceptance tests for encrypted disks. Each runs one case of `scripts/encryption.py`.

use std::time::Duration;

use super::mirrors::script;
use super::{Requires, TestCase};

pub(super) const IMAGE: TestCase = TestCase {
    id: "encryption-image",
    title: "after snapshots, sealing, fsck and a recovery, a raw disk shows names and contents only without a disk key",
    requires: Requires::Mount,
    packages: &["attr", "e2fsprogs", "fuse3", "iproute2", "python3"],
    limit: Duration::from_secs(600),
    run: |context| script(context, "encryption.py", &["image"]),
};

pub(super) const KEYS: TestCase = TestCase {
    id: "encryption-keys",
    title: "a missing or wrong disk key changes nothing, and a change of key rewrites no data",
    run: |context| script(context, "encryption.py", &["keys"]),
    ..IMAGE
};

pub(super) const CONVERSION: TestCase = TestCase {
    id: "encryption-conversion",
    title: "a plain cluster is encrypted node by node under a writer, and status and doctor show the mix",
    run: |context| script(context, "encryption.py", &["conversion"]),
    ..IMAGE
};

pub(super) const VOLUME: TestCase = TestCase {
    id: "encryption-volume",
    title: "plain nodes hold no name or byte of a volume with --disks encrypted",
    run: |context| script(context, "encryption.py", &["volume"]),
    ..IMAGE
};

pub(super) const GOCRYPTFS: TestCase = TestCase {
    id: "encryption-gocryptfs",
    title: "gocryptfs on an exclusive volume survives a takeover, and the nodes store no plain text",
    packages: &[
        "attr",
        "e2fsprogs",
        "fuse3",
        "gocryptfs",
        "iproute2",
        "python3",
    ],
    run: |context| script(context, "encryption.py", &["gocryptfs"]),
    ..IMAGE
};
