//! Tests of sampling and of verdicts, with fake parts and a fake clock.

use std::collections::BTreeSet;
use std::sync::Mutex;
use std::time::Duration;

use anyhow::{Result, bail};
use clap::ValueEnum as _;

use super::driver::{self, Extent};
use super::part::Part;
use super::report::{self, Report};
use super::suite::{Outcome, Suite};
use crate::sim::Coverage;

const ITEMS: u64 = 20;

type Behaviour = fn(u64) -> Result<Outcome>;

const fn sample(seconds: u64) -> Extent {
    Extent::Sample(Duration::from_secs(seconds))
}

/// Each item takes a second. Also returns those that ran.
fn run(extent: Extent, seed: u64, behaviour: Behaviour) -> (Report, Vec<u64>) {
    let ran = Mutex::new(Vec::new());
    let runner = |item: &str, _| {
        ran.lock().unwrap().push(item.parse()?);
        behaviour(item.parse()?)
    };
    let mut suite = Suite::new("seeds", 0..ITEMS, |it| format!("again {it}"), || Ok(runner));
    suite.checks_marks = true;
    let clock = || Duration::from_secs(ran.lock().unwrap().len() as u64);
    let report = driver::run(suite, extent, seed, &clock).unwrap();
    (report, ran.into_inner().unwrap())
}

fn meets_mark(is_met: bool) -> Outcome {
    let mut coverage = Coverage::default();
    coverage.read(&format!("mark {} rare", u8::from(is_met)));
    Outcome::Passed { count: 1, coverage }
}

#[test]
fn a_seed_draws_its_own_sample_and_seeds_together_reach_every_item() {
    let drawn = |seed| run(sample(5), seed, |_| Ok(meets_mark(false))).1;
    assert_eq!(drawn(1).len(), 5);
    assert_eq!(drawn(1), drawn(1));
    assert_ne!(drawn(1), drawn(2));
    let reached = BTreeSet::from_iter((0..50).flat_map(drawn));
    assert_eq!(reached, BTreeSet::from_iter(0..ITEMS));
}

#[test]
fn a_sample_outlasts_its_share_until_an_item_has_a_result() {
    let (report, ran) = run(sample(0), 1, |item| match item {
        7 => Ok(Outcome::passed(1)),
        ..7 => Ok(Outcome::Interrupted),
        _ => Ok(Outcome::Skipped("no device".to_owned())),
    });
    assert!(report.is_passed());
    assert_eq!(ran.last(), Some(&7));
}

#[test]
fn a_failure_stops_no_other_item_and_is_reported_with_its_replay() {
    let (report, ran) = run(Extent::All, 1, |item| match item {
        3 => Ok(Outcome::Failed("wrong bytes".to_owned())),
        _ => Ok(meets_mark(true)),
    });
    assert!(!report.is_passed());
    assert_eq!(ran.len() as u64, ITEMS);
    let text = report::render(&[("nodes".to_owned(), report)], Duration::ZERO);
    assert!(text.contains("FAILED nodes 3\n    wrong bytes\n    replay: again 3\n"));
    assert!(text.contains("| 20 seeds | 20 | 19 of 20 passed; 1 FAILED |"));
}

#[test]
fn only_a_whole_part_must_meet_every_coverage_mark() {
    let passes = |extent, behaviour| run(extent, 1, behaviour).0.is_passed();
    assert!(passes(Extent::All, |item| Ok(meets_mark(item == 9))));
    assert!(!passes(Extent::All, |_| Ok(meets_mark(false))));
    assert!(passes(sample(5), |_| Ok(meets_mark(false))));
}

#[test]
fn a_part_fails_if_nothing_in_it_can_run() {
    let (skipped, _) = run(sample(5), 1, |_| Ok(Outcome::Skipped("no".to_owned())));
    assert!(!skipped.is_passed());
    let (broken, ran) = run(Extent::All, 1, |_| bail!("needs root"));
    assert!(!broken.is_passed() && broken.verdict().contains("needs root"));
    assert_eq!(ran.len(), 1);
}

#[test]
fn the_shares_leave_half_of_a_run_to_builds_and_last_items() {
    let shares = Part::value_variants().iter();
    let total: Duration = shares.map(|part| part.definition().share).sum();
    assert!(total <= Duration::from_mins(75), "{total:?}");
}
