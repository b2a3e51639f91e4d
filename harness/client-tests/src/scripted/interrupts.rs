//! Signals that end waiting calls, and what becomes of those calls.

use std::time::Duration;

use bytes::Bytes;
use polyfs_client::port::{CallId, Input, Signal};
use polyfs_schema::attr::FileKind;
use polyfs_schema::error::FsError;
use polyfs_schema::limits::INTERRUPT_OUTAGE_TERMINATE;
use polyfs_schema::place::Ino;
use polyfs_schema::vfs::{Call, LockKind, LockRange, OpenFlags, Outcome, RenameMode, Reply};

use super::cluster::{ROOT, kind_of};
use super::content::{BOTH, create, open, read, write};
use super::handover;
use super::harness::Net;
use super::locks::{A, B, set, unlock};
use super::names::{attr, make};

const SECOND: Duration = Duration::from_secs(1);
const DONE: Outcome = Ok(Reply::Done);
const EINTR: Option<Outcome> = Some(Err(FsError::Interrupted));
const EIO: Option<Outcome> = Some(Err(FsError::Io));

fn outcome(net: &Net, id: CallId) -> Option<Outcome> {
    net.outcomes.get(&(0, id)).cloned()
}

fn signal(net: &mut Net, id: CallId, signal: Signal) -> Option<Outcome> {
    let now = net.both();
    net.clients[0].interrupt(now, id, signal);
    net.input(0, Input::Tick);
    outcome(net, id)
}

/// Starts a call in an outage, and lets it wait long enough for any signal.
fn stuck(net: &mut Net, call: Call) -> CallId {
    net.nodes_unreachable = true;
    let id = net.start(0, call);
    net.pass(2 * INTERRUPT_OUTAGE_TERMINATE);
    assert_eq!(outcome(net, id), None);
    id
}

fn recover(net: &mut Net) {
    net.nodes_unreachable = false;
    net.pass(8 * SECOND);
}

fn wait_for(ino: Ino, kind: LockKind) -> Call {
    let lock = LockRange {
        start: 0,
        end: 0,
        kind,
        pid: 1,
    };
    Call::SetLock {
        ino,
        owner: A,
        lock,
        wait: true,
    }
}

fn lookup(name: &[u8]) -> Call {
    Call::Lookup {
        dir: ROOT,
        name: name.to_vec(),
    }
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
        let mut net = Net::new(1, 1);
        let (ino, _) = create(&mut net, 0);
        for call in [
            make(ROOT, b"d", FileKind::Directory),
            lookup(b"d"),
            wait_for(ino, LockKind::Exclusive),
        ] {
            let id = net.start(0, call);
            while signal(&mut net, id, kind).is_none() {
                net.pass(Duration::from_millis(1));
            }
            assert!(matches!(outcome(&net, id), Some(Ok(_))));
        }
    }
}

#[test]
fn a_timer_fails_no_file_call_in_an_outage() {
    for kind in [Signal::Routine, Signal::Handled, Signal::Unknown] {
        let mut net = Net::new(1, 1);
        net.clients[0].set_timeout(None);
        let (ino, handle) = create(&mut net, 0);
        write(&mut net, 0, (ino, handle), 0, b"unsynced");
        let fsync = Call::Sync {
            ino,
            handle: Some(handle),
            data_only: true,
        };
        let calls = [
            fsync,
            lookup(b"f"),
            make(ROOT, b"d", FileKind::Directory),
            set(ino, A, 0),
        ];
        net.nodes_unreachable = true;
        net.pass(3 * SECOND);
        let ids = calls.map(|call| net.start(0, call));
        for _ in 0..40 {
            net.pass(SECOND);
            assert_eq!(
                ids.map(|id| signal(&mut net, id, kind)),
                [const { None }; 4]
            );
        }
        recover(&mut net);
        for id in ids {
            assert!(matches!(outcome(&net, id), Some(Ok(_))), "{kind:?} {id:?}");
        }
    }
}

#[test]
fn the_signal_of_an_unknown_caller_ends_a_lock_wait_in_an_outage() {
    let mut net = Net::new(1, 1);
    let (ino, _) = create(&mut net, 0);
    let id = stuck(&mut net, wait_for(ino, LockKind::Exclusive));
    assert_eq!(signal(&mut net, id, Signal::Unknown), EINTR);
}

#[test]
fn an_exit_waits_out_a_short_outage_and_then_closes_its_files_at_once() {
    for (kind, patience) in [(Signal::Impatient, 6), (Signal::Fatal, 0)] {
        let mut net = Net::new(2, 1);
        net.clients[0].set_timeout(None);
        net.clients[0].set_sync_on_close(true);
        let (ino, handle) = create(&mut net, 0);
        write(&mut net, 0, (ino, handle), 0, b"kept");
        let close = |owner| Call::Flush { ino, handle, owner };
        net.nodes_unreachable = true;
        let first = net.start(0, close(A));
        net.pass(patience * SECOND);
        assert_eq!(signal(&mut net, first, kind), None);
        net.pass(5 * SECOND);
        assert_eq!(signal(&mut net, first, kind), EIO);
        let second = net.start(0, close(B));
        assert_eq!(signal(&mut net, second, kind), EIO);
        recover(&mut net);
        let other = open(&mut net, 1, ino, BOTH);
        assert_eq!(read(&mut net, 1, (ino, other), 0, 9), b"kept"[..]);
    }
}

#[test]
fn an_interrupted_query_stops_sending() {
    let mut net = Net::new(1, 1);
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
    let mut net = Net::new(2, 1);
    let (ino, handle) = create(&mut net, 0);
    write(&mut net, 0, (ino, handle), 0, &vec![b'a'; FULL as usize]);
    let append = Call::Write {
        ino,
        handle,
        offset: None,
        data: Bytes::from_static(b"b"),
        mapped: false,
    };
    let fsync = Call::Sync {
        ino,
        handle: Some(handle),
        data_only: false,
    };
    for call in [&append, &fsync] {
        let id = stuck(&mut net, call.clone());
        assert_eq!(signal(&mut net, id, Signal::Terminate), None);
        assert_eq!(signal(&mut net, id, Signal::Fatal), EINTR);
    }
    recover(&mut net);
    assert_eq!(net.call(0, append), Ok(Reply::Written(1)));
    assert_eq!(net.call(0, fsync), DONE);
    let other = open(&mut net, 1, ino, BOTH);
    assert_eq!(read(&mut net, 1, (ino, other), FULL - 1, 9), b"ab"[..]);
}

#[test]
fn an_accepted_synchronous_append_never_returns_eintr() {
    let mut net = Net::new(2, 1);
    let (ino, _) = create(&mut net, 0);
    let handle = open(&mut net, 0, ino, OpenFlags { sync: true, ..BOTH });
    let id = stuck(
        &mut net,
        Call::Write {
            ino,
            handle,
            offset: None,
            data: Bytes::from_static(b"b"),
            mapped: false,
        },
    );
    assert_eq!(signal(&mut net, id, Signal::Terminate), None);
    assert_eq!(signal(&mut net, id, Signal::Fatal), EIO);
    recover(&mut net);
    let other = open(&mut net, 1, ino, BOTH);
    assert_eq!(read(&mut net, 1, (ino, other), 0, 9), b"b"[..]);
}

#[test]
fn an_abandoned_create_is_not_overtaken_and_leaks_no_handle() {
    let mut net = Net::new(1, 1);
    create(&mut net, 0);
    let id = stuck(
        &mut net,
        Call::Create {
            dir: ROOT,
            name: b"g".to_vec(),
            new: kind_of(FileKind::Regular),
            flags: BOTH,
        },
    );
    assert_eq!(signal(&mut net, id, Signal::Handled), None);
    assert_eq!(signal(&mut net, id, Signal::Fatal), EIO);
    net.nodes_unreachable = false;
    let found = net.call(0, lookup(b"g"));
    assert!(found.is_ok(), "the lookup overtook the create");
    assert!(net.reports_closed(0, attr(found).ino));
}

#[test]
fn a_killed_holder_keeps_its_lock_until_its_mutation_ends() {
    let mut net = Net::new(2, 1);
    let (ino, handle) = create(&mut net, 0);
    assert_eq!(net.call(0, set(ino, A, 0)), DONE);
    let id = stuck(&mut net, make(ROOT, b"g", FileKind::Regular));
    assert_eq!(signal(&mut net, id, Signal::Fatal), EIO);
    net.nodes_unreachable = false;
    assert_eq!(
        net.call(
            0,
            Call::Flush {
                ino,
                handle,
                owner: A
            }
        ),
        DONE
    );
    assert_eq!(net.call(1, set(ino, B, 0)), DONE);
    assert!(net.call(1, lookup(b"g")).is_ok());
}

#[test]
fn a_lock_granted_after_its_interruption_is_freed() {
    let mut net = Net::new(2, 1);
    let (ino, _) = create(&mut net, 0);
    let id = stuck(&mut net, wait_for(ino, LockKind::Exclusive));
    assert_eq!(signal(&mut net, id, Signal::Handled), EINTR);
    recover(&mut net);
    assert_eq!(net.call(1, set(ino, B, 0)), DONE);
    assert_eq!(net.call(1, unlock(ino, B, 0)), DONE);

    // The undo must not free the lock that a repeated call takes.
    let id = stuck(&mut net, wait_for(ino, LockKind::Exclusive));
    assert_eq!(signal(&mut net, id, Signal::Handled), EINTR);
    net.nodes_unreachable = false;
    assert_eq!(net.call(0, wait_for(ino, LockKind::Exclusive)), DONE);
    recover(&mut net);
    assert_eq!(net.call(1, set(ino, B, 0)), Err(FsError::WouldBlock));
}

#[test]
fn an_interrupted_upgrade_keeps_the_shared_lock() {
    for millis in 0..12 {
        let mut net = Net::new(2, millis);
        let (ino, _) = create(&mut net, 0);
        for client in 0..2 {
            assert_eq!(net.call(client, wait_for(ino, LockKind::Shared)), DONE);
        }
        let id = net.start(0, wait_for(ino, LockKind::Exclusive));
        net.pass(Duration::from_millis(millis));
        signal(&mut net, id, Signal::Routine);
        net.pass(SECOND / 20);
        assert_eq!(outcome(&net, id), EINTR);
        assert_eq!(net.call(1, set(ino, A, 0)), Err(FsError::WouldBlock));
    }
}

#[test]
fn lock_waiters_do_not_delay_an_unmount() {
    let mut net = Net::new(2, 1);
    let (ino, _) = create(&mut net, 0);
    assert_eq!(net.call(1, set(ino, B, 0)), DONE);
    let early = net.start(0, wait_for(ino, LockKind::Exclusive));
    net.input(0, Input::Unmount);
    let late = net.start(0, wait_for(ino, LockKind::Shared));
    assert!(net.run_until(SECOND, |net| net.gone == [0]));
    assert_eq!([outcome(&net, early), outcome(&net, late)], [EIO, EIO]);
}

#[test]
fn a_rename_that_waits_for_write_back_is_withdrawn() {
    let mut net = Net::new(1, 1);
    let file = create(&mut net, 0);
    write(&mut net, 0, file, 0, b"new");
    let rename = Call::Rename {
        dir: ROOT,
        name: b"f".to_vec(),
        to_dir: ROOT,
        to_name: b"g".to_vec(),
        mode: RenameMode::Replace,
        victim: None,
    };
    assert_eq!(net.call(0, lookup(b"g")), Err(FsError::NotFound));
    assert!(net.call(0, lookup(b"f")).is_ok());
    let id = stuck(&mut net, rename.clone());
    assert_eq!(signal(&mut net, id, Signal::Terminate), None);
    assert_eq!(signal(&mut net, id, Signal::Fatal), EINTR);
    recover(&mut net);
    assert_eq!(net.call(0, rename), DONE);
    assert_eq!(net.cluster.inodes[&file.0].attr.size, 3);
}
