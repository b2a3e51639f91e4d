//! Which waits and failures a mount blames on the cluster.

use std::time::Duration;

use polyfs_client::port::{CallId, Input};
use polyfs_schema::attr::FileKind;
use polyfs_schema::error::FsError;
use polyfs_schema::limits::CALL_DEADLINE;
use polyfs_schema::mount_health::STUCK_AFTER;
use polyfs_schema::vfs::{Call, LockKind, LockRange};

use super::cluster::ROOT;
use super::content::{create, end};
use super::harness::Net;
use super::locks::{A, B};
use super::names::make;

const SECOND: Duration = Duration::from_secs(1);

/// Whether each trouble concerns reads, and its stuck and failed requests.
fn troubles(net: &mut Net) -> Vec<(bool, u32, u32)> {
    net.input(0, Input::Tick);
    let all = net.clients[0].troubles().into_iter();
    all.map(|it| (it.is_read, it.stuck, it.failed)).collect()
}

/// A mount whose mkdir reaches no node.
fn stuck() -> (Net, CallId) {
    let mut net = Net::new(1, 1);
    create(&mut net, 0);
    net.pass(SECOND);
    net.nodes_unreachable = true;
    let id = net.start(0, make(ROOT, b"d", FileKind::Directory));
    (net, id)
}

#[test]
fn a_request_is_stuck_after_five_seconds_and_until_its_response() {
    let (mut net, id) = stuck();
    net.pass(STUCK_AFTER - SECOND);
    assert_eq!(troubles(&mut net), []);
    net.pass(2 * SECOND);
    assert_eq!(troubles(&mut net), [(false, 1, 0)]);
    net.nodes_unreachable = false;
    assert!(end(&mut net, id).is_ok());
    assert_eq!(troubles(&mut net), []);
}

#[test]
fn a_failure_is_reported_for_a_while_or_until_its_region_responds() {
    for responds in [false, true] {
        let (mut net, id) = stuck();
        net.pass(CALL_DEADLINE);
        assert_eq!(end(&mut net, id), Err(FsError::Io));
        net.pass(STUCK_AFTER);
        assert_eq!(troubles(&mut net), [(false, 0, 1)]);
        assert!(net.clients[0].troubles()[0].waited >= CALL_DEADLINE);
        net.nodes_unreachable = false;
        match responds {
            true => drop(net.call(0, make(ROOT, b"d", FileKind::Directory))),
            false => net.pass(STUCK_AFTER),
        }
        assert_eq!(troubles(&mut net), []);
    }
}

#[test]
fn a_pause_of_the_mount_is_no_trouble() {
    for pause in [STUCK_AFTER + SECOND, 2 * CALL_DEADLINE] {
        let (mut net, _) = stuck();
        net.now = net.now + pause;
        assert_eq!(troubles(&mut net), []);
    }
}

#[test]
fn a_lapse_of_the_session_excuses_a_wait_only_if_no_node_responded() {
    for (is_partitioned, expected) in [(false, 1), (true, 0)] {
        let (mut net, _) = stuck();
        (net.master_unreachable, net.partitioned) = (true, is_partitioned);
        net.pass(3 * STUCK_AFTER);
        (net.master_unreachable, net.partitioned) = (false, false);
        net.pass(SECOND);
        assert_eq!(troubles(&mut net).len(), expected);
    }
}

#[test]
fn lock_waits_and_the_errors_of_applications_are_no_trouble() {
    let mut net = Net::new(1, 1);
    let (ino, kind) = (create(&mut net, 0).0, LockKind::Exclusive);
    let take = |owner| Call::SetLock {
        ino,
        owner,
        lock: LockRange {
            start: 0,
            end: 9,
            kind,
            pid: 1,
        },
        wait: true,
    };
    net.call(0, take(A)).unwrap();
    let blocked = net.start(0, take(B));
    net.call(0, make(ROOT, b"d", FileKind::Directory)).unwrap();
    net.call(0, make(ROOT, b"d", FileKind::Directory))
        .unwrap_err();
    for _ in 0..40 {
        net.pass(SECOND);
        assert_eq!(troubles(&mut net), []);
    }
    assert!(!net.outcomes.contains_key(&(0, blocked)));
}
