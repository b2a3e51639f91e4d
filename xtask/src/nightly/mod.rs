//! `cargo xtask nightly`: the checks that take too long for CI.
//!
//! A [part](part::Part) is a [suite](suite::Suite) of items: seeds, tests, planted bugs. The [driver] runs a fresh sample of
//! each, or all of them. This file owns the command line.

mod acceptance;
mod driver;
mod exerciser;
mod fault_matrix;
mod ignored_tests;
mod part;
mod report;
mod seeds;
mod setup;
mod soak;
mod suite;
mod systemd_hosts;
#[cfg(test)]
mod tests;
mod xfstests;

use std::hash::{BuildHasher as _, RandomState};
use std::time::Instant;

use anyhow::{Result, ensure};
use clap::ValueEnum as _;

use self::driver::Extent;
use self::part::Part;
use self::report::Report;
use self::setup::{Options, Setup};
use crate::workspace::Workspace;

/// `cargo xtask nightly`.
#[derive(clap::Args)]
pub(crate) struct Arguments {
    /// Only these [default: all]
    #[arg(value_enum)]
    parts: Vec<Part>,
    /// Run every item instead of a sample, which takes over a day on two cores
    #[arg(long)]
    all: bool,
    /// The first seed of each part, which also draws the sample [default: a fresh one]
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u64).range(..1 << 63))]
    first_seed: Option<u64>,
    /// Only the item with this name, or else the items whose name contains it
    #[arg(long, value_name = "PATTERN", requires = "parts")]
    only: Option<String>,
    #[command(flatten)]
    options: Options,
}

impl Arguments {
    fn selected_parts(&self) -> impl Iterator<Item = Part> {
        let all = Part::value_variants().iter().copied();
        all.filter(|part| self.parts.is_empty() || self.parts.contains(part))
    }
}

/// Runs the selected parts, also after a failure.
pub(crate) fn run(arguments: &Arguments) -> Result<()> {
    arguments.options.validate()?;
    let workspace = Workspace::load()?;
    let setup = Setup {
        workspace: &workspace,
        options: &arguments.options,
        first_seed: arguments.first_seed.unwrap_or_else(fresh_seed),
        is_sample: !arguments.all,
    };
    let title = format!("{}, first seed {}", workspace.commit(), setup.first_seed);
    println!("{title}");
    let started = Instant::now();
    let clock = || started.elapsed();
    let mut reports = Vec::new();
    for part in arguments.selected_parts() {
        let (definition, name) = (part.definition(), part.name());
        println!("--- {name}");
        if arguments.parts.is_empty()
            && !arguments.all
            && let Err(error) = part.check_prerequisites(setup)
        {
            reports.push((name, Report::skipped(&error)));
            continue;
        }
        let extent = match arguments.all {
            true => Extent::All,
            false => Extent::Sample(definition.share),
        };
        let suite = (definition.open)(setup).map(|suite| match &arguments.only {
            Some(pattern) => suite.matching(pattern),
            None => suite,
        });
        let report = suite.and_then(|it| driver::run(it, extent, setup.first_seed, &clock));
        let report = report.unwrap_or_else(|error| Report::not_run(&error));
        println!("--- {name}: {}", report.verdict());
        reports.push((name, report));
    }
    println!("\n{title}\n{}", report::render(&reports, clock()));
    let failed = reports.iter().filter(|(_, report)| !report.is_passed());
    let failed = Vec::from_iter(failed.map(|(name, _)| name.as_str()));
    ensure!(failed.is_empty(), "failed: {}", failed.join(", "));
    Ok(())
}

/// A multiple of 10,000, above the seeds of CI and of the scenarios, and below 2^31.
fn fresh_seed() -> u64 {
    (100 + RandomState::new().hash_one(0) % 200_000) * 10_000
}
