//! Acceptance tests for the policies of volumes. Each runs one case of `scripts/policies.py`.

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
