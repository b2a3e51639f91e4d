//! Three nodes and a mount with every link shaped: a large copy arrives whole, is sent once, and causes no election.

use std::path::Path;
use std::time::{Duration, Instant};

use anyhow::{Result, ensure};

use super::cluster::Cluster;
use super::shaper::{Shape, Shaper};
use super::{Context, Measurement, Requires, TestCase, up};

const NODES: usize = 3;
/// The writer may send so many times the file's size.
const SENT_MAX: f64 = 1.2;
/// The share of the link that a long copy aims at. It is reported and not enforced: a busy machine lowers it.
const TARGET_PERCENT: f64 = 80.0;
const COPY_LIMIT: Duration = Duration::from_secs(300);
/// Makes nodes log [`VOTE`].
const LOG: &str = "warn,openraft=error,polyfs_raft::network=info";
const VOTE: &str = "requesting a vote";

const fn test_case(
    id: &'static str,
    title: &'static str,
    run: fn(&Context) -> Result<Measurement>,
) -> TestCase {
    TestCase {
        id,
        title,
        requires: Requires::Mount,
        packages: up::PACKAGES,
        limit: Duration::from_secs(900),
        run,
    }
}

pub(super) const SHORT: TestCase = test_case(
    "slow-links",
    "links drop to 10 Mbit/s and 300 ms: a copy arrives whole, is sent once, and causes no election",
    short,
);
pub(super) const SLOW_NEAR: TestCase = test_case(
    "links-10-2",
    "bootstrap, a large copy and failover at 10 Mbit/s and 2 ms",
    long::<10, 2>,
);
pub(super) const SLOW_FAR: TestCase = test_case(
    "links-10-300",
    "bootstrap, a large copy and failover at 10 Mbit/s and 300 ms",
    long::<10, 300>,
);
pub(super) const FAST_NEAR: TestCase = test_case(
    "links-100-2",
    "bootstrap, a large copy and failover at 100 Mbit/s and 2 ms",
    long::<100, 2>,
);
pub(super) const FAST_FAR: TestCase = test_case(
    "links-100-300",
    "bootstrap, a large copy and failover at 100 Mbit/s and 300 ms",
    long::<100, 300>,
);

fn short(context: &Context) -> Result<Measurement> {
    let shape = Shape {
        mbit: 10,
        round_trip_ms: 300,
    };
    let shaper = Shaper::new(shape);
    let cluster = form(context, &shaper)?;
    let (percent, sent) = copy(context, &cluster, &shaper, shape, 12_000_000)?;
    let more = format!("{percent:.0}% of the link, start-up included");
    Ok(Measurement::new(sent, "copies sent", &more))
}

fn long<const MBIT: u64, const MS: u64>(context: &Context) -> Result<Measurement> {
    let shape = Shape {
        mbit: MBIT,
        round_trip_ms: MS,
    };
    let shaper = Shaper::new(shape);
    shaper.turn(true);
    let mut cluster = form(context, &shaper)?;
    // Forty seconds of the link.
    let (percent, sent) = copy(context, &cluster, &shaper, shape, MBIT * 5_000_000)?;
    shaper.turn(true);
    let failover = fail_over(context, &mut cluster)?.as_secs_f64();
    let more = format!(
        "target {TARGET_PERCENT}%; {sent:.3} copies sent; a new file synced {failover:.1} s after the master was killed"
    );
    Ok(Measurement::new(percent, "% of the link", &more))
}

/// Every process knows the others only by their proxies' addresses, so no local socket bypasses them.
fn form(context: &Context, shaper: &Shaper) -> Result<Cluster> {
    let mut cluster = Cluster::start(&context.binary, &context.scratch, 0)?;
    cluster.waypoint = shaper.proxy(&cluster.waypoint)?;
    // One by one, so that the first node is the master.
    for _ in 0..NODES {
        cluster.add_with(1, |address| {
            Ok(["--advertise", &shaper.proxy(address)?, "--log", LOG]
                .map(String::from)
                .into())
        })?;
    }
    cluster.heal(NODES)?;
    Ok(cluster)
}

/// How many votes the nodes have requested so far.
fn votes(logs: &Path) -> Result<usize> {
    let mut votes = 0;
    for entry in std::fs::read_dir(logs)? {
        let entry = entry?;
        if entry.file_name().to_string_lossy().starts_with("node-") {
            votes += std::fs::read_to_string(entry.path())?.matches(VOTE).count();
        }
    }
    Ok(votes)
}

/// Copies and syncs a file. Returns the percentage of the link used, and how many times its size the writer sent.
fn copy(
    context: &Context,
    cluster: &Cluster,
    shaper: &Shaper,
    shape: Shape,
    bytes: u64,
) -> Result<(f64, f64)> {
    let run = |script| context.bash(script, script, &[bytes.to_string()], COPY_LIMIT);
    run(r#"head -c "$1" /dev/urandom > source && sync source"#)?;
    let before = votes(&context.scratch)?;
    shaper.count_new_connections();
    let writer = cluster.mount("writer")?;
    shaper.turn(true);
    let started = Instant::now();
    run("cp source writer/copy && sync writer/copy")?;
    let percent = 100.0 * shape.time_for(bytes).div_duration_f64(started.elapsed());
    writer.stop()?;
    let sent = shaper.bytes_sent() as f64 / bytes as f64;
    ensure!(
        (1.0..=SENT_MAX).contains(&sent),
        "the writer sent {sent:.2} times the file's size"
    );
    let requested = votes(&context.scratch)? - before;
    ensure!(
        requested == 0,
        "{requested} votes were requested during the copy"
    );
    shaper.turn(false);
    let reader = cluster.mount("reader")?;
    run("cmp source reader/copy")?;
    reader.stop()?;
    Ok((percent, sent))
}

/// Kills the master; returns how long it takes until a new file is synced.
fn fail_over(context: &Context, cluster: &mut Cluster) -> Result<Duration> {
    let run = |script| context.bash::<&str>(script, script, &[], COPY_LIMIT);
    let mount = cluster.mount("survivor")?;
    run("cmp -n 8000000 source survivor/copy")?;
    let (before, started) = (votes(&context.scratch)?, Instant::now());
    cluster.kill(0)?;
    run("dd if=source of=survivor/new bs=64K count=1 conv=fsync")?;
    let took = started.elapsed();
    ensure!(
        votes(&context.scratch)? > before,
        "the logs show no election after the master was killed"
    );
    run("cmp -n 8000000 -i 16000000 source survivor/copy")?;
    mount.stop()?;
    Ok(took)
}
