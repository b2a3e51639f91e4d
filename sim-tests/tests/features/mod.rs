//! One cluster simulation with every feature. POLYFS_SEED=N runs one seed, POLYFS_SEEDS=A..B several (B excluded).
//!
//! Each seed draws a subset of the [features](feature::Feature), whose [actions](actions::ACTIONS) then work on the same
//! few volumes while faults strike. Half of the seeds end in a lost quorum and `recover`.
//!
//! To add a feature, give it a variant and marks in [`feature`], and rows in [`actions::ACTIONS`]. An action updates the
//! [model], against which every later read is checked.

mod actions;
mod admin;
mod appends;
mod backup;
mod cluster;
mod cut_off_master;
mod default_metadata;
mod disk_cache;
mod dormancy;
mod exclusive;
mod feature;
mod import;
mod journal;
mod locks;
mod model;
mod mount;
mod offline;
mod outage;
mod recovery;
mod run;
mod scripted;
mod walk;
mod workload;

use std::ops::Range;

use polyfs_model::marks::Marks;

use crate::support;

/// The seeds that run when none are asked for.
const DEFAULT: Range<u64> = 1..11;
/// From this many seeds on, every mark must occur.
const COVERAGE_SEEDS: u64 = 200;

#[test]
fn seeds() {
    let seeds = support::wanted(DEFAULT);
    let (mut marks, mut failed) = (Marks::of(feature::MARKS), Vec::new());
    for seed in seeds.clone() {
        let outcome = run::run(seed, false);
        marks.add(&outcome.marks);
        if !outcome.violations.is_empty() || std::env::var_os("POLYFS_LOG").is_some() {
            print!("{}", outcome.log);
        }
        println!("seed {seed}: {}", outcome.summary);
        for violation in &outcome.violations {
            println!("seed {seed} failed: {violation}");
        }
        if !outcome.violations.is_empty() {
            let forced = std::env::var("POLYFS_FEATURES");
            let forced = forced.map_or(String::new(), |it| format!("POLYFS_FEATURES={it} "));
            println!("replay: {forced}cargo xtask sim --floor features --seed {seed}");
            failed.push(seed);
        }
        if failed.len() >= support::failures_max() {
            break;
        }
    }
    println!("{marks}");
    assert!(failed.is_empty(), "seeds {failed:?} failed");
    if seeds.end - seeds.start >= COVERAGE_SEEDS {
        let all = feature::MARKS.iter().flat_map(|(_, marks)| *marks);
        let missing: Vec<_> = all.filter(|mark| marks.times(mark) == 0).collect();
        assert!(missing.is_empty(), "never happened: {missing:?}");
    }
}

/// In a child process this runs a seed; in the parent it does nothing.
#[test]
fn child() {
    if let Some(seed) = support::of_child() {
        support::tell(&run::run(seed, true).trace);
    }
}

#[test]
fn same_seed_same_trace() {
    let seed = support::wanted(DEFAULT).start;
    support::assert_same_traces(seed..seed + 1, "features::child");
}
