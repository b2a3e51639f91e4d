//! Which waits and failures a mount blames on the cluster.

use polyfs_client::port::{CallId, Input};
use polyfs_schema::attr::FileKind;
use polyfs_schema::error::FsError;
use polyfs_schema::limits::CALL_DEADLINE;
use polyfs_schema::mount_health::STUCK_AFTER;
use polyfs_schema::vfs::LockKind;

use super::script::{A, B, SECOND, create, end};
use crate::calls::{self, make};
use crate::cluster::{Cluster, ROOT};

/// Whether each trouble concerns reads, and its stuck and failed requests.
fn troubles(net: &mut Cluster) -> Vec<(bool, u32, u32)> {
    net.input(Input::Tick);
    let all = net.clients[0].troubles().into_iter();
    all.map(|it| (it.is_read, it.stuck, it.failed)).collect()
}

/// A mount whose mknod reaches no node.
fn stuck() -> (Cluster, CallId) {
    let mut net = Cluster::seeded(1, 1);
    create(&mut net, 0);
    net.pass(SECOND);
    net.faults.nodes_unreachable = true;
    let id = net.start(make(ROOT, "p", FileKind::Fifo));
    (net, id)
}

#[test]
fn a_request_is_stuck_after_five_seconds_and_until_its_response() {
    let (mut net, id) = stuck();
    net.pass(STUCK_AFTER - SECOND);
    assert_eq!(troubles(&mut net), []);
    net.pass(2 * SECOND);
    assert_eq!(troubles(&mut net), [(false, 1, 0)]);
    net.faults.nodes_unreachable = false;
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
        net.faults.nodes_unreachable = false;
        match responds {
            true => drop(net.call(make(ROOT, "p", FileKind::Fifo))),
            false => net.pass(STUCK_AFTER),
        }
        assert_eq!(troubles(&mut net), []);
    }
}

#[test]
fn a_pause_of_the_mount_is_no_trouble() {
    for pause in [STUCK_AFTER + SECOND, 2 * CALL_DEADLINE] {
        let (mut net, _) = stuck();
        net.skip(pause);
        assert_eq!(troubles(&mut net), []);
    }
}

#[test]
fn a_lapse_of_the_session_excuses_a_wait_only_if_no_node_responded() {
    for (is_partitioned, expected) in [(false, 1), (true, 0)] {
        let (mut net, _) = stuck();
        (net.faults.master_unreachable, net.faults.partitioned) = (true, is_partitioned);
        net.pass(3 * STUCK_AFTER);
        (net.faults.master_unreachable, net.faults.partitioned) = (false, false);
        net.pass(SECOND);
        assert_eq!(troubles(&mut net).len(), expected);
    }
}

#[test]
fn lock_waits_and_the_errors_of_applications_are_no_trouble() {
    let mut net = Cluster::seeded(1, 1);
    let (ino, kind) = (create(&mut net, 0).0, LockKind::Exclusive);
    let take = |owner| calls::set_lock(ino, owner, calls::range(0, 9, kind), true);
    net.call(take(A)).unwrap();
    let blocked = net.start(take(B));
    net.call(make(ROOT, "d", FileKind::Directory)).unwrap();
    net.call(make(ROOT, "d", FileKind::Directory)).unwrap_err();
    for _ in 0..40 {
        net.pass(SECOND);
        assert_eq!(troubles(&mut net), []);
    }
    assert!(!net.has_finished(blocked));
}
