//! Acceptance tests for exclusive volumes: the commands, outages, takeover and fencing, on real mounts.

use std::time::Duration;

use anyhow::Result;

use super::cluster::Cluster;
use super::hosts::{count_checks, script_output};
use super::{Context, Measurement, Requires, TestCase};

const LIMIT: Duration = Duration::from_secs(400);
const TAKEOVER_LIMIT: Duration = Duration::from_secs(900);

pub(super) const EXCLUSIVE: TestCase = TestCase {
    id: "exclusive",
    title: "an exclusive volume admits one writer, and a successor fences it through reloads and worker crashes",
    requires: Requires::Mount,
    packages: &["fuse3", "procps"],
    limit: Duration::from_secs(500),
    run,
};

pub(super) const MARIADB: TestCase = TestCase {
    id: "takeover-mariadb",
    title: "MariaDB on an exclusive volume loses no commit when its host is frozen, partitioned or killed",
    requires: Requires::Mount,
    packages: &["fuse3", "iproute2", "python3"],
    limit: TAKEOVER_LIMIT,
    run: |context| takeover(context, "mariadb"),
};

pub(super) const VALKEY: TestCase = TestCase {
    id: "takeover-valkey",
    title: "Valkey on an exclusive volume loses no commit when its host is frozen, partitioned or killed",
    run: |context| takeover(context, "valkey"),
    ..MARIADB
};

pub(super) const ETCD: TestCase = TestCase {
    id: "takeover-etcd",
    title: "etcd on an exclusive volume loses no commit when its host is frozen, partitioned or killed",
    run: |context| takeover(context, "etcd"),
    ..MARIADB
};

fn takeover(context: &Context, engine: &str) -> Result<Measurement> {
    script_output(context, "takeover.py", engine, TAKEOVER_LIMIT).map(|it| count_checks(&it))
}

fn run(context: &Context) -> Result<Measurement> {
    let cluster = Cluster::start(&context.binary, &context.scratch, 1)?;
    let arguments = [context.binary.as_os_str(), cluster.waypoint.as_ref()];
    let script = include_str!("../../scripts/exclusive.sh");
    let output = context.bash("exclusive volumes", script, &arguments, LIMIT)?;
    let seconds = output.lines().last().unwrap_or_default().parse()?;
    cluster.fsck()?;
    Ok(Measurement::new(
        seconds,
        "s",
        "from a writer's freeze to its successor's mount (target 15)",
    ))
}
