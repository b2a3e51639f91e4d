//! Follows `docs/guides/shares.md` with Debian's Samba and NFS-Ganesha. Each test is one case of `scripts/shares.py`.

use std::time::Duration;

use super::hosts::script_case;
use super::{Requires, TestCase};

pub(super) const SMB: TestCase = TestCase {
    id: "share-smb",
    title: "Samba shows another mount's changes and locks, and snapshots as Previous Versions",
    requires: Requires::Mount,
    packages: &["fuse3", "iproute2", "python3"],
    limit: Duration::from_secs(300),
    run: |context| script_case(context, "shares.py", "smb"),
};

pub(super) const NFS: TestCase = TestCase {
    id: "share-nfs",
    title: "Ganesha shows another mount's changes and locks, and its file handles survive a restart",
    run: |context| script_case(context, "shares.py", "nfs"),
    ..SMB
};
