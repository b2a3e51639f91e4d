//! Commits beside bulk work: neither starves the other. At 200 Mbit/s, a MiB takes 42 ms.

use polyfs_runtime_sim::World;
use polyfs_sim_tests::cluster::fairness::{self, Load, Scenario};

use crate::support;

const fn beside(load: Load, mib: usize) -> Scenario {
    Scenario {
        mbit: 200,
        load,
        mib,
        commit_bytes: 4096,
        file_bytes: 40 << 10,
    }
}

/// The load may add so many milliseconds to the mean and to the worst commit, and must use `link_percent` of an uplink.
fn check(scenario: Scenario, (mean_ms, worst_ms): (u128, u128), link_percent: f64) {
    support::show_log();
    for seed in support::wanted(1..2) {
        let outcome = World::run(seed, move |world| fairness::run(world, scenario));
        println!("seed {seed}: {scenario:?}: {outcome:.1?}");
        let alone = outcome.alone.as_millis();
        assert!(outcome.mean.as_millis() <= alone + mean_ms, "commits wait");
        assert!(
            outcome.worst.as_millis() <= alone + worst_ms,
            "commits wait"
        );
        assert!(outcome.link_percent >= link_percent, "the load is slow");
    }
}

#[test]
fn commits_pass_a_copy_on_their_own_mount() {
    check(beside(Load::OwnCopy, 48), (50, 160), 60.0);
}

#[test]
fn large_commits_pass_a_copy_on_a_gigabit_link() {
    let scenario = Scenario {
        mbit: 1000,
        commit_bytes: 64 << 10,
        file_bytes: 128 << 10,
        ..beside(Load::OwnCopy, 48)
    };
    check(scenario, (30, 80), 50.0);
}

#[test]
fn commits_pass_the_copy_of_another_volume() {
    check(beside(Load::TenantCopy, 96), (20, 160), 55.0);
}

#[test]
fn commits_pass_the_reads_of_a_backup() {
    check(beside(Load::Backup, 32), (20, 50), 85.0);
}

#[test]
fn commits_pass_a_repair() {
    check(beside(Load::Repair, 24), (20, 50), 25.0);
}

#[test]
fn commits_pass_a_scrub() {
    check(beside(Load::Scrub, 16), (5, 20), 50.0);
}

#[test]
fn commits_of_inline_files_pass_a_backup_and_a_copy() {
    for (load, mib) in [(Load::Backup, 32), (Load::TenantCopy, 96)] {
        let scenario = Scenario {
            file_bytes: 8 << 10,
            ..beside(load, mib)
        };
        check(scenario, (20, 160), 60.0);
    }
}
