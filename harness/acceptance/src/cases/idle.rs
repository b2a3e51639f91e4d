//! Acceptance test for the CPU and memory use of an idle cluster.

use std::time::Duration;

use anyhow::{Result, ensure};
use polyfs_processes::inspect;

use super::cluster::Cluster;
use super::{Context, Measurement, Requires, TestCase, up};

const WATCHED: Duration = Duration::from_secs(60);
/// Of one core, in all: what we aim at; a failure only well beyond it.
const PERCENT_TARGET: f64 = 3.0;
const PERCENT_MAX: f64 = 3.0 * PERCENT_TARGET;
/// Resident, in all, without code, whose share depends on the build profile and on which other tests run.
const BYTES_MAX: u64 = 110_000_000;

/// Three nodes that rest.
pub(super) const IDLE: TestCase = TestCase {
    id: "cluster-idle",
    title: "three idle nodes without a mount use almost no CPU or memory",
    requires: Requires::Nothing,
    packages: up::PACKAGES,
    limit: Duration::from_secs(300),
    run: idle,
};

fn idle(context: &Context) -> Result<Measurement> {
    let cluster = Cluster::whole(&context.binary, &context.scratch, 3)?;
    let (before, _) = cluster.cost()?;
    std::thread::sleep(WATCHED);
    let (after, _) = cluster.cost()?;
    let sizes = (0..3).map(|node| inspect::anonymous_bytes(cluster.process_id(node)?));
    let bytes = sizes.sum::<Result<u64>>()?;
    let percent = (after - before) / WATCHED.as_secs_f64() * 100.0;
    ensure!(percent <= PERCENT_MAX, "{percent:.1}% of a core");
    ensure!(bytes <= BYTES_MAX, "{} MB resident", bytes / 1_000_000);
    let more = format!(
        "of a core, aim {PERCENT_TARGET}; {} MB resident",
        bytes / 1_000_000
    );
    Ok(Measurement::new(percent, "%", &more))
}
