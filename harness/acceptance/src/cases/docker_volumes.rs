//! Acceptance tests of volume options, exclusive volumes and the example stacks on real Docker engines.

use std::time::Duration;

use super::TestCase;
use super::docker::{FAULTS, SINGLE, SWARM, script, script_within};

const DEFAULTS_LIMIT: Duration = Duration::from_secs(2 * 3600);

pub(super) const OPTIONS: TestCase = TestCase {
    id: "docker-options",
    title: "one engine: options outlast Docker's copy, containers take turns on an exclusive volume, and no copy stays in a container",
    run: |context| script(context, "docker_volumes.py", "options"),
    ..SINGLE
};

pub(super) const EXCLUSIVE: TestCase = TestCase {
    id: "docker-exclusive",
    title: "one engine: errors name a volume's holder, a fenced container is stopped, and the plugin hides nothing of the host",
    run: |context| script(context, "docker_volumes.py", "exclusive"),
    ..FAULTS
};

pub(super) const FILL: TestCase = TestCase {
    id: "docker-fill",
    title: "one engine: containers wait for a volume's first fill, and a failed fill is refused until it is redone",
    run: |context| script(context, "docker_fill.py", "one-host"),
    ..SINGLE
};

pub(super) const FILL_FAULTS: TestCase = TestCase {
    id: "docker-interrupted-fill",
    title: "two engines: no container starts on a fill that is running, paused or cut off by a power failure",
    run: |context| script(context, "docker_fill.py", "two-hosts"),
    ..FAULTS
};

pub(super) const FAILOVER: TestCase = TestCase {
    id: "swarm-failover",
    title: "three engines: PostgreSQL on an exclusive volume loses no commit when its host is partitioned, frozen or powered off",
    run: |context| script(context, "docker_failover.py", "failover"),
    ..SWARM
};

pub(super) const DEFAULTS: TestCase = TestCase {
    id: "swarm-defaults",
    title: "three engines: four databases on volumes without options lose no commit through partitions, pauses, outages and redeploys",
    limit: DEFAULTS_LIMIT,
    run: |context| script_within(context, "docker_defaults.py", "defaults", DEFAULTS_LIMIT),
    ..SWARM
};

pub(super) const MIRRORS: TestCase = TestCase {
    id: "swarm-mirrors",
    title: "the example stacks mirror and back up a volume over SFTP and to S3 with TLS",
    run: |context| script(context, "docker_mirrors.py", "mirrors"),
    ..SWARM
};
