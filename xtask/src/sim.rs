//! Running seeds of a simulation, each in a process of its own.
//!
//! Owns how seeds are handed to a test (`POLYFS_SEED`, `POLYFS_SEEDS`) and how a failing one is found and reported.
//! What a seed means is the test's business. Sequences that begin alike share a process; if that fails, they are run again
//! one by one.

mod coverage;

use std::collections::VecDeque;
use std::ops::Range;
use std::path::PathBuf;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Mutex, PoisonError};
use std::time::{Duration, Instant};

use anyhow::{Context, Result, bail, ensure};

pub(crate) use self::coverage::Coverage;
use crate::test_binaries::{LIB, TestBinaries};
use crate::workspace::Workspace;
use polyfs_processes::metadata::Metadata;
use polyfs_processes::{self as process, Echo, Finished};

/// `cargo xtask sim`.
#[derive(clap::Args)]
pub(crate) struct Arguments {
    /// Which simulation
    #[arg(long, value_enum, default_value = "machine")]
    floor: Floor,
    /// Of the machine floor: how much goes wrong [default: each in turn]
    #[arg(long, value_enum)]
    weather: Option<Weather>,
    /// The volume's metadata mode: replicated or deferred
    #[arg(long, default_value = "replicated", value_name = "MODE")]
    metadata: Metadata,
    /// Of the sequence floor: the most operations in one [default: 2]
    #[arg(long)]
    depth: Option<u8>,
    /// One seed, shown in full: replays a failure
    #[arg(long, conflicts_with = "seeds")]
    seed: Option<u64>,
    /// A range of seeds, the end not included
    #[arg(long, value_name = "A..B", default_value = "0..100", value_parser = parse_range)]
    seeds: Range<u64>,
    /// Processes side by side: one for each core
    #[arg(long, default_value_t = cores())]
    jobs: usize,
    /// Build with optimisation: worth it from some minutes of seeds on
    #[arg(long)]
    release: bool,
    /// Stop after the first failing seed
    #[arg(long)]
    fail_fast: bool,
    /// Find the smallest run that fails as --seed does, and draw it: of clusters, or of machines in one --weather
    #[arg(long, requires = "seed")]
    explain: bool,
    /// Where the picture goes: a page, or the timeline alone if it ends in .svg [default: below the target directory]
    #[arg(long, value_name = "FILE", requires = "explain")]
    out: Option<PathBuf>,
}

pub(crate) fn cores() -> usize {
    std::thread::available_parallelism().map_or(1, usize::from)
}

/// The floors of the simulation.
#[derive(Clone, Copy, PartialEq, Eq, clap::ValueEnum)]
pub(crate) enum Floor {
    /// State machines on a toy network, one thread
    Machine,
    /// The master's controller among toy nodes: splits, moves, drains, losses, changes of its own group
    Controller,
    /// A whole node on a simulated runtime: power cuts of the only one
    Node,
    /// Clusters of whole nodes on a simulated runtime
    Cluster,
    /// Clusters in which a random subset of all features acts on the same data, often ending in `recover`
    Features,
    /// Short sequences of operations on a whole node, with a power cut at every write and sync; a seed is the number of one
    Sequence,
}

/// What the machine floor knows as weather.
#[derive(Clone, Copy, clap::ValueEnum)]
enum Weather {
    /// Nothing goes wrong: one mount, one call at a time
    Calm,
    /// Nothing goes wrong, mounts meet
    Crowded,
    /// Messages are lost, nodes crash and are cut off
    Rough,
    /// Rough, with more late requests and mounts that stand still
    Stormy,
    /// Rough, and regions are split all the time
    Regrown,
    /// Crowded, and regions are split all the time
    Growing,
}

impl Weather {
    const fn name(self) -> &'static str {
        match self {
            Self::Calm => "calm",
            Self::Crowded => "crowded",
            Self::Rough => "rough",
            Self::Stormy => "stormy",
            Self::Regrown => "regrown",
            Self::Growing => "growing",
        }
    }
}

impl Floor {
    fn package(self) -> &'static str {
        match self {
            Self::Machine => "polyfs-model",
            Self::Controller => "polyfs-master",
            Self::Features => "polyfs-feature-tests",
            Self::Node | Self::Cluster | Self::Sequence => "polyfs-sim-tests",
        }
    }

    /// The test binary of its package that runs seeds.
    fn target(self) -> &'static str {
        match self {
            Self::Controller => LIB,
            Self::Machine | Self::Node | Self::Cluster | Self::Features | Self::Sequence => "sim",
        }
    }

    fn name(self) -> &'static str {
        match self {
            Self::Machine => "machine",
            Self::Controller => "controller",
            Self::Node => "node",
            Self::Cluster => "cluster",
            Self::Features => "features",
            Self::Sequence => "sequence",
        }
    }

    /// Whether it has coverage marks, and so many seeds should meet all of them.
    pub(crate) fn meets_all_marks(self, seeds: u64) -> bool {
        match self {
            Self::Machine => seeds >= 4_000,
            Self::Controller | Self::Cluster => seeds >= 500,
            Self::Features => seeds >= 200,
            Self::Node | Self::Sequence => false,
        }
    }

    /// How many seeds one process may run.
    fn seeds_per_process(self) -> u64 {
        match self {
            Self::Machine | Self::Controller | Self::Node | Self::Cluster | Self::Features => 1,
            // Each process first lists all sequences.
            Self::Sequence => 250,
        }
    }
}

/// What a process runs, but for its seeds.
pub(crate) struct Finder {
    floor: Floor,
    weather: Option<Weather>,
    depth: Option<u8>,
    metadata: Metadata,
    binary: PathBuf,
    /// Where a failing seed is drawn.
    picture: Option<PathBuf>,
}

/// The words for libtest that name a floor's tests.
fn tests_of(floor: Floor, weather: Option<Weather>) -> Vec<String> {
    match (floor, weather) {
        (Floor::Machine, Some(weather)) => vec![format!("seeds_in_{}", weather.name())],
        (Floor::Machine, None) => vec!["seeds_in_".into()],
        (Floor::Controller, _) => vec!["regions_split_and_move_safely".into()],
        (Floor::Node, _) => vec!["single_node::seeds".into()],
        (Floor::Cluster, _) => vec!["clusters::seeds".into()],
        (Floor::Features, _) => vec!["features::seeds".into()],
        (Floor::Sequence, _) => vec!["sequences::seeds".into()],
    }
}

/// The failure of a test that is asked only for sequences that do not exist.
pub(crate) const NO_SUCH_SEQUENCE: &str = "no such sequence";

/// For one process, whatever it runs.
const RANGE_LIMIT: Duration = Duration::from_secs(30 * 60);

/// `A..B`, B not included.
pub(crate) fn parse_range(text: &str) -> Result<Range<u64>, String> {
    let (start, end) = text
        .split_once("..")
        .ok_or("write it as A..B, B not included")?;
    let number = |text: &str| text.parse().map_err(|error| format!("{text}: {error}"));
    let range: Range<u64> = number(start)?..number(end)?;
    if range.is_empty() {
        return Err("the range is empty".to_owned());
    }
    Ok(range)
}

/// Runs what was asked for.
pub(crate) fn run(arguments: &Arguments) -> Result<()> {
    let workspace = Workspace::load()?;
    let floor = arguments.floor;
    ensure!(
        floor == Floor::Machine || arguments.weather.is_none(),
        "--weather is the machine floor's: the others draw their faults by the seed"
    );
    ensure!(
        arguments.metadata == Metadata::Replicated
            || (matches!(floor, Floor::Machine | Floor::Cluster) && !arguments.explain),
        "--metadata deferred needs --floor machine or cluster, and does not support --explain"
    );
    let finder = Finder {
        metadata: arguments.metadata,
        floor,
        weather: arguments.weather,
        depth: arguments.depth,
        binary: build(&workspace, floor, arguments.release)?,
        picture: picture(&workspace, arguments)?,
    };
    let commit = workspace.commit();
    if let Some(seed) = arguments.seed {
        println!("seed {seed} of {} at {commit}", floor.name());
        let finished = finder.attempt(&(seed..seed + 1), Echo::Show)?.success();
        if let Some(picture) = &finder.picture {
            ensure!(!finished, "seed {seed} holds: there is nothing to explain");
            ensure!(picture.is_file(), "the seed fails, and was not drawn");
            return Ok(());
        }
        ensure!(finished, "seed {seed} fails");
        return Ok(());
    }
    let started = Instant::now();
    let swarm = Swarm {
        finder,
        commit,
        fail_fast: arguments.fail_fast,
        open: Mutex::new(pieces(&arguments.seeds, floor, arguments.jobs)),
        failed: Mutex::new(Vec::new()),
        coverage: Mutex::default(),
        has_run: AtomicBool::new(false),
    };
    std::thread::scope(|scope| {
        let workers: Vec<_> = (0..arguments.jobs.max(1))
            .map(|_| scope.spawn(|| swarm.work()))
            .collect();
        let mut ended = workers.into_iter().map(|worker| worker.join());
        ended.try_for_each(|ended| ended.unwrap_or_else(|panic| std::panic::resume_unwind(panic)))
    })?;
    ensure!(
        swarm.has_run.into_inner(),
        "no sequence has a number in {:?}",
        arguments.seeds
    );
    let failed = swarm
        .failed
        .into_inner()
        .unwrap_or_else(PoisonError::into_inner);
    let coverage = swarm
        .coverage
        .into_inner()
        .unwrap_or_else(PoisonError::into_inner);
    let count = arguments.seeds.end - arguments.seeds.start;
    println!(
        "{coverage}{count} seeds of {} at {}, {} failing, {:.1} s",
        floor.name(),
        swarm.commit,
        failed.len(),
        started.elapsed().as_secs_f64()
    );
    if !failed.is_empty() {
        bail!("failing seeds: {failed:?}");
    }
    if arguments.weather.is_none() && floor.meets_all_marks(count) {
        coverage.judge()?;
    }
    Ok(())
}

/// The file for `--explain`, which is not there yet.
fn picture(workspace: &Workspace, arguments: &Arguments) -> Result<Option<PathBuf>> {
    let (true, Some(seed)) = (arguments.explain, arguments.seed) else {
        return Ok(None);
    };
    let world = match (arguments.floor, arguments.weather) {
        (Floor::Machine, Some(weather)) => weather.name(),
        (Floor::Cluster, _) => Floor::Cluster.name(),
        _ => bail!("--explain needs --floor cluster, or a --weather of the machine floor"),
    };
    let usual = || {
        let name = format!("{world}-{seed}.html");
        workspace.target.join("explained").join(name)
    };
    let file = std::path::absolute(arguments.out.clone().unwrap_or_else(usual))?;
    if let Some(folder) = file.parent() {
        std::fs::create_dir_all(folder).with_context(|| folder.display().to_string())?;
    }
    if file.exists() {
        std::fs::remove_file(&file).with_context(|| file.display().to_string())?;
    }
    Ok(Some(file))
}

/// Cuts a range so that every process has work and none too much.
fn pieces(seeds: &Range<u64>, floor: Floor, jobs: usize) -> VecDeque<Range<u64>> {
    let jobs = u64::try_from(jobs.max(1)).unwrap_or(1);
    let fair = (seeds.end - seeds.start).div_ceil(jobs * 4).max(1);
    let size = fair.min(floor.seeds_per_process());
    let mut pieces = VecDeque::new();
    let mut start = seeds.start;
    while start < seeds.end {
        let end = seeds.end.min(start.saturating_add(size));
        pieces.push_back(start..end);
        start = end;
    }
    pieces
}

struct Swarm {
    finder: Finder,
    commit: String,
    fail_fast: bool,
    open: Mutex<VecDeque<Range<u64>>>,
    failed: Mutex<Vec<u64>>,
    coverage: Mutex<Coverage>,
    /// Whether any seed exists. A range of sequences may extend beyond the last one.
    has_run: AtomicBool,
}

impl Swarm {
    /// Works until nothing is left. A process that could not be started or ran no test is no failing seed: it is an error.
    fn work(&self) -> Result<()> {
        loop {
            let next = self
                .open
                .lock()
                .unwrap_or_else(PoisonError::into_inner)
                .pop_front();
            let Some(piece) = next else {
                return Ok(());
            };
            let finished = self.finder.attempt(&piece, Echo::Hide)?;
            if finished.text.contains(NO_SUCH_SEQUENCE) {
                continue;
            }
            self.has_run.store(true, Ordering::Relaxed);
            self.coverage
                .lock()
                .unwrap_or_else(PoisonError::into_inner)
                .read(&finished.text);
            if finished.success() {
                continue;
            }
            if piece.end - piece.start == 1 {
                println!("{}", why(&finished));
                self.report(&[piece.start]);
                continue;
            }
            let mut found = Vec::new();
            for seed in piece.clone() {
                let alone = self.finder.attempt(&(seed..seed + 1), Echo::Hide)?;
                if !alone.success() && !alone.text.contains(NO_SUCH_SEQUENCE) {
                    found.push(seed);
                    if self.fail_fast {
                        break;
                    }
                }
            }
            if found.is_empty() {
                // Some state outlived a seed: a defect of the simulation itself.
                println!("seeds {piece:?} fail together, but none alone");
                found.push(piece.start);
            }
            self.report(&found);
        }
    }

    fn report(&self, seeds: &[u64]) {
        let floor = self.finder.floor.name();
        let weather = self.finder.weather;
        let weather = weather.map_or(String::new(), |of| format!(" --weather {}", of.name()));
        let command = command_line(self.finder.floor, self.finder.depth, self.finder.metadata);
        for seed in seeds {
            println!(
                "FAILED seed {seed} of {floor} at {}; replay: {command}{weather} --seed {seed}",
                self.commit,
            );
        }
        self.failed
            .lock()
            .unwrap_or_else(PoisonError::into_inner)
            .extend(seeds);
        if self.fail_fast {
            self.open
                .lock()
                .unwrap_or_else(PoisonError::into_inner)
                .clear();
        }
    }
}

/// The command that runs a simulation, without its seeds.
pub(crate) fn command_line(floor: Floor, depth: Option<u8>, metadata: Metadata) -> String {
    let depth = depth.map_or(String::new(), |depth| format!(" --depth {depth}"));
    let metadata = match metadata {
        Metadata::Replicated => "",
        Metadata::Deferred => " --metadata deferred",
    };
    format!("cargo xtask sim --floor {}{depth}{metadata}", floor.name())
}

/// The line in which a test says why its seed failed; else how its output ends.
pub(crate) fn why(finished: &Finished) -> String {
    let mut lines = finished.text.lines();
    let said = lines.find(|line| line.contains("seed ") && line.contains(" failed: "));
    said.map_or_else(|| finished.tail(), str::to_owned)
}

impl Finder {
    /// Builds it with the assertions and overflow checks that a release build lacks. Sequences do without: they would take hours.
    pub(crate) fn build(
        workspace: &Workspace,
        floor: Floor,
        depth: Option<u8>,
        metadata: Metadata,
    ) -> Result<Self> {
        Ok(Self {
            floor,
            weather: None,
            depth,
            metadata,
            binary: build(workspace, floor, floor == Floor::Sequence)?,
            picture: None,
        })
    }

    /// One process for a range.
    pub(crate) fn attempt(&self, seeds: &Range<u64>, echo: Echo) -> Result<Finished> {
        let mut command = process::command(&self.binary);
        command.args(match self.metadata {
            Metadata::Replicated => tests_of(self.floor, self.weather),
            Metadata::Deferred => vec![format!(
                "deferred::crash_seeds_{}",
                self.weather.map_or("", Weather::name)
            )],
        });
        command.args(["--include-ignored", "--nocapture", "--test-threads", "1"]);
        // Simulated machines come and go: glibc would give their memory back to the kernel each time.
        command.envs(
            [
                "MALLOC_TOP_PAD_",
                "MALLOC_TRIM_THRESHOLD_",
                "MALLOC_MMAP_THRESHOLD_",
            ]
            .map(|name| (name, "33554432")),
        );
        let depth = self.depth.map(|depth| depth.to_string());
        command.envs(depth.map(|depth| ("POLYFS_DEPTH", depth)));
        if seeds.end - seeds.start == 1 {
            command.env("POLYFS_SEED", seeds.start.to_string());
            command.env_remove("POLYFS_SEEDS");
        } else {
            command.env("POLYFS_SEEDS", format!("{}..{}", seeds.start, seeds.end));
            command.env_remove("POLYFS_SEED");
        }
        if let Some(picture) = &self.picture {
            command.env("POLYFS_EXPLAIN", picture);
        }
        let finished = process::run(&mut command, RANGE_LIMIT, echo)?;
        ensure!(
            !finished.text.contains("running 0 tests"),
            "{} has no test for the floor {}",
            self.binary.display(),
            self.floor.name()
        );
        Ok(finished)
    }
}

/// Builds the floor's test binary; where it is.
fn build(workspace: &Workspace, floor: Floor, release: bool) -> Result<PathBuf> {
    let package = floor.package();
    // As `verify` builds it, or all of it would be built once more; but a release of the product has no debug lines to hear.
    let which: &[&str] = if release {
        &["--release", "--package", package]
    } else {
        &["--workspace"]
    };
    let mut cargo = workspace.cargo(&[&["test"], which].concat());
    let target = floor.target();
    TestBinaries::build(&mut cargo, &[target])?.find(workspace, package, target)
}

#[cfg(test)]
mod tests {
    use super::*;
    use clap::ValueEnum as _;

    #[test]
    fn a_range_is_cut_without_gap_or_overlap() {
        for (seeds, floor) in [
            (5..6, Floor::Machine),
            (0..1_001, Floor::Machine),
            (7..30, Floor::Node),
            (7..30, Floor::Cluster),
        ] {
            let pieces = pieces(&seeds, floor, 2);
            let flat: Vec<u64> = pieces.iter().cloned().flatten().collect();
            assert_eq!(flat, seeds.clone().collect::<Vec<_>>());
            assert!(
                pieces
                    .iter()
                    .all(|piece| piece.end - piece.start <= floor.seeds_per_process())
            );
        }
    }

    /// A test that is renamed must not make the command find nothing.
    #[test]
    fn every_floor_has_its_tests() {
        let workspace = Workspace::load().expect("this workspace");
        let source = |package: &str, file: &str| {
            let folder = workspace.package(package).expect("a package").folder();
            std::fs::read_to_string(folder.join("tests").join(file)).expect("its test")
        };
        let machine = source("polyfs-model", "sim.rs");
        for weather in Weather::value_variants() {
            let name = &tests_of(Floor::Machine, Some(*weather))[0];
            assert!(machine.contains(&format!("\nfn {name}")), "{name}");
        }
        for floor in [
            Floor::Node,
            Floor::Cluster,
            Floor::Features,
            Floor::Sequence,
        ] {
            let file = tests_of(floor, None)[0].replace("::seeds", "/mod.rs");
            assert!(source(floor.package(), &file).contains("\nfn seeds()"));
        }
    }

    #[test]
    fn ranges_are_read_as_they_are_written() {
        assert_eq!(parse_range("3..5"), Ok(3..5));
        assert!(parse_range("5..5").is_err() && parse_range("5").is_err());
    }
}
