//! Acceptance tests for inotify events across mounts. Each runs one case of `scripts/notifications.py`.

use super::mirrors::script;
use super::{TestCase, backups};

pub(super) const EVENTS: TestCase = TestCase {
    id: "notify-events",
    title: "each kind of change on another mount raises its inotify event, also for bind mounts, subdirectories and tokens",
    run: |context| script(context, "notifications.py", &["events"]),
    ..backups::TREE
};

pub(super) const IDLE: TestCase = TestCase {
    id: "notify-idle",
    title: "a watching mount sends no query while it is idle, and leaves another mount its deferred changes",
    packages: &["fuse3", "iproute2", "procps", "python3"],
    run: |context| script(context, "notifications.py", &["idle"]),
    ..backups::TREE
};

pub(super) const FAILOVER: TestCase = TestCase {
    id: "notify-failover",
    title: "a watching mount gets its events while each node in turn is paused",
    run: |context| script(context, "notifications.py", &["failover"]),
    ..backups::TREE
};

pub(super) const FAULTS: TestCase = TestCase {
    id: "notify-faults",
    title: "a watcher converges through crashes, upgrades, pauses and partitions of its mount, which changes nothing",
    packages: &["fuse3", "iproute2", "iptables", "procps", "python3"],
    run: |context| script(context, "notifications.py", &["faults", "1", "8"]),
    ..backups::TREE
};

pub(super) const PROGRAMS: TestCase = TestCase {
    id: "notify-programs",
    title: "unchanged Traefik, rsyslog and Node react to another mount's changes",
    packages: &["fuse3", "iproute2", "nodejs", "python3"],
    run: |context| script(context, "notifications.py", &["programs"]),
    ..backups::TREE
};
