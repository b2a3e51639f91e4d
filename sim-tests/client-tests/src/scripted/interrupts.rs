//! Signals that end waiting calls, and what becomes of those calls.

use std::time::Duration;

use bytes::Bytes;
use polyfs_client::port::{CallId, Input, Signal};
use polyfs_schema::attr::FileKind;
use polyfs_schema::error::FsError;
use polyfs_schema::limits::INTERRUPT_OUTAGE_TERMINATE;
use polyfs_schema::place::Ino;
use polyfs_schema::vfs::{Call, LockKind, OpenFlags, Outcome, RenameMode, Reply};

use super::handover;
use super::locks::{set, unlock};
use super::script::{A, B, BOTH, SECOND, create, open, read, reports_closed, with_file, write};
use crate::calls::{self, attr, make};
use crate::cluster::{Cluster, ROOT};

const DONE: Outcome = Ok(Reply::Done);
const EINTR: Option<Outcome> = Some(Err(FsError::Interrupted));
const EIO: Option<Outcome> = Some(Err(FsError::Io));

fn signal(net: &mut Cluster, id: CallId, signal: Signal) -> Option<Outcome> {
    let now = net.now;
    net.clients[0].interrupt(now, id, signal);
    net.input(Input::Tick);
    net.outcome(id)
}

/// Starts a call in an outage, and lets it wait long enough for any signal.
fn stuck(net: &mut Cluster, call: Call) -> CallId {
    net.faults.nodes_unreachable = true;
    let id = net.start(call);
    net.pass(2 * INTERRUPT_OUTAGE_TERMINATE);
    assert_eq!(net.outcome(id), None);
    id
}

fn recover(net: &mut Cluster) {
    net.faults.nodes_unreachable = false;
    net.pass(8 * SECOND);
}

fn wait_for(ino: Ino, kind: LockKind) -> Call {
    let lock = calls::range(0, 0, kind);
    calls::set_lock(ino, A, lock, true)
}

fn lookup(name: &[u8]) -> Call {
    calls::lookup(ROOT, name)
}

#[test]
fn no_signal_fails_a_call_on_a_healthy_cluster() {
    for kind in [
        Signal::Routine,
        Signal::Handled,
        Signal::Terminate,
        Signal::Impatient,
        Signal::Fatal,
    ] {
        let (mut net, (ino, _)) = with_file(1, 1);
        for call in [
            make(ROOT, "d", FileKind::Directory),
            lookup(b"d"),
            wait_for(ino, LockKind::Exclusive),
        ] {
            let id = net.start(call);
            while signal(&mut net, id, kind).is_none() {
                net.pass(Duration::from_millis(1));
            }
            assert!(matches!(net.outcome(id), Some(Ok(_))));
        }
    }
}

#[test]
fn a_timer_fails_no_file_call_in_an_outage() {
    for kind in [Signal::Routine, Signal::Handled, Signal::Unknown] {
        let mut net = Cluster::seeded(1, 1);
        net.clients[0].set_timeout(None);
        let (ino, handle) = create(&mut net, 0);
        write(&mut net, 0, (ino, handle), 0, b"unsynced");
        let fsync = calls::fdatasync(ino, Some(handle));
        let calls = [
            fsync,
            lookup(b"f"),
            make(ROOT, "d", FileKind::Directory),
            set(ino, A, 0),
        ];
        net.faults.nodes_unreachable = true;
        net.pass(3 * SECOND);
        let ids = calls.map(|call| net.start(call));
        for _ in 0..40 {
            net.pass(SECOND);
            assert_eq!(
                ids.map(|id| signal(&mut net, id, kind)),
                [const { None }; 4]
            );
        }
        recover(&mut net);
        for id in ids {
            assert!(matches!(net.outcome(id), Some(Ok(_))), "{kind:?} {id:?}");
        }
    }
}

#[test]
fn the_signal_of_an_unknown_caller_ends_a_lock_wait_in_an_outage() {
    let (mut net, (ino, _)) = with_file(1, 1);
    let id = stuck(&mut net, wait_for(ino, LockKind::Exclusive));
    assert_eq!(signal(&mut net, id, Signal::Unknown), EINTR);
}

#[test]
fn an_exit_waits_out_a_short_outage_and_then_closes_its_files_at_once() {
    for (kind, patience) in [(Signal::Impatient, 6), (Signal::Fatal, 0)] {
        let mut net = Cluster::seeded(2, 1);
        net.clients[0].set_timeout(None);
        net.clients[0].set_sync_on_close(true);
        let (ino, handle) = create(&mut net, 0);
        write(&mut net, 0, (ino, handle), 0, b"kept");
        let close = |owner| Call::Flush { ino, handle, owner };
        net.faults.nodes_unreachable = true;
        let first = net.start(close(A));
        net.pass(patience * SECOND);
        assert_eq!(signal(&mut net, first, kind), None);
        net.pass(5 * SECOND);
        assert_eq!(signal(&mut net, first, kind), EIO);
        let second = net.start(close(B));
        assert_eq!(signal(&mut net, second, kind), EIO);
        recover(&mut net);
        let other = open(&mut net, 1, ino, BOTH);
        assert_eq!(read(&mut net, 1, other, 0, 9), b"kept"[..]);
    }
}

#[test]
fn an_interrupted_query_stops_sending() {
    let mut net = Cluster::seeded(1, 1);
    let id = stuck(&mut net, lookup(b"x"));
    assert_eq!(signal(&mut net, id, Signal::Routine), None);
    assert_eq!(signal(&mut net, id, Signal::Terminate), EINTR);
    // A handover waits for every request and call.
    handover::begin(&mut net);
    assert!(matches!(net.clients[0].poll_suspended(), Some(Ok(_))));
}

#[test]
fn an_interrupted_append_and_fsync_lose_and_repeat_nothing() {
    const FULL: u64 = 3 << 20;
    let (mut net, (ino, handle)) = with_file(2, 1);
    write(&mut net, 0, (ino, handle), 0, &vec![b'a'; FULL as usize]);
    let append = calls::write((ino, handle), None, Bytes::from_static(b"b"));
    let fsync = calls::fsync(ino, Some(handle));
    for call in [&append, &fsync] {
        let id = stuck(&mut net, call.clone());
        assert_eq!(signal(&mut net, id, Signal::Terminate), None);
        assert_eq!(signal(&mut net, id, Signal::Fatal), EINTR);
    }
    recover(&mut net);
    assert_eq!(net.call(append), Ok(Reply::Written(1)));
    assert_eq!(net.call(fsync), DONE);
    let other = open(&mut net, 1, ino, BOTH);
    assert_eq!(read(&mut net, 1, other, FULL - 1, 9), b"ab"[..]);
}

#[test]
fn an_accepted_synchronous_append_never_returns_eintr() {
    let (mut net, (ino, _)) = with_file(2, 1);
    let (_, handle) = open(&mut net, 0, ino, OpenFlags { sync: true, ..BOTH });
    let id = stuck(
        &mut net,
        calls::write((ino, handle), None, Bytes::from_static(b"b")),
    );
    assert_eq!(signal(&mut net, id, Signal::Terminate), None);
    assert_eq!(signal(&mut net, id, Signal::Fatal), EIO);
    recover(&mut net);
    let other = open(&mut net, 1, ino, BOTH);
    assert_eq!(read(&mut net, 1, other, 0, 9), b"b"[..]);
}

#[test]
fn an_abandoned_create_is_not_overtaken_and_leaks_no_handle() {
    let mut net = Cluster::seeded(1, 1);
    create(&mut net, 0);
    let id = stuck(&mut net, calls::create(ROOT, "g"));
    assert_eq!(signal(&mut net, id, Signal::Handled), None);
    assert_eq!(signal(&mut net, id, Signal::Fatal), EIO);
    net.faults.nodes_unreachable = false;
    let found = net.call(lookup(b"g"));
    assert!(found.is_ok(), "the lookup overtook the create");
    assert!(reports_closed(&mut net, attr(found).ino));
}

#[test]
fn a_killed_holder_keeps_its_lock_until_its_mutation_ends() {
    let (mut net, (ino, handle)) = with_file(2, 1);
    assert_eq!(net.call(set(ino, A, 0)), DONE);
    let id = stuck(&mut net, make(ROOT, "g", FileKind::Regular));
    assert_eq!(signal(&mut net, id, Signal::Fatal), EIO);
    net.faults.nodes_unreachable = false;
    assert_eq!(net.call(calls::flush((ino, handle), A)), DONE);
    assert_eq!(net.call_on(1, set(ino, B, 0)), DONE);
    assert!(net.call_on(1, lookup(b"g")).is_ok());
}

#[test]
fn a_lock_granted_after_its_interruption_is_freed() {
    let (mut net, (ino, _)) = with_file(2, 1);
    let id = stuck(&mut net, wait_for(ino, LockKind::Exclusive));
    assert_eq!(signal(&mut net, id, Signal::Handled), EINTR);
    recover(&mut net);
    assert_eq!(net.call_on(1, set(ino, B, 0)), DONE);
    assert_eq!(net.call_on(1, unlock(ino, B, 0)), DONE);

    // The undo must not free the lock that a repeated call takes.
    let id = stuck(&mut net, wait_for(ino, LockKind::Exclusive));
    assert_eq!(signal(&mut net, id, Signal::Handled), EINTR);
    net.faults.nodes_unreachable = false;
    assert_eq!(net.call(wait_for(ino, LockKind::Exclusive)), DONE);
    recover(&mut net);
    assert_eq!(net.call_on(1, set(ino, B, 0)), Err(FsError::WouldBlock));
}

#[test]
fn an_interrupted_upgrade_keeps_the_shared_lock() {
    for millis in 0..12 {
        let (mut net, (ino, _)) = with_file(2, millis);
        for client in 0..2 {
            assert_eq!(net.call_on(client, wait_for(ino, LockKind::Shared)), DONE);
        }
        let id = net.start(wait_for(ino, LockKind::Exclusive));
        net.pass(Duration::from_millis(millis));
        signal(&mut net, id, Signal::Routine);
        net.pass(SECOND / 20);
        assert_eq!(net.outcome(id), EINTR);
        assert_eq!(net.call_on(1, set(ino, A, 0)), Err(FsError::WouldBlock));
    }
}

#[test]
fn lock_waiters_do_not_delay_an_unmount() {
    let (mut net, (ino, _)) = with_file(2, 1);
    assert_eq!(net.call_on(1, set(ino, B, 0)), DONE);
    let early = net.start(wait_for(ino, LockKind::Exclusive));
    net.input(Input::Unmount);
    let late = net.start(wait_for(ino, LockKind::Shared));
    assert!(net.run_until(SECOND, |net| net.trace.has_unmounted));
    assert_eq!([net.outcome(early), net.outcome(late)], [EIO, EIO]);
}

#[test]
fn a_rename_that_waits_for_write_back_is_withdrawn() {
    let (mut net, file) = with_file(1, 1);
    write(&mut net, 0, file, 0, b"new");
    let rename = calls::rename((ROOT, "f"), (ROOT, "g"), RenameMode::Replace);
    assert_eq!(net.call(lookup(b"g")), Err(FsError::NotFound));
    assert!(net.call(lookup(b"f")).is_ok());
    let id = stuck(&mut net, rename.clone());
    assert_eq!(signal(&mut net, id, Signal::Terminate), None);
    assert_eq!(signal(&mut net, id, Signal::Fatal), EINTR);
    recover(&mut net);
    assert_eq!(net.call(rename), DONE);
    assert_eq!(net.inode(file.0).size, 3);
}
