//! Acceptance tests for backups. Each runs one case of a script `scripts/backup*.py`.

use std::time::Duration;

use super::mirrors::script;
use super::{Requires, TestCase};

pub(super) const TREE: TestCase = TestCase {
    id: "backup-tree",
    title: "every kind of file restores equal on a new cluster; damage, kills, a wrong passphrase and a second cluster do no harm",
    requires: Requires::Mount,
    packages: &["acl", "attr", "fuse3", "iproute2", "python3"],
    limit: Duration::from_secs(900),
    run: |context| script(context, "backups.py", &["tree"]),
};

pub(super) const FAULTS: TestCase = TestCase {
    id: "backup-faults",
    title: "backups stay incremental through sealing, splits, a node kill and clones",
    limit: Duration::from_secs(1800),
    run: |context| script(context, "backups.py", &["faults"]),
    ..TREE
};

pub(super) const RECOVERY: TestCase = TestCase {
    id: "backup-recovery",
    title: "a recovered cluster keeps its target, and content that it lost fails the backup",
    run: |context| script(context, "backups.py", &["recovery"]),
    ..FAULTS
};

pub(super) const DISASTER: TestCase = TestCase {
    id: "backup-disaster",
    title: "a cluster with five volumes is destroyed, and one command restores all with their options and schedules",
    run: |context| script(context, "backup_schedules.py", &["disaster"]),
    ..TREE
};

pub(super) const OBSTACLES: TestCase = TestCase {
    id: "backup-obstacles",
    title: "`restore --all` continues after a kill, and overwrites no volume",
    run: |context| script(context, "backup_schedules.py", &["obstacles"]),
    ..TREE
};

pub(super) const SCHEDULE: TestCase = TestCase {
    id: "backup-schedule",
    title: "a schedule reports failed prunes and damage, outlasts removed volumes and swapped disks, and leaks no snapshot",
    run: |context| script(context, "backup_schedules.py", &["schedule"]),
    ..TREE
};

pub(super) const POSTGRES: TestCase = TestCase {
    id: "backup-postgres",
    title: "ten backups under pgbench to SeaweedFS and OpenSSH each restore on a new cluster and pass pg_amcheck",
    packages: &[
        "fuse3",
        "iproute2",
        "openssh-client",
        "postgresql",
        "python3",
    ],
    run: |context| script(context, "backups.py", &["postgres", "10"]),
    ..FAULTS
};

pub(super) const BENCHMARK: TestCase = TestCase {
    id: "backup-bench",
    title: "backup and restore match restic; 1% of changes is 5 times as fast and costs 3%; 100,000 files take 200 MB",
    packages: &["fuse3", "iproute2", "python3", "time"],
    run: |context| {
        script(
            context,
            "backup_bench.py",
            &["all", "2048", "10000", "100000"],
        )
    },
    ..FAULTS
};
