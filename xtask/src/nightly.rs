//! Runs the checks that take too long for CI, and continues after a failure.

use std::path::PathBuf;
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, ensure};
use clap::ValueEnum as _;
use polyfs_processes::metadata::Metadata;
use polyfs_processes::{self as process, Echo};

use crate::sim::{self, Floor};
use crate::workspace::Workspace;
use crate::{accept, api, arm64, fuzz, jepsen, kernels, planted, released};

/// The parts, in their order.
#[derive(Clone, Copy, Debug, PartialEq, Eq, clap::ValueEnum)]
enum Part {
    /// The public Rust API, compared with each release
    Api,
    /// The tests that `cargo test` ignores because they are long
    Tests,
    /// 4,000 seeds of core's machines in each of six weathers
    Machines,
    /// 5,000 seeds of the master's controller
    Controller,
    /// The controller with 10,000 nodes, and the costs of the master and a waypoint
    Scale,
    /// 200 seeds of one whole node
    Nodes,
    /// 500 seeds of clusters of whole nodes, 200 of them elastic
    Clusters,
    /// 500 seeds of clusters with all features
    Features,
    /// Every sequence of three operations, with every power cut
    Sequences,
    /// Every planted bug
    Planted,
    /// Every target of the fuzzer
    Fuzz,
    /// Real clusters: every workload, the mix of all features included, under every nemesis
    Jepsen,
    /// The mount tests on Debian's Linux 6.1 and 5.10, under QEMU
    Kernels,
    /// The arm64 build under QEMU: the format fixtures, a mixed cluster, and the mount tests with 16 KiB pages
    Arm64,
    /// A rolling upgrade from the previous release, under load
    Upgrade,
    /// The acceptance tests that `accept --list` marks as long
    Accept,
    /// The Docker and Swarm tests on Docker 28, where a power-off discards unsynced writes
    Docker28,
    /// Deferred metadata: 4,000 seeds of core's machines in each weather
    DeferredMachines,
    /// Deferred metadata: 500 seeds of clusters
    DeferredClusters,
    /// Deferred metadata: every workload under every nemesis
    DeferredJepsen,
    /// Deferred metadata: the suites and mount tests
    DeferredAccept,
}

/// `cargo xtask nightly`.
#[derive(clap::Args)]
pub(crate) struct Arguments {
    /// Only these [default: all]
    #[arg(value_enum)]
    parts: Vec<Part>,
    #[command(flatten)]
    kernels: kernels::Options,
    /// Upgrade from this binary instead of building the previous release
    #[arg(long, value_name = "PATH")]
    old_binary: Option<PathBuf>,
}

const SCALE_TESTS: &str = "sim_tests::large::scale::";

/// One past the last sequence of three operations. Numbers beyond the last one cost nothing.
const SEQUENCES_END: u64 = 40_000;

/// How long each target of the fuzzer, and each workload under each fault.
const FUZZ_SECONDS: u64 = 60;
const JEPSEN_SECONDS: u64 = 20;
const TESTS_LIMIT: Duration = Duration::from_secs(3 * 3600);
const JEPSEN_LIMIT: Duration = Duration::from_secs(6 * 3600);

impl Part {
    fn run(self, arguments: &Arguments) -> Result<()> {
        let swarm = |floor, depth, seeds| sim::run(&sim::Arguments::many(floor, depth, seeds));
        match self {
            Self::Api => api::run(),
            Self::Tests => ignored_tests(&["--skip", SCALE_TESTS]),
            Self::Scale => ignored_tests(&[SCALE_TESTS, "--nocapture", "--test-threads=1"]),
            Self::Machines => swarm(Floor::Machine, None, 0..4_000),
            Self::Controller => swarm(Floor::Controller, None, 0..5_000),
            Self::Nodes => swarm(Floor::Node, None, 1..201),
            Self::Clusters => swarm(Floor::Cluster, None, 0..500),
            Self::Features => swarm(Floor::Features, None, 0..500),
            Self::Sequences => swarm(Floor::Sequence, Some(3), 1..SEQUENCES_END),
            Self::Planted => planted::run(&planted::Arguments::ALL),
            Self::Fuzz => fuzz::run(&fuzz::Arguments::each(FUZZ_SECONDS)),
            Self::Jepsen => real_clusters(Metadata::Durable),
            Self::Kernels => kernels::run(&arguments.kernels),
            Self::Arm64 => arm64::test(&arguments.kernels),
            Self::Upgrade => upgrade(arguments),
            Self::Accept => accept::long(),
            Self::Docker28 => accept::on_docker28(arguments.kernels.binary.clone()),
            Self::DeferredMachines => sim::run(&sim::Arguments::deferred(Floor::Machine, 0..4_000)),
            Self::DeferredClusters => sim::run(&sim::Arguments::deferred(Floor::Cluster, 0..500)),
            Self::DeferredJepsen => real_clusters(Metadata::Deferred),
            Self::DeferredAccept => accept::on_deferred_volumes(),
        }
    }
}

/// Runs all that was asked for, also after a failure.
pub(crate) fn run(arguments: &Arguments) -> Result<()> {
    let mut failed = Vec::new();
    let is_wanted = |part: &&Part| arguments.parts.is_empty() || arguments.parts.contains(part);
    for part in Part::value_variants().iter().filter(is_wanted) {
        let started = Instant::now();
        let result = part.run(arguments);
        let word = if result.is_ok() { "ok" } else { "FAILED" };
        println!("--- {part:?}: {word} ({} s)", started.elapsed().as_secs());
        failed.extend(result.err().map(|error| format!("{error:#}")));
    }
    ensure!(failed.is_empty(), "{}", failed.join("; "));
    Ok(())
}

fn ignored_tests(options: &[&str]) -> Result<()> {
    let mut command = Workspace::load()?.cargo(&["test", "--locked", "--workspace", "--tests"]);
    command
        .args(["--no-fail-fast", "--", "--ignored"])
        .args(options);
    let finished = process::run(&mut command, TESTS_LIMIT, Echo::Show)?;
    ensure!(finished.success(), "not all long tests passed");
    Ok(())
}

fn upgrade(arguments: &Arguments) -> Result<()> {
    let workspace = Workspace::load()?;
    let old = match &arguments.old_binary {
        Some(path) => path.canonicalize().context("--old-binary")?,
        None => released::binary(&workspace)?,
    };
    accept::rolling_upgrade(&workspace, old, arguments.kernels.binary.clone())
}

fn real_clusters(metadata: Metadata) -> Result<()> {
    let workspace = Workspace::load()?;
    let mut build = workspace.cargo(&["build", "--release", "--locked", "--package", "polyfs-cli"]);
    ensure!(
        process::run(&mut build, JEPSEN_LIMIT, Echo::Show)?.success(),
        "the build of polyfs failed"
    );
    let place = (workspace.root.as_path(), workspace.target.as_path());
    let mut command = jepsen::scenario(place, ("all", "all"), JEPSEN_SECONDS)?;
    command
        .args(["--jobs", "2", "--metadata", metadata.name()])
        .arg("--binary")
        .arg(workspace.target.join("release/polyfs"));
    ensure!(
        process::run(&mut command, JEPSEN_LIMIT, Echo::Show)?.success(),
        "not all real clusters were right"
    );
    Ok(())
}
