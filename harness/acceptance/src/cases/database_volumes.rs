//! Acceptance tests of volumes for databases: their options, and programs that outlive an outage.

use std::time::Duration;

use anyhow::Result;

use super::hosts::{count_checks, script_output};
use super::mirrors::script;
use super::{Context, Measurement, Requires, TestCase, docker};

const LIMIT: Duration = Duration::from_secs(1500);

pub(super) const OPTIONS: TestCase = TestCase {
    id: "database-options",
    title: "--for database sets three options that copies keep, and mounts follow a volume's timeout",
    requires: Requires::Mount,
    packages: &["fuse3", "iproute2", "python3"],
    limit: Duration::from_secs(400),
    run: |context| script(context, "database_volumes.py", &["options"]),
};

pub(super) const SIGNALS: TestCase = TestCase {
    id: "database-signals",
    title: "in an outage, handled signals end only lock waits in every PID namespace, and SIGKILL ends any call",
    run: |context| script(context, "database_volumes.py", &["signals"]),
    ..OPTIONS
};

pub(super) const SHUTDOWN: TestCase = TestCase {
    id: "database-shutdown",
    title: "the mount of a volume without a timeout stops during an outage, and names its unsaved files",
    run: |context| script(context, "database_volumes.py", &["shutdown"]),
    ..OPTIONS
};

pub(super) const SHORT_OUTAGE: TestCase = TestCase {
    id: "database-outage",
    title: "PostgreSQL in its own PID namespace outlives a quorum outage of 12 s",
    packages: &["fuse3", "iproute2", "postgresql", "python3"],
    limit: Duration::from_secs(600),
    run: |context| outages(context, "contained:12s"),
    ..OPTIONS
};

pub(crate) const ALL_OUTAGES: TestCase = TestCase {
    id: "database-faults",
    title: "PostgreSQL, MariaDB and SQLite outlive outages of up to 5 minutes, a pause of their machine and a restart of all nodes",
    limit: Duration::from_secs(1600),
    run: |context| {
        let all = "postgres,contained,mariadb,sqlite:12s,45s,5min,pause,restart";
        outages(context, all)
    },
    ..SHORT_OUTAGE
};

pub(super) const DOCKER: TestCase = TestCase {
    id: "docker-database",
    title: "one engine: PostgreSQL on a volume `for: database` outlives outages, a pause of its machine and a restart of the node",
    run: |context| docker::script(context, "docker_database.py", "outages"),
    ..docker::SWARM
};

fn outages(context: &Context, plan: &str) -> Result<Measurement> {
    script_output(context, "database_outages.py", plan, LIMIT).map(|it| count_checks(&it))
}
