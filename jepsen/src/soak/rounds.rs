//! The schedule of a soak, and its verdict.
//!
//! In each round the writers work through one fault and then one task. Then they stop, and everything is checked and measured.

use std::path::{Path, PathBuf};
use std::time::Instant;

use anyhow::{Context as _, Result, ensure};
use rand::{RngExt as _, SeedableRng as _};
use rand_chacha::ChaCha8Rng;

use super::activity::Deck;
use super::probes::Probes;
use super::samples::Samples;
use super::services::{self, Services};
use super::site::{self, WRITERS};
use super::{faults, tasks, teardown, trend};
use crate::deployment::{Deployment, LEASES_RETURNED};
use crate::run::{CALM, between};
use crate::verdict::alarms;

/// In a shorter soak the caches are still filling, so its trends are not judged.
const JUDGED_SECONDS_MIN: u64 = 1200;

/// `polyfs-jepsen soak`.
#[derive(clap::Args)]
pub(crate) struct Options {
    /// For how long, or until every fault and task has run. Trends are judged from 1200
    #[arg(long, default_value_t = 3600, value_parser = clap::value_parser!(u64).range(1..=7 * 86_400))]
    seconds: u64,
    /// Decides the writes, and the order and the targets of faults and tasks
    #[arg(long, default_value_t = 1)]
    pub(crate) seed: u64,
    /// Run only these faults and tasks, to find the one that leaks
    #[arg(long, value_delimiter = ',', value_name = "LIST")]
    only: Vec<String>,
    /// Where samples and logs go
    #[arg(long, default_value = "/var/tmp/polyfs-jepsen")]
    pub(crate) out: PathBuf,
    /// Keep the nodes' data: some GB
    #[arg(long)]
    pub(crate) keep: bool,
    /// The polyfs to check [default: what `cargo build --release` has built]
    #[arg(long, value_name = "PATH")]
    pub(crate) binary: Option<PathBuf>,
}

impl Options {
    fn judges_trends(&self) -> bool {
        self.seconds >= JUDGED_SECONDS_MIN
    }

    fn check_names(&self) -> Result<()> {
        let all = faults::TABLE.iter().chain(tasks::TABLE);
        let known: Vec<&str> = all.map(|activity| activity.name).collect();
        for name in &self.only {
            ensure!(
                known.contains(&name.as_str()),
                "--only: there is no fault or task `{name}`; use {}",
                known.join(", ")
            );
        }
        Ok(())
    }
}

/// What has run and been measured. It outlives a failure.
struct Soak {
    faults: Deck,
    tasks: Deck,
    samples: Samples,
    rounds: usize,
    service_checks: u64,
}

/// Runs a soak with its cluster in `home`, prints its results, and returns whether it passed.
pub(crate) fn run(options: &Options, binary: &Path, home: &Path, samples: &Path) -> Result<bool> {
    options.check_names()?;
    println!("soak: seed {}, {} s", options.seed, options.seconds);
    let mut soak = Soak {
        faults: Deck::new(faults::TABLE, &options.only),
        tasks: Deck::new(tasks::TABLE, &options.only),
        samples: Samples::create(samples)?,
        rounds: 0,
        service_checks: 0,
    };
    let result = soak.play(options, binary, home);
    let mut findings = Vec::from_iter(result.err().map(|error| format!("{error:#}")));
    // Mounts rightly log lost writes and revoked tokens as errors.
    findings.extend(alarms::in_logs_of(home, "node-")?);
    findings.extend(alarms::panics_in_logs(home)?);
    print!("{}", soak.samples.table());
    if options.judges_trends() {
        findings.extend(soak.samples.leaks());
    } else {
        println!("trends are not judged in a soak of less than {JUDGED_SECONDS_MIN} s");
    }
    findings.extend(soak.report_coverage());
    let verdict = if findings.is_empty() {
        "good"
    } else {
        "FAILED"
    };
    println!(
        "soak: {verdict} · seed {}, {} rounds",
        options.seed, soak.rounds
    );
    for finding in &findings {
        println!("  {finding}");
    }
    Ok(findings.is_empty())
}

impl Soak {
    fn play(&mut self, options: &Options, binary: &Path, home: &Path) -> Result<()> {
        let mut random = ChaCha8Rng::seed_from_u64(options.seed);
        let mut site = site::start(binary, home).context("the start")?;
        let mut services = Services::start(&site).context("the start")?;
        let probes = Probes::new(&site, &services)?;
        let started = Instant::now();
        while started.elapsed().as_secs() < options.seconds
            || !(self.faults.is_covered() && self.tasks.is_covered())
            || (options.judges_trends() && self.rounds < trend::SAMPLES_MIN)
        {
            let round = self.rounds + 1;
            let name = self.work(&mut site, &mut random).map_err(|error| {
                // Wrong content may be the cause of the error.
                let violations = site.log.noted().violations.into_iter();
                violations.fold(error, anyhow::Error::context)
            });
            let name = name.with_context(|| format!("round {round}"))?;
            std::thread::sleep(LEASES_RETURNED);
            let sample = site::check_and_begin_round(&mut site).and_then(|replicated| {
                services.check(&site, &replicated)?;
                probes.sample(&site, &services)
            });
            let sample = sample.with_context(|| format!("after round {round} ({name})"))?;
            self.samples.push(started.elapsed(), &name, sample)?;
            (self.rounds, self.service_checks) = (round, services.checks);
            println!(
                "{:>6} s  round {round}: {name}",
                started.elapsed().as_secs()
            );
        }
        services.stop()?;
        teardown::run(&mut site, &services).context("the end")
    }

    /// Runs the next fault and task, and returns their names.
    fn work(&mut self, site: &mut Deployment, random: &mut ChaCha8Rng) -> Result<String> {
        let (has_load, mut fault, mut task) = (self.tasks.next_has_load(random), "", "");
        site.while_writing(WRITERS, random.random(), |site| {
            std::thread::sleep(between(CALM, random));
            fault = self.faults.play(site, random)?;
            let after = || format!("after {fault}");
            site::await_service(site).with_context(after)?;
            if has_load {
                task = self.tasks.play(site, random).with_context(after)?;
            }
            Ok(())
        })?;
        if !has_load {
            // The regions reclaim the last deleted files first.
            std::thread::sleep(LEASES_RETURNED);
            task = self.tasks.play(site, random)?;
        }
        Ok(format!("{fault}+{task}"))
    }

    /// Prints how often everything ran. Returns a finding if something never did.
    fn report_coverage(&self) -> Option<String> {
        let checks = services::NAMES.map(|name| (name, self.service_checks));
        let mut missing = Vec::new();
        for (kind, runs) in [
            ("faults", self.faults.runs()),
            ("tasks", self.tasks.runs()),
            ("services", checks.into()),
        ] {
            let counts = runs.iter().map(|(name, count)| format!("{name} {count}"));
            println!("{kind}: {}", counts.collect::<Vec<_>>().join(", "));
            missing.extend(
                runs.iter()
                    .filter(|(_, count)| *count == 0)
                    .map(|(name, _)| *name),
            );
        }
        (!missing.is_empty()).then(|| format!("never completed: {}", missing.join(", ")))
    }
}
