//! The deadlines of calls that wait for one another.

use std::time::Duration;

use polyfs_client::port::CallId;
use polyfs_schema::attr::{FileKind, SetAttr};
use polyfs_schema::error::FsError;
use polyfs_schema::level::Level;
use polyfs_schema::limits::{CALL_DEADLINE, LEASE_TERM};
use polyfs_schema::place::{Cookie, Ino};
use polyfs_schema::request::Space;
use polyfs_schema::vfs::{Call, Handle, RenameMode, Reply};

use super::cluster::ROOT;
use super::content::{BOTH, create, end, open, start_sync, sync, write};
use super::harness::Net;
use super::names::{attr, make};

const A_SECOND: Duration = Duration::from_secs(1);

fn start_read(net: &mut Net, (ino, handle): (Ino, Handle)) -> CallId {
    let (offset, size) = (0, 9);
    net.start(
        0,
        Call::Read {
            ino,
            handle,
            offset,
            size,
        },
    )
}

/// The second call waits for the lease that the first requested, and must not fail with it (regrown seeds 4457 and
/// 9345).
#[test]
fn each_call_that_waits_for_a_lease_has_its_own_deadline() {
    let mut net = Net::new(1, 5);
    let (ino, _) = create(&mut net, 0);
    let file = (ino, open(&mut net, 0, ino, BOTH));
    net.lose_leases(|_| {});
    net.nodes_unreachable = true;
    let first = start_read(&mut net, file);
    net.pass(CALL_DEADLINE / 2);
    let second = start_read(&mut net, file);
    let began = net.now;
    let ended = |id| move |net: &Net| net.outcomes.contains_key(&(0, id));
    assert!(net.run_until(CALL_DEADLINE / 2 + A_SECOND, ended(first)));
    assert_eq!(net.outcomes[&(0, first)], Err(FsError::Io));
    assert!(net.run_until(CALL_DEADLINE, ended(second)));
    assert_eq!(net.outcomes[&(0, second)], Err(FsError::Io));
    let took = net.now.since(began);
    assert!(took + A_SECOND >= CALL_DEADLINE, "it took {took:?}");
}

/// Each response takes longer than a lease lasts, as from nodes with 1% of a core.
#[test]
fn a_call_outlasts_leases_that_arrive_expired_and_is_reported_as_stuck() {
    let mut net = Net::new(1, 5);
    let file = create(&mut net, 0);
    write(&mut net, 0, file, 0, &[1; 9000]);
    sync(&mut net, 0, file.0);
    net.lose_leases(|_| {});
    net.bottleneck.round_trip = LEASE_TERM;
    let read = start_read(&mut net, file);
    net.pass(CALL_DEADLINE * 3);
    assert_eq!(net.outcomes.get(&(0, read)), None);
    let troubles = net.clients[0].troubles();
    assert!(
        troubles.iter().any(|it| it.stuck > 0 && it.failed == 0),
        "{troubles:?}"
    );
    net.bottleneck.round_trip = Duration::ZERO;
    assert!(end(&mut net, read).is_ok());
    net.pass(CALL_DEADLINE / 2);
    assert_eq!(net.clients[0].troubles(), []);
}

/// A grant arrives in time, but the data only after the lease has expired.
#[test]
fn a_read_that_outlasts_its_lease_completes_under_the_next() {
    for is_overwritten in [false, true] {
        let mut net = Net::new(2, 5);
        let (ino, handle) = create(&mut net, 1);
        write(&mut net, 1, (ino, handle), 0, &[1; 9000]);
        sync(&mut net, 1, ino);
        let file = (ino, open(&mut net, 0, ino, BOTH));
        net.clients[0].set_level(Level::ERASURE);
        net.lose_leases(|_| {});
        let one_way = LEASE_TERM * 7 / 20;
        net.bottleneck.round_trip = one_way;
        let read = start_read(&mut net, file);
        net.pass(one_way * 9 / 2);
        assert_eq!(net.outcomes.get(&(0, read)), None);
        if is_overwritten {
            net.cluster.drop_leases();
            net.cluster.chunks.values_mut().for_each(|it| it.fill(2));
            net.cluster.change_content(ino);
        }
        assert!(net.run_until(LEASE_TERM * 4, |net| net.outcomes.contains_key(&(0, read))));
        let expected = vec![1 + u8::from(is_overwritten); 9];
        assert_eq!(net.outcomes[&(0, read)], Ok(Reply::Data(expected.into())));
    }
}

/// A call that needs several responses does not get a full deadline for each (regrown seed 6033).
#[test]
fn a_call_has_one_deadline_for_all_its_requests() {
    let mut net = Net::new(1, 5);
    net.nodes_unreachable = true;
    let before = (net.now, net.cluster.queries);
    let made = net.start(0, make(ROOT, b"d", FileKind::Directory));
    net.pass(CALL_DEADLINE - 2 * A_SECOND);
    net.nodes_unreachable = false;
    assert!(net.run_until(A_SECOND, |net| net.cluster.queries > before.1));
    net.nodes_unreachable = true;
    assert!(net.run_until(CALL_DEADLINE, |net| net.outcomes.contains_key(&(0, made))));
    assert_eq!(net.outcomes[&(0, made)], Err(FsError::Io));
    assert_eq!(net.now.since(before.0), CALL_DEADLINE);
}

/// A call may queue behind write-back for longer than its deadline, and must still have time when its turn comes.
#[test]
fn progress_of_write_back_extends_the_deadline_of_queued_calls() {
    let mut net = Net::new(1, 5);
    let file = create(&mut net, 0);
    write(&mut net, 0, file, 0, &[1; 9000]);
    net.nodes_unreachable = true;
    let truncate = Call::SetAttr {
        ino: file.0,
        set: SetAttr::default(),
        size: Some(5000),
        handle: None,
    };
    let waiting = [net.start(0, truncate), start_read(&mut net, file)];
    for _ in 0..2 {
        net.pass(CALL_DEADLINE * 2 / 3);
        let before = net.cluster.executed;
        net.nodes_unreachable = false;
        assert!(net.run_until(5 * A_SECOND, |net| net.cluster.executed > before));
        net.nodes_unreachable = true;
        net.pass(A_SECOND / 50);
    }
    net.nodes_unreachable = false;
    net.pass(5 * A_SECOND);
    for id in waiting {
        assert!(
            net.outcomes[&(0, id)].is_ok(),
            "{:?}",
            net.outcomes[&(0, id)]
        );
    }
}

/// Ten listings, each resent every half second, would keep a 2 Mbit/s link busy for 3.3 s (workload `set` under
/// `slow`).
#[test]
fn a_slow_listing_is_not_resent_to_the_same_node_soon() {
    let mut net = Net::new(1, 5);
    create(&mut net, 0);
    net.pass(A_SECOND);
    net.dead = net.line(Space::Meta, ROOT.place()).leader;
    let list = Call::ReadDir {
        ino: ROOT,
        handle: Handle(0),
        cookie: Cookie::DOT_DOT,
        limit: 9,
        plus: true,
    };
    let listed = net.start(0, list);
    net.pass(A_SECOND * 19 / 10);
    assert_eq!(net.sent_to_dead_node, 1);
    net.dead = None;
    assert!(net.run_until(A_SECOND, |net| net.outcomes.contains_key(&(0, listed))));
    assert!(net.outcomes[&(0, listed)].is_ok());
}

/// Starts a change of names, an fsync, a rename behind it, a read and statfs, none of which gets a response.
fn start_stalled_calls(net: &mut Net) -> [CallId; 5] {
    let clean = create(net, 0);
    let dirty = attr(net.call(0, make(ROOT, b"g", FileKind::Regular)));
    let dirty = (dirty.ino, open(net, 0, dirty.ino, BOTH));
    write(net, 0, dirty, 0, &[1; 9000]);
    (net.partitioned, net.master_unreachable) = (true, true);
    net.pass(LEASE_TERM * 2);
    let rename = Call::Rename {
        dir: ROOT,
        name: b"g".to_vec(),
        to_dir: ROOT,
        to_name: b"h".to_vec(),
        mode: RenameMode::Replace,
        victim: None,
    };
    [
        net.start(0, make(ROOT, b"d", FileKind::Directory)),
        start_sync(net, dirty.0),
        net.start(0, rename),
        start_read(net, clean),
        net.start(0, Call::StatFs),
    ]
}

#[test]
fn calls_in_flight_complete_after_a_pause_of_the_mount() {
    let mut net = Net::new(1, 5);
    let calls = start_stalled_calls(&mut net);
    net.now = net.now + CALL_DEADLINE * 100;
    net.pass(A_SECOND);
    (net.partitioned, net.master_unreachable) = (false, false);
    for id in calls {
        end(&mut net, id).unwrap();
    }
}

#[test]
fn a_starved_mount_times_out_by_the_time_that_it_ran() {
    let mut net = Net::new(1, 5);
    let calls = start_stalled_calls(&mut net);
    let mut ran = Duration::ZERO;
    while !calls.iter().all(|id| net.outcomes.contains_key(&(0, *id))) {
        let any_ended = calls.iter().any(|id| net.outcomes.contains_key(&(0, *id)));
        assert!(!any_ended || ran >= CALL_DEADLINE * 3 / 4, "after {ran:?}");
        assert!(ran <= CALL_DEADLINE + A_SECOND);
        net.pass(A_SECOND);
        net.now = net.now + 7 * A_SECOND;
        ran += A_SECOND;
    }
    for id in calls {
        assert_eq!(net.outcomes[&(0, id)], Err(FsError::Io));
    }
}
