//! Acceptance tests for the policies of volumes. Each runs one case of `scripts/policies.py` or `volume_copies.py`.

use std::time::Duration;

use super::mirrors::script;
use super::{TestCase, backups};

pub(super) const COMMANDS: TestCase = TestCase {
    id: "policy-commands",
    title: "policies place data and survive changes, clones, copies and backups; a lost one-replica volume harms no other",
    run: |context| script(context, "policies.py", &["commands"]),
    ..backups::TREE
};

pub(super) const OBSTACLES: TestCase = TestCase {
    id: "policy-obstacles",
    title: "a copy loses nothing to a writer or a crash, and a restore adapts a policy to its cluster",
    run: |context| script(context, "policies.py", &["obstacles"]),
    ..backups::TREE
};

pub(super) const COPY_ONLY: TestCase = TestCase {
    id: "policy-copy-only",
    title: "a copy-only node holds only copies, and its absence degrades nothing",
    run: |context| script(context, "policies.py", &["copy-only"]),
    ..backups::TREE
};

pub(super) const CHURN: TestCase = TestCase {
    id: "policy-churn",
    title: "creating and deleting 1,000 local volumes leaves no region behind",
    limit: Duration::from_secs(1800),
    run: |context| script(context, "policies.py", &["churn", "1000"]),
    ..backups::TREE
};

pub(super) const COPY_COMMANDS: TestCase = TestCase {
    id: "copy-commands",
    title: "a copy resumes or is cancelled, and mirrors keep their history through copies and renames",
    run: |context| script(context, "volume_copies.py", &["commands"]),
    ..backups::TREE
};

pub(super) const COPY_KILLS: TestCase = TestCase {
    id: "copy-kills",
    title: "a live copy is killed at every step under a writer, and the trees end equal",
    limit: Duration::from_secs(900),
    run: |context| script(context, "volume_copies.py", &["kills"]),
    ..backups::TREE
};

pub(super) const COPY_OUTAGE: TestCase = TestCase {
    id: "copy-outage",
    title: "a live copy of 2 GB in 10,000 files needs the volume unmounted for at most 10 s",
    limit: Duration::from_secs(1800),
    run: |context| script(context, "volume_copies.py", &["outage", "10000", "2000"]),
    ..backups::TREE
};
