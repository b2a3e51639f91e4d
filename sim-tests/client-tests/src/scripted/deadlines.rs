//! The deadlines of calls that wait for one another.

use std::time::Duration;

use polyfs_client::port::CallId;
use polyfs_schema::attr::FileKind;
use polyfs_schema::error::FsError;
use polyfs_schema::limits::{CALL_DEADLINE, LEASE_TERM};
use polyfs_schema::place::Cookie;
use polyfs_schema::vfs::{Call, RenameMode, Reply};

use super::script::{
    BOTH, SECOND, as_rival, create, end, lose_lease, open, start_sync, sync, with_content,
    with_file, write,
};
use crate::calls::{self, File, attr, make};
use crate::cluster::{Cluster, META, ROOT};

fn start_read(net: &mut Cluster, (ino, handle): File) -> CallId {
    let (offset, size) = (0, 9);
    net.start(calls::read((ino, handle), offset, size))
}

/// The second call waits for the lease that the first requested, and must not fail with it (regrown seeds 4457 and
/// 9345).
#[test]
fn each_call_that_waits_for_a_lease_has_its_own_deadline() {
    let (mut net, (ino, _)) = with_file(1, 5);
    let file = open(&mut net, 0, ino, BOTH);
    lose_lease(&mut net, file.0);
    net.faults.nodes_unreachable = true;
    let first = start_read(&mut net, file);
    net.pass(CALL_DEADLINE / 2);
    let second = start_read(&mut net, file);
    let began = net.now.mono;
    let ended = |id| move |net: &Cluster| net.has_finished(id);
    assert!(net.run_until(CALL_DEADLINE / 2 + SECOND, ended(first)));
    assert_eq!(net.outcome(first).unwrap(), Err(FsError::Io));
    assert!(net.run_until(CALL_DEADLINE, ended(second)));
    assert_eq!(net.outcome(second).unwrap(), Err(FsError::Io));
    let took = net.now.mono.since(began);
    assert!(took + SECOND >= CALL_DEADLINE, "it took {took:?}");
}

/// Each response takes longer than a lease lasts, as from nodes with 1% of a core.
#[test]
fn a_call_outlasts_leases_that_arrive_expired_and_is_reported_as_stuck() {
    let (mut net, file) = with_content(1, 5, &[1; 39_000]);
    lose_lease(&mut net, file.0);
    net.network.bottleneck.round_trip = LEASE_TERM;
    let read = start_read(&mut net, file);
    net.pass(CALL_DEADLINE * 3);
    assert_eq!(net.outcome(read), None);
    let troubles = net.clients[0].troubles();
    assert!(
        troubles.iter().any(|it| it.stuck > 0 && it.failed == 0),
        "{troubles:?}"
    );
    net.network.bottleneck.round_trip = Duration::ZERO;
    assert!(end(&mut net, read).is_ok());
    net.pass(CALL_DEADLINE / 2);
    assert_eq!(net.clients[0].troubles(), []);
}

/// A grant arrives in time, but the data only after the lease has expired.
#[test]
fn a_read_that_outlasts_its_lease_completes_under_the_next() {
    for is_overwritten in [false, true] {
        let mut net = Cluster::seeded(2, 5);
        let (ino, handle) = create(&mut net, 1);
        write(&mut net, 1, (ino, handle), 0, &[1; 39_000]);
        sync(&mut net, 1, ino);
        let file = open(&mut net, 0, ino, BOTH);

        lose_lease(&mut net, file.0);
        let one_way = LEASE_TERM * 7 / 20;
        net.network.bottleneck.round_trip = one_way;
        let read = start_read(&mut net, file);
        net.pass(one_way * 9 / 2);
        assert_eq!(net.outcome(read), None);
        if is_overwritten {
            net.faults.partitioned = true;
            net.network.bottleneck.round_trip = Duration::ZERO;
            as_rival(&mut net, ino, |net, rival, file| {
                write(net, rival, file, 0, &[2; 39_000])
            });
            net.network.bottleneck.round_trip = one_way;
            net.faults.partitioned = false;
        }
        assert!(net.finishes_within(LEASE_TERM * 4, read));
        let expected = vec![1 + u8::from(is_overwritten); 9];
        assert_eq!(net.outcome(read).unwrap(), Ok(Reply::Data(expected.into())));
    }
}

/// A call that needs several responses does not get a full deadline for each (regrown seed 6033).
#[test]
fn a_call_has_one_deadline_for_all_its_requests() {
    let mut net = Cluster::seeded(1, 5);
    net.faults.nodes_unreachable = true;
    let before = (net.now.mono, net.trace.queries());
    let made = net.start(make(ROOT, "d", FileKind::Directory));
    net.pass(CALL_DEADLINE - 2 * SECOND);
    net.faults.nodes_unreachable = false;
    assert!(net.run_until(SECOND, |net| net.trace.queries() > before.1));
    net.faults.nodes_unreachable = true;
    assert!(net.finishes_within(CALL_DEADLINE, made));
    assert_eq!(net.outcome(made).unwrap(), Err(FsError::Io));
    assert_eq!(net.now.mono.since(before.0), CALL_DEADLINE);
}

/// A call may queue behind write-back for longer than its deadline, and must still have time when its turn comes.
#[test]
fn progress_of_write_back_extends_the_deadline_of_queued_calls() {
    let (mut net, file) = with_file(1, 5);
    write(&mut net, 0, file, 0, &[1; 39_000]);
    net.faults.nodes_unreachable = true;
    let truncate = calls::truncate(file.0, 5000);
    let waiting = [net.start(truncate), start_read(&mut net, file)];
    for _ in 0..2 {
        net.pass(CALL_DEADLINE * 2 / 3);
        let before = net.trace.meta_entries();
        net.faults.nodes_unreachable = false;
        assert!(net.run_until(5 * SECOND, |net| net.trace.meta_entries() > before));
        net.faults.nodes_unreachable = true;
        net.pass(SECOND / 50);
    }
    net.faults.nodes_unreachable = false;
    net.pass(5 * SECOND);
    for id in waiting {
        assert!(
            net.outcome(id).unwrap().is_ok(),
            "{:?}",
            net.outcome(id).unwrap()
        );
    }
}

/// Ten listings, each resent every half second, would keep a 2 Mbit/s link busy for 3.3 s (workload `set` under
/// `slow`).
#[test]
fn a_slow_listing_is_not_resent_to_the_same_node_soon() {
    let mut net = Cluster::seeded(2, 5);
    net.call_on(1, make(ROOT, "f", FileKind::Fifo)).unwrap();
    net.call(Call::GetAttr { ino: ROOT }).unwrap();
    net.pass(SECOND);
    net.faults.dead = net.region(META).node;
    let list = calls::read_dir_plus(ROOT, Cookie::DOT_DOT, 9);
    let listed = net.start(list);
    net.pass(SECOND * 19 / 10);
    assert_eq!(net.trace.dropped.len(), 1);
    net.faults.dead = None;
    assert!(net.finishes_within(SECOND, listed));
    assert!(net.outcome(listed).unwrap().is_ok());
}

/// Starts a change of names, an fsync, a rename behind it, a read and statfs, none of which gets a response.
fn start_stalled_calls(net: &mut Cluster) -> [CallId; 5] {
    let clean = create(net, 0);
    let dirty = attr(net.call(make(ROOT, "g", FileKind::Regular)));
    let dirty = open(net, 0, dirty.ino, BOTH);
    write(net, 0, dirty, 0, &[1; 39_000]);
    (net.faults.partitioned, net.faults.master_unreachable) = (true, true);
    net.pass(LEASE_TERM * 2);
    let rename = calls::rename((ROOT, "g"), (ROOT, "h"), RenameMode::Replace);
    [
        net.start(make(ROOT, "d", FileKind::Directory)),
        start_sync(net, dirty.0),
        net.start(rename),
        start_read(net, clean),
        net.start(Call::StatFs),
    ]
}

#[test]
fn calls_in_flight_complete_after_a_pause_of_the_mount() {
    let mut net = Cluster::seeded(1, 5);
    let calls = start_stalled_calls(&mut net);
    net.skip(CALL_DEADLINE * 100);
    net.pass(SECOND);
    (net.faults.partitioned, net.faults.master_unreachable) = (false, false);
    for id in calls {
        end(&mut net, id).unwrap();
    }
}

#[test]
fn a_starved_mount_times_out_by_the_time_that_it_ran() {
    let mut net = Cluster::seeded(1, 5);
    let calls = start_stalled_calls(&mut net);
    let mut ran = Duration::ZERO;
    while !calls.iter().all(|id| net.has_finished(*id)) {
        let any_ended = calls.iter().any(|id| net.has_finished(*id));
        assert!(!any_ended || ran >= CALL_DEADLINE * 3 / 4, "after {ran:?}");
        assert!(ran <= CALL_DEADLINE + SECOND);
        net.pass(SECOND);
        net.skip(7 * SECOND);
        ran += SECOND;
    }
    for id in calls {
        assert_eq!(net.outcome(id).unwrap(), Err(FsError::Io));
    }
}
