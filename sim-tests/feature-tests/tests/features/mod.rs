//! One cluster simulation with every feature.
//!
//! Each seed draws a subset of the [features](feature::Feature), whose [actions](actions::ACTIONS) then work on the same
//! few volumes while faults strike. Half of the seeds end in a lost quorum and `recover`.
//!
//! To add a feature, give it a variant and marks in [`feature`], and rows in [`actions::ACTIONS`]. An action updates the
//! [model], against which every later read is checked.

mod absence;
mod actions;
mod admin;
mod appends;
mod attribution;
mod backup;
mod clock_jump;
mod cluster;
mod copies;
mod copy_only;
mod courtesy;
mod cut_off_master;
mod database;
mod default_metadata;
mod disk_cache;
mod dormancy;
mod exclusive;
mod feature;
mod import;
mod journal;
mod keeper;
mod locks;
mod lost_pool;
mod maintenance;
mod margins;
mod model;
mod mount;
mod notifications;
mod occupants;
mod offline;
mod outage;
mod pending;
mod pools;
mod recovery;
mod reused_names;
mod run;
mod scratch;
mod scripted;
mod session_ends;
mod snapshot_groups;
mod stale;
mod takeover;
mod task_claims;
mod unequal_disks;
mod unwritten;
mod voters;
mod walk;
mod webhook;
mod witness;
mod workload;

use polyfs_model::marks::Marks;

use polyfs_sim_tests::runs;

/// From this many seeds on, every mark must occur.
const COVERAGE_SEEDS: u64 = 200;

#[test]
fn seeds() {
    let mut marks = Marks::of(feature::MARKS);
    // The journal has its own subscriber. A global one would be asked to close its spans.
    polyfs_seeds::Sweep::new(1..11, 2).run(|seed| {
        let outcome = run::run(seed, false);
        marks.add(&outcome.marks);
        if !outcome.violations.is_empty() || std::env::var_os("POLYFS_LOG").is_some() {
            print!("{}", outcome.log);
        }
        println!("seed {seed}: {}", outcome.summary);
        let forced = std::env::var("POLYFS_FEATURES");
        let forced = forced.map_or(String::new(), |it| format!("POLYFS_FEATURES={it} "));
        assert!(
            outcome.violations.is_empty(),
            "{}\nreplay: {forced}cargo xtask sim --floor features --seed {seed}",
            outcome.violations.join("\n")
        );
    });
    println!("{marks}");
    if polyfs_seeds::requested().is_some_and(|it| it.end - it.start >= COVERAGE_SEEDS) {
        let missing = runs::missing(&marks, &runs::all_marks(feature::MARKS));
        assert!(missing.is_empty(), "never happened: {missing:?}");
    }
}

#[test]
fn same_seed_same_trace() {
    // Seed 2 is much shorter than seed 1.
    let seed = polyfs_seeds::wanted(if polyfs_seeds::runs_all() { 1..2 } else { 2..3 }).start;
    runs::assert_deterministic("features::same_seed_same_trace", seed..seed + 1, |seed| {
        run::run(seed, true).trace
    });
}
