//! Payload forwarding among five nodes.

use polyfs_runtime_sim::World;
use polyfs_sim_tests::cluster::forwarding::{self, Failure, Outcome, Scenario, Writer};

use crate::support;

const SENT_MAX: f64 = 1.3;

const fn slow(replicas: usize, mib: usize, writer: Writer, failure: Failure) -> Scenario {
    Scenario {
        mbit: 10,
        replicas,
        mib,
        writer,
        failure,
    }
}

fn run(seed: u64, scenario: Scenario) -> Outcome {
    support::show_log();
    let outcome = World::run(seed, move |world| forwarding::run(world, scenario));
    println!("seed {seed}: {scenario:?}: {outcome:.5?}");
    outcome
}

fn check(seed: u64, scenario: Scenario) {
    let outcome = run(seed, scenario);
    assert!(!outcome.had_election, "a leader changed");
    match scenario.failure {
        Failure::None | Failure::Kill | Failure::PowerCut => {
            assert!(outcome.writer_sent <= SENT_MAX, "the writer sent too much");
            assert!(outcome.link_percent >= 50.0, "the copy is slow");
        }
        // The leader may have to send two copies.
        Failure::Partition | Failure::SlowUplink => {
            assert!(outcome.link_percent >= 25.0, "the copy is slow")
        }
    }
}

fn check_seeds(scenario: Scenario) {
    for seed in support::wanted(1..2) {
        check(seed, scenario);
    }
}

#[test]
fn a_leader_sends_one_copy_although_a_forwarder_is_killed() {
    check_seeds(slow(5, 40, Writer::Leader, Failure::Kill));
}

#[test]
fn the_writers_machine_does_not_forward() {
    check_seeds(slow(3, 16, Writer::Follower, Failure::None));
}

#[test]
fn an_unreachable_forwarder_is_bypassed() {
    check_seeds(slow(5, 20, Writer::Leader, Failure::Partition));
}

fn check_on_lan(mbit: u64, mib: usize, writer: Writer, failure: Failure) {
    support::show_log();
    let scenario = Scenario {
        mbit,
        ..slow(3, mib, writer, failure)
    };
    let (sent_max, percent_min) = match failure {
        Failure::None => (1.2, 70.0),
        // The forwarder fails with a third of the file, which it may not have passed on.
        _ => (1.4, 45.0),
    };
    for seed in support::wanted(1..2) {
        let outcome = World::run(seed, move |world| {
            forwarding::run_at_distance(world, scenario, 1)
        });
        println!("seed {seed}: {scenario:?}: {outcome:.5?}");
        assert!(!outcome.had_election, "a leader changed");
        assert!(
            outcome.sent.iter().all(|it| *it <= sent_max),
            "a machine sent too much"
        );
        assert!(outcome.link_percent >= percent_min, "the copy is slow");
    }
}

/// The copy is long enough to outweigh its start, in which the leader sends two copies until it finds its link full.
#[test]
fn a_full_lan_link_carries_one_copy() {
    check_on_lan(200, 64, Writer::Follower, Failure::None);
}

#[test]
fn a_copy_on_a_lan_survives_a_power_cut_of_its_forwarder() {
    check_on_lan(200, 40, Writer::Leader, Failure::PowerCut);
}

#[test]
#[ignore = "copies 400 MiB"]
fn lan_links_of_other_rates_carry_one_copy() {
    for writer in [Writer::Leader, Writer::Follower] {
        check_on_lan(1000, 128, writer, Failure::None);
        check_on_lan(100, 72, writer, Failure::None);
    }
}

#[test]
fn a_leader_with_spare_bandwidth_sends_every_copy() {
    let fast = Scenario {
        mbit: 10_000,
        ..slow(3, 16, Writer::Leader, Failure::None)
    };
    for seed in support::wanted(1..2) {
        assert!(run(seed, fast).writer_sent >= 2.0);
    }
}

/// Any 20 consecutive seeds cover all combinations.
#[test]
#[ignore = "takes minutes"]
fn forwarding_survives_every_failure() {
    use Failure::{Kill, Partition, PowerCut, SlowUplink};
    for seed in support::wanted(0..20) {
        let case = usize::try_from(seed % 20).unwrap();
        let writer = [Writer::Leader, Writer::Follower][case / 2 % 2];
        let failure = [Failure::None, Kill, PowerCut, Partition, SlowUplink][case / 4];
        check(seed, slow([3, 5][case % 2], 64, writer, failure));
    }
}
