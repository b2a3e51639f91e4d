//! The options of a run, its loop over seeds, and the tally of failures.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result};

use super::mix::{Kind, MOUNTS_MAX, Mix, PHASES};
use super::target::Target;
use super::{async_io, round};
use crate::verdict::alarms;

/// How many seeds in a row may fail to match the options.
const SEARCH_LIMIT: usize = 1_000_000;

#[derive(clap::Args)]
#[command(args_override_self = true)]
pub(crate) struct Options {
    /// One directory, through up to three mounts [default: start a node and three mounts, which needs root]
    #[arg(value_name = "DIR", num_args = 0..=MOUNTS_MAX, conflicts_with = "binary")]
    pub(crate) directories: Vec<PathBuf>,
    /// The polyfs to check [default: what `cargo build --release` has built]
    #[arg(long, value_name = "PATH")]
    pub(crate) binary: Option<PathBuf>,
    /// Start no round after this time; 0 runs one round
    #[arg(long, default_value_t = 60)]
    seconds: u64,
    /// The first seed. It determines the mix and the random choices, but not the timing
    #[arg(long, default_value_t = 1)]
    pub(crate) seed: u64,
    /// Use the same seed for every round
    #[arg(long)]
    repeat: bool,
    /// The duration of a round
    #[arg(long, default_value_t = 700, value_name = "MILLISECONDS")]
    round_millis: u64,
    /// Remove these kinds from every mix
    #[arg(long, value_delimiter = ',', value_name = "KINDS")]
    exclude: Vec<Kind>,
    /// Skip the seeds that lack one of these kinds
    #[arg(
        long,
        value_delimiter = ',',
        value_name = "KINDS",
        hide_possible_values = true
    )]
    require: Vec<Kind>,
    /// Continue after a failure, and tally the violated rules
    #[arg(long)]
    keep_going: bool,
    /// Also print the rounds that pass
    #[arg(long)]
    verbose: bool,
    /// With DIR: a shell command after which writes fail with ENOSPC or EDQUOT
    #[arg(long, value_name = "COMMAND", requires_all = ["directories", "restore_space"])]
    limit_space: Option<String>,
    /// The shell command that undoes --limit-space
    #[arg(long, value_name = "COMMAND", requires = "limit_space")]
    restore_space: Option<String>,
    /// A local directory for logs, and for the traces of failed rounds
    #[arg(long, default_value = "/var/tmp/polyfs-jepsen")]
    pub(crate) out: PathBuf,
}

fn kernel_version() -> Result<Vec<u32>> {
    let release = std::fs::read_to_string("/proc/sys/kernel/osrelease")?;
    Ok(release
        .split(['.', '-'])
        .map_while(|part| part.parse().ok())
        .collect())
}

/// Returns whether all rounds passed. With a `binary`, it starts a cluster in `cluster_home`.
pub(crate) fn run(
    options: &Options,
    binary: Option<&Path>,
    home: &Path,
    cluster_home: &Path,
) -> Result<bool> {
    let target = match binary {
        Some(binary) => Target::start(binary, cluster_home)?,
        None => Target::existing(
            options.directories.clone(),
            options
                .limit_space
                .clone()
                .zip(options.restore_space.clone()),
        ),
    };
    let mut excluded = [&options.exclude, target.unsupported()].concat();
    if !async_io::has_uring() {
        println!("io_uring is unavailable, and is left out");
        excluded.extend([Kind::UringRead, Kind::UringWrite]);
    }
    let (started, mut seed) = (Instant::now(), options.seed);
    let (mut rounds, mut failed, mut steps, mut refusals) = (0, 0, 0, 0);
    let mut tally = BTreeMap::<String, Vec<u64>>::new();
    while rounds == 0
        || (started.elapsed().as_secs() < options.seconds && (failed == 0 || options.keep_going))
    {
        let mut mix = (seed..=u64::MAX)
            .take(SEARCH_LIMIT)
            .filter_map(|seed| Mix::draw(seed, target.directories.len(), &excluded))
            .find(|mix| options.require.iter().all(|kind| mix.has(*kind)))
            .context("no seed matches; shorten --require or --exclude")?;
        if mix.has(Kind::Records) && mix.mounts > 1 && kernel_version()? < vec![6, 6] {
            // Such appends go through the page cache, which splits them (docs/reference/semantics.md).
            mix.remove(&[Kind::AppendRdwr]);
        }
        let round_home = home.join(format!("seed-{}-round-{rounds}", mix.seed));
        let report = round::run(
            &mix,
            &target,
            &round_home,
            Duration::from_millis(options.round_millis),
        )
        .with_context(|| format!("seed {} ({mix})", mix.seed))?;
        let has_failed = !report.failures.is_empty();
        if has_failed && !options.keep_going {
            println!("the last operations:\n{}", report.excerpt);
        }
        if has_failed || options.verbose {
            let verdict = if has_failed { "FAILED" } else { "passed" };
            let (time, steps, refusals) = (started.elapsed(), report.steps, report.refusals);
            println!(
                "seed {} {verdict} at {time:.1?}, {steps} steps, {refusals} refusals: {mix}",
                mix.seed
            );
        }
        for (rule, line) in &report.failures {
            println!("  {line}");
            let phase = mix.first_of(PHASES).expect("a mix has a phase");
            tally
                .entry(format!("{phase}: {rule}"))
                .or_default()
                .push(mix.seed);
        }

        rounds += 1;
        failed += usize::from(has_failed);
        steps += report.steps;
        refusals += report.refusals;
        seed = mix.seed.wrapping_add(u64::from(!options.repeat));
    }
    drop(target);
    for (rule, seeds) in &tally {
        println!(
            "{:5} {rule}; seeds {:?}",
            seeds.len(),
            &seeds[..seeds.len().min(8)]
        );
    }
    let panics = alarms::panics_in_logs(cluster_home)?;
    for panic in &panics {
        println!("{panic}");
    }
    if let Some(seed) = tally.values().flatten().min() {
        println!(
            "traces and logs are in {}; replay with --seed {seed} --repeat",
            home.display()
        );
    }
    println!("{rounds} rounds, {failed} failed, {steps} steps, {refusals} refusals");
    Ok(failed == 0 && panics.is_empty())
}
