//! `cargo xtask nightly`: the checks that take too long for CI, as one resumable run.
//!
//! A [part](part::Part) is a [suite](suite::Suite) of items: seeds, tests, planted bugs. The [driver] runs the items
//! that have no result in the [state] file, within the [budget]s. This file owns the command line.

mod acceptance;
mod budget;
mod driver;
mod exerciser;
mod fault_matrix;
mod ignored_tests;
mod part;
mod progress;
mod seeds;
mod setup;
mod soak;
mod state;
mod suite;
mod summary;
mod systemd_hosts;
#[cfg(test)]
mod tests;

use std::path::PathBuf;
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, ensure};
use clap::ValueEnum as _;

use self::budget::PartBudget;
use self::driver::{Driver, Mode, Request, Task};
use self::part::Part;
use self::setup::{Options, Setup};
use self::state::State;
use crate::workspace::Workspace;

/// `cargo xtask nightly`.
#[derive(clap::Args)]
pub(crate) struct Arguments {
    /// Only these [default: all]
    #[arg(value_enum)]
    parts: Vec<Part>,
    /// Keep the run in this file, and never repeat what it records unless asked to [default: nightly.jsonl in the target directory]
    #[arg(long, value_name = "FILE")]
    state: Option<PathBuf>,
    /// Stop after this time, such as 2h50m; the same command continues the run [default: about 12h]
    #[arg(long, value_name = "TIME", value_parser = budget::parse_duration)]
    budget: Option<Duration>,
    /// The most time that this command gives to a part, or to each part; repeatable
    #[arg(long, value_name = "[PART=]TIME", value_parser = parse_cap)]
    part_budget: Vec<(Option<Part>, Duration)>,
    /// The first seed of each part [default: a fresh one]
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u64).range(..1 << 63))]
    first_seed: Option<u64>,
    /// Only the item with this name, or else the items whose name contains it
    #[arg(long, value_name = "PATTERN", requires = "parts")]
    only: Option<String>,
    /// Run only the items that failed or were skipped
    #[arg(long, conflicts_with = "restart")]
    retry_failed: bool,
    /// Run the parts again from their start. A part with a failed item keeps its seeds
    #[arg(long)]
    restart: bool,
    /// Only print the summary, which also works during a run
    #[arg(long, conflicts_with_all = ["restart", "retry_failed", "only"])]
    summary: bool,
    #[command(flatten)]
    options: Options,
}

fn parse_cap(text: &str) -> Result<(Option<Part>, Duration), String> {
    let Some((name, time)) = text.split_once('=') else {
        return Ok((None, budget::parse_duration(text)?));
    };
    let part = Part::from_str(name, false);
    let part = part.map_err(|_| format!("there is no part `{name}`; --help lists them"))?;
    Ok((Some(part), budget::parse_duration(time)?))
}

impl Arguments {
    fn selected_parts(&self) -> Vec<Part> {
        let all = Part::value_variants().iter().copied();
        all.filter(|part| self.parts.is_empty() || self.parts.contains(part))
            .collect()
    }

    fn part_budget(&self, part: Part) -> PartBudget {
        let last = |wanted| self.part_budget.iter().rfind(|(of, _)| *of == wanted);
        let cap = last(Some(part)).or_else(|| last(None));
        cap.map_or_else(
            || PartBudget::Share(part.definition().budget),
            |(_, time)| PartBudget::Cap(*time),
        )
    }

    fn task<'a>(&'a self, part: Part, workspace: &'a Workspace) -> Task<'a> {
        let open = move |first_seed| {
            let suite = (part.definition().open)(Setup {
                workspace,
                options: &self.options,
                first_seed,
            })?;
            Ok(match &self.only {
                Some(pattern) => suite.matching(pattern),
                None => suite,
            })
        };
        Task {
            name: part.name(),
            budget: self.part_budget(part),
            is_filtered: self.only.is_some() || part.is_filtered_by(&self.options),
            open: Box::new(open),
        }
    }

    fn request(&self, binary: Option<String>) -> Request {
        let mode = match (self.restart, self.retry_failed) {
            (true, _) => Mode::Restart,
            (false, true) => Mode::RetryFailed,
            (false, false) => Mode::Continue,
        };
        Request {
            mode,
            total: self.budget,
            first_seed: self.first_seed,
            repeats_finished_run: self.state.is_none(),
            binary,
        }
    }
}

/// Runs the selected parts, also after a failure. Fails unless all of their items have passed.
pub(crate) fn run(arguments: &Arguments) -> Result<()> {
    let request = arguments.request(arguments.options.validate()?);
    let workspace = Workspace::load()?;
    let default = || workspace.target.join("nightly.jsonl");
    let path = arguments.state.clone().unwrap_or_else(default);
    let unusable = || format!("cannot use the state file {}", path.display());
    let parts = arguments.selected_parts();
    let names: Vec<String> = parts.iter().map(|part| part.name()).collect();
    let (state, unfinished) = if arguments.summary {
        let state = State::read(&path).with_context(unusable)?;
        let is_unfinished = |name: &&String| !state.part(name).total().is_passed();
        let unfinished = names.iter().filter(is_unfinished).cloned().collect();
        (state, unfinished)
    } else {
        let mut state = State::open(&path).with_context(unusable)?;
        println!("the state is in {}", path.display());
        let tasks = Vec::from_iter(parts.iter().map(|part| arguments.task(*part, &workspace)));
        let started = Instant::now();
        let (clock, commit) = (|| started.elapsed(), || workspace.commit());
        let unfinished = Driver::new(&mut state, request, &clock, &commit).run(&tasks)?;
        (state, unfinished)
    };
    print!("{}", summary::render(&state, &names, &workspace.commit()));
    ensure!(
        unfinished.is_empty(),
        "failed or unfinished: {}",
        unfinished.join(", ")
    );
    Ok(())
}
