//! Real processes under real faults: starts a cluster, lets clients work on its mounts, does harm, and judges what they saw.
//!
//! Owns the command line. Needs root: it makes network namespaces and mounts.
#![allow(clippy::print_stdout, reason = "it tells what it did")]

mod client;
mod cluster;
mod cpu_quota;
mod deployment;
mod descriptors;
mod disk;
mod errno;
mod exerciser;
mod features;
mod figures;
mod files;
mod gray;
mod lanes;
mod log;
mod nemesis;
mod network;
mod policies;
mod report;
mod run;
mod seats;
mod slow_disk;
mod soak;
mod takeover;
mod verdict;
mod workloads;

use std::fs::{DirBuilder, File};
use std::os::unix::fs::DirBuilderExt as _;
use std::path::{Path, PathBuf};
use std::process::ExitCode;
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use clap::{Parser, Subcommand};
use nix::sys::stat::{Mode, umask};
use polyfs_processes::metadata::Metadata;

use client::Cache;
use features::Feature;
use figures::Figures;
use lanes::Lanes;
use nemesis::Nemesis;
use run::{Outcome, Setup};
use workloads::Workload;

/// Checks a real PolyFS cluster as Jepsen would.
#[derive(Parser)]
#[command(name = "polyfs-jepsen", version)]
struct Arguments {
    #[command(subcommand)]
    command: Command,
}

#[derive(Subcommand)]
enum Command {
    /// Run workloads under faults; exit code 1 if anything is wrong
    Run(Box<Run>),
    /// Look for an order of the calls in a history that `run` has written; no other rule is judged
    Judge {
        /// history.jsonl
        history: PathBuf,
        /// The workload it is of
        #[arg(long)]
        workload: String,
    },
    /// Run every feature under every fault on long-lived processes; exit code 1 if their resources keep growing
    Soak(soak::Options),
    /// Run a steady load while a machine or link half fails; exit code 1 if calls suffer, or status does not report it
    Gray(gray::Options),
    /// Access one file in every way through several mounts; exit code 1 if they are not coherent
    Exercise(exerciser::Options),
    /// One process of `exercise`
    #[command(hide = true)]
    ExerciseProcess { assignment: String },
    /// List scenarios, workloads and nemeses
    List,
    /// One transaction of the `mmap` workload
    #[command(hide = true)]
    MmapStep { file: PathBuf, id: u64 },
}

#[derive(clap::Args)]
#[command(args_override_self = true)]
struct Run {
    /// What clients do: a name of `list`, or `all`
    #[arg(long, default_value = "mix")]
    workload: String,
    /// What goes wrong: a name of `list`, or `all`
    #[arg(long, default_value = "mixed")]
    nemesis: String,
    /// Nodes, each a process on a machine of its own
    #[arg(long, default_value_t = 5)]
    nodes: usize,
    /// Mounts, which the clients share
    #[arg(long, default_value_t = 3)]
    mounts: usize,
    /// Clients that work at the same time
    #[arg(long, default_value_t = 10)]
    clients: usize,
    /// For how long
    #[arg(long, default_value_t = 60, value_parser = clap::value_parser!(u64).range(5..=86_400))]
    seconds: u64,
    /// Clusters at a time, if more than one workload or nemesis is asked for: they slow each other down
    #[arg(long, default_value_t = 1)]
    jobs: usize,
    /// What is drawn by chance: the same calls and faults, though not at the same moments
    #[arg(long, default_value_t = 1)]
    seed: u64,
    /// Where histories, reports and logs go
    #[arg(long, default_value = "/var/tmp/polyfs-jepsen")]
    out: PathBuf,
    /// Use the kernel's page cache; without locks it is not quite one copy (docs/reference/semantics.md)
    #[arg(long)]
    cached: bool,
    /// Give the cluster a secret, so that every connection uses TLS
    #[arg(long)]
    secure: bool,
    /// The volume's metadata mode: replicated or deferred
    #[arg(long, default_value = "replicated", value_name = "MODE")]
    metadata: Metadata,
    /// For the workload `features`: use these instead of a random subset
    #[arg(long, value_delimiter = ',', value_name = "LIST")]
    features: Vec<Feature>,
    /// Leave the nodes' data of failed runs in place too: some GB each
    #[arg(long)]
    keep: bool,
    /// Allow gaps so many times as long, on a machine that has other work
    #[arg(long, default_value_t = 1, value_name = "TIMES", value_parser = clap::value_parser!(u32).range(1..=100))]
    slack: u32,
    /// The polyfs to check [default: what `cargo build --release` has built]
    #[arg(long, value_name = "PATH")]
    binary: Option<PathBuf>,
}

/// What `--workload` names.
#[derive(Clone, Copy)]
enum Subject {
    /// Clients on one volume, whose calls are recorded.
    Calls(&'static Workload),
    Features,
    Takeover,
}

impl Subject {
    const fn name(self) -> &'static str {
        match self {
            Self::Calls(workload) => workload.name,
            Self::Features => features::NAME,
            Self::Takeover => takeover::NAME,
        }
    }
}

fn main() -> ExitCode {
    let done = match Arguments::parse().command {
        Command::Run(arguments) => all(&arguments),
        Command::Soak(options) => run_soak(&options),
        Command::Gray(options) => run_gray(&options),
        Command::Exercise(options) => run_exerciser(&options),
        Command::ExerciseProcess { assignment } => {
            exerciser::run_process(&assignment).map(|()| true)
        }
        Command::Judge { history, workload } => judge(&history, &workload),
        Command::MmapStep { file, id } => workloads::mmap::transaction(&file, id).map(|()| true),
        Command::List => {
            list();
            Ok(true)
        }
    };
    match done {
        Ok(true) => ExitCode::SUCCESS,
        Ok(false) => ExitCode::FAILURE,
        Err(error) => {
            eprintln!("error: {error:#}");
            ExitCode::FAILURE
        }
    }
}

fn list() {
    println!("scenarios of `gray`:");
    for scenario in gray::SCENARIOS {
        println!("  {:<20} {}", scenario.name, scenario.about);
    }
    println!("workloads:");
    for workload in workloads::TABLE {
        println!("  {:<16} {}", workload.name, workload.about);
    }
    println!("  {:<16} {}", features::NAME, features::ABOUT);
    println!("  {:<16} {}", takeover::NAME, takeover::ABOUT);
    println!("nemeses:");
    for nemesis in nemesis::TABLE {
        println!("  {:<16} {}", nemesis.name, nemesis.about);
    }
}

/// Those of a table that a name asks for.
fn named<T: Copy>(
    what: &str,
    table: &[T],
    name: &str,
    of: impl Fn(T) -> &'static str,
) -> Result<Vec<T>> {
    let found: Vec<T> = table
        .iter()
        .copied()
        .filter(|one| name == "all" || of(*one) == name)
        .collect();
    ensure!(
        !found.is_empty(),
        "there is no {what} `{name}`: see `polyfs-jepsen list`"
    );
    Ok(found)
}

fn require_root() -> Result<()> {
    ensure!(
        nix::unistd::geteuid().is_root(),
        "network namespaces and mounts need root: run it with sudo"
    );
    Ok(())
}

/// The polyfs that was named, or else the release build.
fn find_binary(named: Option<&Path>) -> Result<PathBuf> {
    let built = std::env::current_exe()?.with_file_name("../release/polyfs");
    let binary = named.unwrap_or(&built);
    binary.canonicalize().with_context(|| {
        format!(
            "{}: build it with `cargo build --release`",
            binary.display()
        )
    })
}

/// Replaces a run's directory by one that holds only its cluster's. The returned lock keeps other runs out of it.
fn recreate(home: &Path, cluster: &Path) -> Result<File> {
    std::fs::create_dir_all(home).with_context(|| format!("--out: {}", home.display()))?;
    let lock = File::open(home)?;
    lock.try_lock().with_context(|| {
        let home = home.display();
        format!("another run uses {home}; pass a different --seed or --out")
    })?;
    disk::unmount_below(home)?;
    for entry in std::fs::read_dir(home)? {
        let entry = entry?;
        let removed = match entry.file_type()?.is_dir() {
            true => std::fs::remove_dir_all(entry.path()),
            false => std::fs::remove_file(entry.path()),
        };
        removed.with_context(|| format!("what an earlier run left in {}", home.display()))?;
    }
    // Modes are what calls say; so all that is made meanwhile would be anybody's to change, could they reach it.
    DirBuilder::new().mode(0o700).create(cluster)?;
    Ok(lock)
}

/// Returns whether the soak passed.
fn run_soak(options: &soak::Options) -> Result<bool> {
    require_root()?;
    let binary = find_binary(options.binary.as_deref())?;
    let home = options.out.join(format!("soak-{}", options.seed));
    let cluster = home.join("cluster");
    let _lock = recreate(&home, &cluster)?;
    let samples = home.join("samples.csv");
    let mask = umask(Mode::empty());
    let passed = soak::run(options, &binary, &cluster.canonicalize()?, &samples);
    umask(mask);
    disk::unmount_below(&home)?;
    if !options.keep {
        cluster::remove_data(&cluster)?;
    }
    println!("samples and logs are in {}", home.display());
    passed
}

/// Returns whether all selected scenarios passed.
fn run_gray(options: &gray::Options) -> Result<bool> {
    let table = Vec::from_iter(gray::SCENARIOS);
    let scenarios = named("scenario", &table, &options.scenario, |one| one.name)?;
    require_root()?;
    let binary = find_binary(options.binary.as_deref())?;
    let mut passed = true;
    for scenario in scenarios {
        let home = options.out.join(format!("gray-{}", scenario.name));
        let cluster = home.join("cluster");
        let _lock = recreate(&home, &cluster)?;
        let result = gray::run(scenario, options, &binary, &cluster);
        disk::unmount_below(&home)?;
        cluster::remove_data(&cluster)?;
        let violations = result.unwrap_or_else(|error| vec![format!("{error:#}")]);
        if !violations.is_empty() {
            println!(
                "{}: FAILED; logs are in {}",
                scenario.name,
                cluster.display()
            );
            violations.iter().for_each(|it| println!("  {it}"));
            passed = false;
        }
    }
    Ok(passed)
}

/// Returns whether all rounds passed.
fn run_exerciser(options: &exerciser::Options) -> Result<bool> {
    let binary = if options.directories.is_empty() {
        require_root()?;
        Some(find_binary(options.binary.as_deref())?)
    } else {
        None
    };
    let home = options.out.join(format!("exercise-{}", options.seed));
    let cluster = home.join("cluster");
    let _lock = recreate(&home, &cluster)?;
    exerciser::run(options, binary.as_deref(), &home, &cluster.canonicalize()?)
}

/// Every workload that was asked for against every nemesis; whether all went well.
fn all(arguments: &Run) -> Result<bool> {
    require_root()?;
    ensure!(
        arguments.nodes > 0 && arguments.mounts > 0 && arguments.clients > 0 && arguments.jobs > 0,
        "a node, a mount, a client and a job at least"
    );
    let machines = arguments.nodes.saturating_add(arguments.mounts);
    ensure!(
        machines < network::MACHINES_MAX - 1,
        "{machines} nodes and mounts are too many: {} at most",
        network::MACHINES_MAX - 2
    );
    let pairs = pairs(arguments)?;
    let binary = find_binary(arguments.binary.as_deref())?;
    if let [(workload, nemesis)] = pairs[..] {
        return one(arguments, workload, nemesis, binary);
    }
    let names = pairs.iter().map(|(of, under)| (of.name(), under.name));
    let bad = Lanes::new(names, Duration::from_secs(arguments.seconds))?
        .run(arguments.jobs.min(pairs.len()))?;
    println!("{} runs, {} not good", pairs.len(), bad.len());
    for (workload, nemesis) in &bad {
        println!("  {workload} under {nemesis}");
    }
    Ok(bad.is_empty())
}

fn pairs(arguments: &Run) -> Result<Vec<(Subject, &'static Nemesis)>> {
    ensure!(
        arguments.features.is_empty() || arguments.workload == features::NAME,
        "--features needs --workload {}",
        features::NAME
    );
    let calls = workloads::TABLE.iter().copied().map(Subject::Calls);
    let subjects: Vec<Subject> = calls
        .chain([Subject::Features, Subject::Takeover])
        .collect();
    let workloads = named("workload", &subjects, &arguments.workload, Subject::name)?;
    let table: Vec<&'static Nemesis> = nemesis::TABLE.iter().collect();
    let nemeses = named("nemesis", &table, &arguments.nemesis, |one| one.name)?;
    let each = |workload| nemeses.iter().map(move |nemesis| (workload, *nemesis));
    Ok(workloads.into_iter().flat_map(each).collect())
}

fn one(
    arguments: &Run,
    workload: Subject,
    nemesis: &'static Nemesis,
    binary: PathBuf,
) -> Result<bool> {
    let name = format!("{}-{}-{}", workload.name(), nemesis.name, arguments.seed);
    let home = arguments.out.join(name);
    let setup = Setup {
        nemesis,
        binary,
        home: home.join("cluster"),
        nodes: arguments.nodes,
        mounts: arguments.mounts,
        clients: arguments.clients,
        span: Duration::from_secs(arguments.seconds),
        cache: if arguments.cached {
            Cache::Used
        } else {
            Cache::Bypassed
        },
        secure: arguments.secure,
        metadata: arguments.metadata,
        slack: arguments.slack,
        seed: arguments.seed,
    };
    run_and_judge(&setup, workload, &home, arguments)
}

fn run_and_judge(setup: &Setup, workload: Subject, home: &Path, arguments: &Run) -> Result<bool> {
    let name = format!("{} under {}", workload.name(), setup.nemesis.name);
    let _lock = recreate(home, &setup.home)?;
    let mask = umask(Mode::empty());
    let outcome = match workload {
        Subject::Calls(workload) => run::run(setup, workload),
        Subject::Features => features::run(setup, &arguments.features),
        Subject::Takeover => takeover::run(setup),
    };
    umask(mask);
    if !arguments.keep {
        cluster::remove_data(&setup.home)?;
    }
    let outcome = match outcome {
        Ok(outcome) => outcome,
        Err(error) => {
            println!(
                "{name}: FAILED: {error:#}\n  logs are in {}",
                setup.home.display()
            );
            return Ok(false);
        }
    };
    // First: whoever reads what is printed may stop before its end.
    files::write(home, &outcome)?;
    std::fs::write(home.join("report.html"), report::html(&name, &outcome))?;
    let figures = Figures::of(&outcome.noted);
    println!(
        "{name}: {} · {figures}",
        if outcome.is_good() { "good" } else { "FAILED" }
    );
    tell(&outcome);
    if !outcome.is_good() {
        println!("  history, report and logs are in {}", home.display());
    }
    Ok(outcome.is_good())
}

fn tell(outcome: &Outcome) {
    for finding in &outcome.findings {
        println!("  {finding}");
    }
    for anomaly in &outcome.anomalies {
        println!("  {}", anomaly.title);
        for (number, event) in anomaly.events.iter().enumerate() {
            println!("    {}", verdict::line(event));
            if let Some(expected) = anomaly.stuck.get(&number) {
                println!("      fits nowhere: a local filesystem would have said {expected}");
            }
        }
    }
}

/// Judges a history anew.
fn judge(path: &Path, workload: &str) -> Result<bool> {
    ensure!(workload != "all", "a history is of one workload: name it");
    ensure!(
        ![features::NAME, takeover::NAME].contains(&workload),
        "the workload `{workload}` records no history"
    );
    let workload = named("workload", workloads::TABLE, workload, |one: &Workload| {
        one.name
    })?[0];
    let (history, root) = files::read(path)?;
    let anomalies = verdict::order(&history, root, workload.order);
    let outcome = Outcome {
        noted: log::Noted::default(),
        anomalies,
        findings: Vec::new(),
    };
    tell(&outcome);
    println!(
        "{} events: {}",
        history.events().len(),
        if outcome.is_good() { "good" } else { "FAILED" }
    );
    Ok(outcome.is_good())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_run_replaces_only_a_finished_one() {
        let home = std::env::temp_dir().join(format!("polyfs-jepsen-{}", std::process::id()));
        let (cluster, history) = (home.join("cluster"), home.join("history"));
        let first = recreate(&home, &cluster).unwrap();
        std::fs::write(&history, "").unwrap();
        assert!(recreate(&home, &cluster).is_err() && history.exists());
        drop(first);
        recreate(&home, &cluster).unwrap();
        assert!(!history.exists());
        std::fs::remove_dir_all(home).unwrap();
    }
}
