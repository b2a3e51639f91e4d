//! What seeds of clusters have found, or meet too seldom, each as a small plan of its own.

mod large;

use std::ops::Range;

use polyfs_model::marks::Marks;
use polyfs_sim_tests::cluster::{self, Fault, MARKS, Plan};

use crate::support;

/// Each seed must pass and reach the mark.
fn check(plan: &Plan, seeds: Range<u64>, mark: &str) {
    support::sweep(seeds, 1)
        .run(|seed| support::check(&cluster::scenario(seed, plan.clone()), &[mark]));
}

/// Seeds 26 and 64: the one that started second took itself for the master, asked nobody else, and went on.
#[test]
fn of_the_master_and_its_copy_one_ends() {
    check(
        &Plan::of(Fault::Copied),
        0..4,
        "copy of a data directory refused",
    );
}

#[test]
fn buffered_writes_outlast_long_outages() {
    let plan = Plan {
        rounds: 4,
        // The session of a volume's only mount would be retained, so its lease would not be taken over.
        mounts_outside: 2,
        ..Plan::of(Fault::LongOutage)
    };
    check(&plan, 0..1, "writes saved after a takeover");
}

#[test]
fn a_live_snapshot_rollback_that_a_peer_can_detect_loses_nothing() {
    check(
        &Plan::of(Fault::LiveRollback),
        0..2,
        "rollback detected by a peer",
    );
}

#[test]
fn full_disks_are_emptied() {
    let plan = Plan {
        fills: true,
        bulk: true,
        ..Plan::of(Fault::Full)
    };
    check(&plan, 0..1, "deleted when full");
}

/// Seed 87: a node with replicas of two regions was full before the others. Their snapshots for it never ended, and kept all that
/// was deleted.
#[test]
fn a_snapshot_for_a_full_disk_keeps_no_space() {
    let plan = Plan {
        nodes: 7,
        fills: true,
        bulk: true,
        ..Plan::of(Fault::Waypoint)
    };
    check(&plan, 0..1, "deleted when full");
}

#[test]
fn calls_go_on_soon_when_the_leaders_disk_stands_still() {
    let plan = Plan {
        rounds: 3,
        ..Plan::of(Fault::Stall)
    };
    check(&plan, 0..1, "gap under the fault of one node judged");
}

/// The next leader waited a whole lease term for that mount, after its election.
#[test]
fn calls_go_on_soon_when_a_leader_dies_with_its_mount() {
    for node in 0..3 {
        let plan = Plan {
            mount_inside: Some(node),
            ..Plan::of(Fault::LeaderCrash)
        };
        check(&plan, 0..1, "gap under the fault of one node judged");
    }
}

/// A leader that hears nobody can still send heartbeats.
#[test]
fn calls_go_on_soon_when_a_node_is_cut_off_in_one_direction() {
    let mark = "gap under the fault of one node judged";
    check(&Plan::of(Fault::OneWay), 0..8, mark);
}

/// Three nodes whose regions split.
fn splitting(fault: Fault) -> Plan {
    Plan {
        elastic: Some(12),
        rounds: 2,
        ..Plan::of(fault)
    }
}

#[test]
fn who_was_born_of_a_split_outlives_a_power_cut() {
    check(
        &splitting(Fault::BirthCut),
        0..1,
        "power cut during a split",
    );
}

#[test]
fn who_has_missed_a_split_gets_all_its_pieces() {
    let plan = Plan {
        rounds: 3,
        ..splitting(Fault::SplitMissed)
    };
    check(&plan, 0..1, "split passed over");
}

#[test]
fn quiet_groups_elect_when_their_leader_is_gone() {
    let plan = Plan {
        rounds: 10,
        ..splitting(Fault::LeaderCrash)
    };
    check(&plan, 1..2, "quiet group forsaken");
}

#[test]
fn shelved_groups_go_on_under_their_leader() {
    let plan = Plan {
        rounds: 14,
        ..splitting(Fault::Handover)
    };
    check(&plan, 0..1, "shelved leader went on");
}

#[test]
fn a_late_birth_overwrites_nothing() {
    let plan = Plan {
        rounds: 5,
        ..splitting(Fault::SplitLagged)
    };
    check(&plan, 1..2, "split while a node lagged");
}

#[test]
fn regions_keep_a_dead_voter_that_no_node_can_replace() {
    support::sweep(0..1, 1)
        .run(|seed| support::check(&cluster::replacement::lose_one_of_five_voters(seed), &[]));
}

#[test]
fn the_advice_of_the_status_ends_the_wait_for_a_replacement() {
    support::sweep(0..1, 1)
        .run(|seed| support::check(&cluster::replacement::lose_the_fifth_node(seed), &[]));
}

#[test]
fn a_mount_at_the_end_of_a_cut_link_goes_on() {
    let plan = Plan {
        rounds: 3,
        mount_inside: Some(1),
        ..Plan::of(Fault::PairCut)
    };
    check(&plan, 0..4, "one link cut");
}

/// A call needs the data disk only if it reads what the other mount wrote a while ago.
#[test]
fn status_reports_the_calls_that_wait_for_hanging_data_disks() {
    let plan = Plan {
        mounts_outside: 2,
        size_max: 150_000,
        ..Plan::of(Fault::AllDataDisksHang)
    };
    let simulate = |seed, marks: &mut Marks| {
        let run = cluster::scenario(seed, plan.clone());
        support::check(&run, &[]);
        marks.add(&run.marks);
        Ok(())
    };
    support::sweep(0..8, 1).cover(&mut Marks::of(MARKS), simulate, |marks| {
        support::missing(marks, &["stuck calls reported"])
    });
}
