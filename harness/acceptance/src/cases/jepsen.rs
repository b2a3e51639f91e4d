//! The workloads and faults of `polyfs-jepsen` that CI runs.

use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, ensure};
use polyfs_processes as process;
use polyfs_processes::metadata::Metadata;
use polyfs_tooling::jepsen;

use super::{Context, Measurement, Requires, TestCase};

const PACKAGES: &[&str] = &["fuse3", "iproute2", "sqlite3"];
/// Of work; a cluster's start, its end and the verdict come on top, and the build when it is the first.
const SECONDS: u64 = 15;
const LIMIT: Duration = Duration::from_secs(900);
/// The checker has 10 s for 10,000 calls, reading them included.
const CHECK_TIME_PER_CALL: Duration = Duration::from_millis(1);

/// Registers while nodes die, over TLS.
pub(super) const KILL: TestCase = TestCase {
    id: "jepsen-kill",
    title: "reads and writes of ten clients are linearizable while nodes are killed",
    requires: Requires::Mount,
    packages: PACKAGES,
    limit: LIMIT,
    run: |context| scenario(context, "registers", "kill", &["--secure"]),
};

/// Everything at once while the network is cut in two.
pub(super) const HALVES: TestCase = TestCase {
    id: "jepsen-halves",
    title: "random calls of ten clients are linearizable while the network is partitioned",
    requires: Requires::Mount,
    packages: PACKAGES,
    limit: LIMIT,
    run: |context| scenario(context, "mix", "halves", &[]),
};

/// Locks while mounts die.
pub(super) const CLIENTS: TestCase = TestCase {
    id: "jepsen-clients",
    title: "locks of another file protect a counter while mounts are killed",
    requires: Requires::Mount,
    packages: PACKAGES,
    limit: LIMIT,
    run: |context| scenario(context, "locks", "clients", &[]),
};

/// The first seeds of the exerciser, on one node without faults.
pub(super) const EXERCISER: TestCase = TestCase {
    id: "jepsen-exerciser",
    title: "random mixes of every kind of access through three mounts behave as on a local file",
    requires: Requires::Mount,
    packages: &["fuse3"],
    limit: LIMIT,
    run: exercise,
};

fn exercise(context: &Context) -> Result<Measurement> {
    let mut command = process::command(jepsen::build(&context.root, &context.target)?);
    command.args(["exercise", "--seconds", "40"]);
    command.arg("--binary").arg(&context.binary);
    command.arg("--out").arg(context.scratch.join("out"));
    let output = process::check("the exerciser", &mut command, LIMIT)?;
    let summary = output.lines().find_map(|line| line.split_once(" rounds, "));
    let (rounds, more) = summary.context("the exerciser printed no summary")?;
    Ok(Measurement::count(rounds.parse()?, "rounds", more))
}

fn scenario(
    context: &Context,
    workload: &str,
    nemesis: &str,
    flags: &[&str],
) -> Result<Measurement> {
    let place = (context.root.as_path(), context.target.as_path());
    let mut command = jepsen::scenario(place, (workload, nemesis), SECONDS)?;
    // Like all tests in CI, whose machine is shared: `cargo xtask nightly` allows none.
    command
        .args(["--slack", "3"])
        .args(["--metadata", Metadata::from_environment().name()])
        .args(flags)
        .arg("--binary")
        .arg(&context.binary)
        .arg("--out")
        .arg(context.scratch.join("out"));
    let said = process::check("polyfs-jepsen", &mut command, LIMIT)?;
    let calls = said
        .split(" calls")
        .next()
        .and_then(|text| text.rsplit(' ').next());
    let calls: u32 = calls
        .context("it says how many calls were judged")?
        .parse()?;
    ensure!(calls > 0, "no call was judged:\n{said}");
    let mut judge = process::command(jepsen::build(place.0, place.1)?);
    let history = format!("out/{workload}-{nemesis}-1/history.jsonl");
    judge.args(["judge", "--workload", workload]);
    judge.arg(context.scratch.join(history));
    let started = Instant::now();
    process::check("polyfs-jepsen judge", &mut judge, LIMIT)?;
    let took = started.elapsed();
    ensure!(
        took <= CHECK_TIME_PER_CALL * calls,
        "judging {calls} calls took {took:.1?}"
    );
    let first = said.lines().next().unwrap_or_default();
    let more = format!("{first}; judged in {took:.1?}");
    Ok(Measurement::count(usize::try_from(calls)?, "calls", &more))
}
