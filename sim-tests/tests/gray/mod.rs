//! Machines and links that half work, under a steady load.
//!
//! | situation | rule |
//! |---|---|
//! | one host or link half fails | no call on a healthy host fails, no lock is lost, the pause is short, the rate recovers, and leaders do not flap |
//! | all hosts are slow | calls are slow, but none fails |
//! | always | status is not `ok` once a call has been stuck for 10 s, and is `unavailable` once no mount has read for 10 s |
//!
//! The seed selects the victim's [`Role`], and whether probes and other periodic timers are exact, 10% short or 10% long.

mod load;
mod scenario;

use std::time::Duration;

use polyfs_model::availability::{Kind, LeaderChanges, PAUSE_MAX};
use polyfs_runtime_sim::true_time;
use polyfs_schema::condition::Resource;
use polyfs_schema::status::Verdict;
use polyfs_sim_tests::cluster::gray::{Direction, GrayFault, HANGS};

use self::scenario::{Role, Scenario, Target};
use crate::support;

const SECOND: Duration = Duration::from_secs(1);
const HALF_SECOND: Duration = Duration::from_millis(500);
/// The rate is measured from this long after the fault began.
const ADAPTATION: Duration = Duration::from_secs(15);
const MEASUREMENT: Duration = Duration::from_secs(6);
/// Of each worker's former rate. The target is 80%.
const RATE_PERCENT_MIN: f64 = 70.0;
/// A leader may leave the victim, and be moved once more.
const LEADER_MOVES_MAX: usize = 2;
/// Each move may take a split vote.
const TERMS_MAX: u64 = 5;
/// An intermittent fault strikes so many times, each time for longer than [`PAUSE_MAX`].
const RELAPSES: usize = 4;
/// Longer than a call's timeout.
const OUTLASTS_TIMEOUT: Duration = Duration::from_secs(40);
/// In bytes per second: less than the load needs.
const SLOW_UPLINK: u64 = 1_250_000;
/// Dozens of syncs of 5 s.
const SLOW_PROGRESS_MAX: Duration = Duration::from_secs(180);

fn each<F>(target: Target, script: F)
where
    F: AsyncFnOnce(&Scenario) + Copy + Send + 'static,
{
    each_from(0, target, script);
}

/// `cargo test` runs only the `first` seed.
fn each_from<F>(first: u64, target: Target, script: F)
where
    F: AsyncFnOnce(&Scenario) + Copy + Send + 'static,
{
    support::sweep(first..first + 9, 1).run(|seed| {
        let roles = [Role::Master, Role::RegionLeader, Role::Follower];
        scenario::run(seed, roles[(seed % 3) as usize], target, script);
    });
}

/// The documented bound. If all links of a host lose packets in both directions, the verdict and then the transfers wait
/// for TCP's retransmissions.
fn pause_max(target: Target, fault: GrayFault) -> Duration {
    match (target, fault) {
        (Target::Host, GrayFault::Lossy(Direction::Both)) => PAUSE_MAX + SECOND,
        _ => PAUSE_MAX,
    }
}

fn expect_short_pauses(scenario: &Scenario, kinds: &[Kind], limit: Duration) {
    let (pause, worker) = scenario.record.longest_pause(kinds, scenario.began);
    println!("  longest pause: {pause:.2?}, of {worker:?}");
    if pause > limit {
        scenario.violation(format!("{worker:?} paused for {pause:.1?}"));
    }
}

fn expect_steady_leaders(scenario: &Scenario) {
    let changes @ LeaderChanges { moves, terms } = scenario.record.leader_changes(scenario.began);
    println!("  leader moves: {moves}, new terms: {terms}");
    if moves > LEADER_MOVES_MAX || terms > TERMS_MAX {
        scenario.violation(format!("leaders flap: {changes:?}"));
    }
}

/// No node but the victim of a host's fault has been an outlier, and that names the resource which has failed.
fn expect_right_blame(scenario: &Scenario, target: Target, fault: GrayFault) {
    let cause = match fault {
        GrayFault::SlowSyncs(_) | GrayFault::SlowDataDisk(_) | GrayFault::SlowReads(_) => {
            Resource::Disk
        }
        GrayFault::Starved => Resource::Processor,
        GrayFault::Lossy(_) | GrayFault::DropsLargeFrames(_) | GrayFault::Cut(_) => {
            Resource::Network
        }
    };
    let (outliers, is_host) = (scenario.outliers.borrow(), target == Target::Host);
    for (number, condition) in &*outliers {
        if !(is_host && *number == scenario.victim && condition.resource == cause) {
            scenario.violation(format!("node {number} is blamed: {condition:?}"));
        }
    }
    // A follower may read nothing, and elections replace a node whose connections are blocked.
    let may_hide = matches!(
        fault,
        GrayFault::SlowReads(_) | GrayFault::DropsLargeFrames(_) | GrayFault::Cut(_)
    );
    if is_host && !may_hide && outliers.is_empty() {
        scenario.violation("the victim is no outlier".to_owned());
    }
}

/// One host or link half fails, and the mounts hardly notice.
fn is_masked(target: Target, fault: GrayFault) {
    each(target, async move |scenario: &Scenario| {
        scenario.begin(fault);
        scenario.wait(ADAPTATION).await;
        let adapted = true_time();
        expect_right_blame(scenario, target, fault);
        scenario.wait(MEASUREMENT).await;
        let (percent, worker) =
            (scenario.record).lowest_rate_percent(&scenario.baseline, &(adapted..true_time()));
        println!("  rate after {ADAPTATION:?}: {percent:.0}%, of {worker:?}");
        if percent < RATE_PERCENT_MIN {
            scenario.violation(format!("{worker:?} has {percent:.0}% of its former rate"));
        }
        expect_steady_leaders(scenario);
        scenario.recover().await;
        expect_short_pauses(scenario, &Kind::ALL, pause_max(target, fault));
        scenario.expect_no_failures(&Kind::ALL);
    });
}

/// The fault comes and goes, and leaders do not follow it back and forth.
fn causes_no_flapping(target: Target, fault: GrayFault) {
    each(target, async move |scenario: &Scenario| {
        for _ in 0..RELAPSES {
            scenario.begin(fault);
            scenario.wait(7 * SECOND).await;
            scenario.end_fault();
            scenario.wait(5 * SECOND).await;
        }
        expect_steady_leaders(scenario);
        expect_short_pauses(scenario, &Kind::ALL, pause_max(target, fault));
        scenario.expect_no_failures(&Kind::ALL);
    });
}

/// All hosts are slow, and perhaps the victim's node dies as well. Calls are slow, but none fails.
async fn stay_slow(scenario: &Scenario, fault: GrayFault, kills: bool) {
    scenario.begin(fault);
    if kills {
        scenario.wait(3 * SECOND).await;
        scenario.bed.kill(scenario.victim);
    }
    scenario.wait(OUTLASTS_TIMEOUT).await;
    (scenario.expect_progress(SLOW_PROGRESS_MAX, "during the fault")).await;
    let pause = scenario.record.longest_pause(&Kind::ALL, scenario.began);
    let changes = scenario.record.leader_changes(scenario.began);
    println!("  longest pause: {pause:.2?}; {changes:?}");
    scenario.recover().await;
    scenario.expect_no_failures(&Kind::ALL);
}

fn fails_no_call(fault: GrayFault, kills: bool) {
    each(Target::Everywhere, async move |scenario: &Scenario| {
        stay_slow(scenario, fault, kills).await;
    });
}

/// Calls may hang, so only status is checked.
fn is_reported(fault: GrayFault) {
    each(Target::Everywhere, async move |scenario: &Scenario| {
        scenario.begin(fault);
        scenario.wait(20 * SECOND).await;
    });
}

#[test]
#[ignore = "a variant, for `cargo xtask nightly`"]
fn one_disk_syncs_in_500_ms() {
    is_masked(Target::Host, GrayFault::SlowSyncs(HALF_SECOND));
}

#[test]
fn one_disk_syncs_in_2_s() {
    is_masked(Target::Host, GrayFault::SlowSyncs(2 * SECOND));
}

#[test]
#[ignore = "a variant, for `cargo xtask nightly`"]
fn one_disk_syncs_in_5_s() {
    is_masked(Target::Host, GrayFault::SlowSyncs(5 * SECOND));
}

#[test]
#[ignore = "a variant, for `cargo xtask nightly`"]
fn one_data_disk_is_slow() {
    is_masked(Target::Host, GrayFault::SlowDataDisk(HALF_SECOND));
}

#[test]
fn one_data_disk_hangs() {
    is_masked(Target::Host, GrayFault::SlowDataDisk(HANGS));
}

#[test]
#[ignore = "a variant, for `cargo xtask nightly`"]
fn one_disk_reads_slowly() {
    is_masked(Target::Host, GrayFault::SlowReads(HALF_SECOND));
}

#[test]
fn one_disk_hangs_in_reads() {
    is_masked(Target::Host, GrayFault::SlowReads(HANGS));
}

#[test]
fn one_host_is_starved() {
    is_masked(Target::Host, GrayFault::Starved);
}

#[test]
fn one_host_loses_packets() {
    is_masked(Target::Host, GrayFault::Lossy(Direction::Both));
}

#[test]
#[ignore = "a variant, for `cargo xtask nightly`"]
fn one_host_loses_outgoing_packets() {
    is_masked(Target::Host, GrayFault::Lossy(Direction::Out));
}

#[test]
#[ignore = "a variant, for `cargo xtask nightly`"]
fn one_host_loses_incoming_packets() {
    is_masked(Target::Host, GrayFault::Lossy(Direction::In));
}

/// The load keeps the uplinks busy, and their queues make no outlier. Calls are slow anyway, so pauses are not judged.
#[test]
fn one_host_loses_packets_among_slow_uplinks() {
    each(Target::Host, async |scenario: &Scenario| {
        let fault = GrayFault::Lossy(Direction::Both);
        for machine in scenario.bed.machines() {
            (scenario.bed.world().network()).set_uplink(machine, Some(SLOW_UPLINK));
        }
        scenario.wait(10 * SECOND).await;
        expect_right_blame(scenario, Target::Everywhere, fault);
        scenario.begin(fault);
        scenario.wait(10 * SECOND).await;
        expect_right_blame(scenario, Target::Host, fault);
        let leaders = scenario.record.leaders();
        if leaders.values().any(|it| *it == scenario.victim) {
            scenario.violation(format!("the lossy host still leads: {leaders:?}"));
        }
        scenario.recover().await;
        scenario.expect_no_failures(&Kind::ALL);
    });
}

/// Once its connections are blocked, its heartbeats still arrive.
#[test]
fn one_host_loses_incoming_large_frames() {
    is_masked(Target::Host, GrayFault::DropsLargeFrames(Direction::In));
}

#[test]
fn one_host_loses_large_frames() {
    is_masked(Target::Host, GrayFault::DropsLargeFrames(Direction::Both));
}

/// Its heartbeats still arrive.
#[test]
#[ignore = "a variant, for `cargo xtask nightly`"]
fn one_host_receives_nothing() {
    is_masked(Target::Host, GrayFault::Cut(Direction::In));
}

#[test]
#[ignore = "a variant, for `cargo xtask nightly`"]
fn one_link_loses_packets() {
    is_masked(Target::Link, GrayFault::Lossy(Direction::Both));
}

/// The mounts stay at the ends of the link, and are served by the third host.
#[test]
#[ignore = "a variant, for `cargo xtask nightly`"]
fn one_link_loses_packets_without_a_relay() {
    each(Target::Link, async |scenario: &Scenario| {
        for machine in scenario.bed.machines() {
            scenario.bed.world().network().set_relaying(machine, false);
        }
        scenario.begin(GrayFault::Lossy(Direction::Both));
        scenario.wait(2 * ADAPTATION).await;
        let (ends, outliers) = ([scenario.victim, scenario.peer], scenario.outliers.take());
        let mut named = outliers.iter();
        if outliers.is_empty()
            || named
                .any(|(node, it)| !ends.contains(node) || !matches!(it.resource, Resource::Link(_)))
        {
            scenario.violation(format!("the link is not named: {outliers:?}"));
        }
        scenario.recover().await;
        scenario.expect_no_failures(&Kind::ALL);
    });
}

#[test]
#[ignore = "a variant, for `cargo xtask nightly`"]
fn one_link_loses_large_frames() {
    is_masked(Target::Link, GrayFault::DropsLargeFrames(Direction::Both));
}

#[test]
fn one_link_is_cut() {
    is_masked(Target::Link, GrayFault::Cut(Direction::Both));
}

#[test]
#[ignore = "a variant, for `cargo xtask nightly`"]
fn one_link_is_cut_outwards() {
    is_masked(Target::Link, GrayFault::Cut(Direction::Out));
}

#[test]
#[ignore = "a variant, for `cargo xtask nightly`"]
fn one_link_is_cut_inwards() {
    is_masked(Target::Link, GrayFault::Cut(Direction::In));
}

#[test]
#[ignore = "a variant, for `cargo xtask nightly`"]
fn intermittent_slow_syncs() {
    causes_no_flapping(Target::Host, GrayFault::SlowSyncs(2 * SECOND));
}

#[test]
fn intermittent_packet_loss() {
    causes_no_flapping(Target::Host, GrayFault::Lossy(Direction::Both));
}

#[test]
#[ignore = "a variant, for `cargo xtask nightly`"]
fn intermittent_cut_of_one_link() {
    causes_no_flapping(Target::Link, GrayFault::Cut(Direction::Both));
}

#[test]
fn all_disks_sync_in_500_ms_and_a_node_dies() {
    fails_no_call(GrayFault::SlowSyncs(HALF_SECOND), true);
}

#[test]
fn all_disks_sync_in_2_s() {
    fails_no_call(GrayFault::SlowSyncs(2 * SECOND), false);
}

#[test]
fn all_disks_sync_in_5_s_and_a_node_dies() {
    each(Target::Everywhere, async |scenario: &Scenario| {
        scenario.disable_timeouts().await;
        stay_slow(scenario, GrayFault::SlowSyncs(5 * SECOND), true).await;
    });
}

#[test]
fn status_never_reports_an_outage_for_one_paused_node() {
    each(Target::Host, async |scenario: &Scenario| {
        let machine = &scenario.bed.machines()[scenario.victim];
        machine.pause();
        scenario.wait(ADAPTATION).await;
        machine.resume();
        let verdicts = scenario.record.verdicts(scenario.began);
        if verdicts.iter().any(|it| it.1 == Verdict::Unavailable) {
            scenario.violation(format!("status: {verdicts:.1?}"));
        }
        scenario.expect_no_failures(&Kind::ALL);
    });
}

#[test]
fn all_hosts_are_starved() {
    fails_no_call(GrayFault::Starved, false);
}

#[test]
#[ignore = "a variant, for `cargo xtask nightly`"]
fn all_links_lose_packets() {
    each(Target::Everywhere, async |scenario: &Scenario| {
        // Status learns of stuck reads from the mounts, and a connection retransmits for this long before it is replaced.
        scenario.report_delay.set(6 * SECOND);
        stay_slow(scenario, GrayFault::Lossy(Direction::Both), false).await;
    });
}

#[test]
fn all_data_disks_hang() {
    is_reported(GrayFault::SlowDataDisk(HANGS));
}

/// The mounts' writes go on, and must not count as progress of their reads.
#[test]
fn all_disks_hang_in_reads() {
    is_reported(GrayFault::SlowReads(HANGS));
}

#[test]
#[ignore = "a variant, for `cargo xtask nightly`"]
fn all_links_lose_large_frames() {
    is_reported(GrayFault::DropsLargeFrames(Direction::Both));
}

/// Writes may fail, since no quorum has space for them. With the first seed, the full node is a follower that lags.
#[test]
fn one_node_is_full_and_another_dies() {
    each_from(2, Target::Host, async |scenario: &Scenario| {
        scenario.bed.machines()[scenario.victim]
            .disk()
            .leave_free(0);
        scenario.wait(10 * SECOND).await;
        scenario.bed.kill(scenario.peer);
        scenario.wait(5 * SECOND).await;
        scenario.add_reader().await;
        scenario.wait(15 * SECOND).await;
        expect_short_pauses(scenario, &[Kind::Read], PAUSE_MAX);
        scenario.expect_no_failures(&[Kind::Read]);
    });
}
