//! Locks that are lost with a session, as all are below level 10: their holders get errors (P8).

use std::time::Duration;

use bytes::Bytes;
use polyfs_schema::attr::{FileKind, SetAttr};
use polyfs_schema::error::FsError;
use polyfs_schema::ids::SessionId;
use polyfs_schema::limits::{REQUEST_DEADLINE, SESSION_RENEWAL, SESSION_TERM, SLOTS_PER_SESSION};
use polyfs_schema::place::{Ino, PLACES, Place};
use polyfs_schema::vfs::{Call, Handle, LockKind, LockOwner, LockRange, Reply};

use super::cluster::ROOT;
use super::content::{BOTH, create, open, read, sync, write};
use super::harness::Net;
use super::locks::{A, B, delegate, set, unlock};
use super::names::make;

/// Ends the first mount's session, and lets the mount notice.
pub(super) fn end_session(net: &mut Net) {
    net.cluster.drop_leases();
    net.cluster.end_session(SessionId(1));
    net.pass(SESSION_RENEWAL + Duration::from_millis(500));
}

fn write_call((ino, handle): (Ino, Handle)) -> Call {
    Call::Write {
        ino,
        handle,
        offset: Some(0),
        data: Bytes::from_static(b"late"),
        mapped: false,
    }
}

/// Every call by which a handle can read or change a file's content.
pub(super) fn uses((ino, handle): (Ino, Handle)) -> [Call; 5] {
    let read = Call::Read {
        ino,
        handle,
        offset: 0,
        size: 9,
    };
    let sync = Call::Sync {
        ino,
        handle: Some(handle),
        data_only: true,
    };
    let truncate = Call::SetAttr {
        ino,
        set: SetAttr::default(),
        size: Some(1),
        handle: Some(handle),
    };
    let cached = Call::Revalidate { ino, handle };
    [read, write_call((ino, handle)), sync, truncate, cached]
}

const fn flush((ino, handle): (Ino, Handle), owner: LockOwner) -> Call {
    Call::Flush { ino, handle, owner }
}

pub(super) fn text(net: &Net, ino: Ino) -> &[u8] {
    net.cluster.inodes[&ino].inline.as_deref().unwrap()
}

/// This holds for locks that the region granted, and for delegated ones.
#[test]
fn open_handles_fail_after_their_locks_are_lost() {
    for delegated in [false, true] {
        let mut net = Net::new(2, 1);
        let file = create(&mut net, 0);
        let beside = (file.0, open(&mut net, 0, file.0, BOTH));
        write(&mut net, 0, file, 0, b"saved");
        sync(&mut net, 0, file.0);
        if delegated {
            delegate(&mut net, 0, file.0);
        } else {
            net.call(0, set(file.0, A, 0)).unwrap();
        }
        write(&mut net, 0, file, 0, b"dirty");
        end_session(&mut net);
        assert_eq!(net.locks_lost, [(0, file.0)]);
        assert_eq!(net.call(1, set(file.0, A, 0)), Ok(Reply::Done));
        for call in [uses(file), uses(beside)].into_iter().flatten() {
            assert_eq!(net.call(0, call.clone()), Err(FsError::Io), "{call:?}");
        }
        assert_eq!(net.call(0, set(file.0, A, 9)), Err(FsError::Io));
        assert_eq!(net.call(0, unlock(file.0, A, 0)), Ok(Reply::Done));
        net.pass(Duration::from_secs(3));
        assert_eq!(text(&net, file.0), b"saved");

        let later = (file.0, open(&mut net, 0, file.0, BOTH));
        assert_eq!(&read(&mut net, 0, later, 0, 9)[..], b"saved");
        write(&mut net, 0, later, 0, b"newer");
        // The lost write is reported once, as usual.
        assert_eq!(net.call(0, flush(file, A)), Err(FsError::Io));
        assert_eq!(net.call(0, flush(file, A)), Ok(Reply::Done));
        assert_eq!(net.call(0, set(file.0, A, 9)), Ok(Reply::Done));
        sync(&mut net, 0, file.0);
        assert_eq!(text(&net, file.0), b"newer");
        assert_eq!(net.call(0, write_call(file)), Err(FsError::Io));
    }
}

#[test]
fn only_files_that_are_still_locked_lose_their_handles() {
    for (from, lost) in [(0, false), (1, true)] {
        let mut net = Net::new(1, 2);
        let file = create(&mut net, 0);
        let lock = LockRange {
            start: 0,
            end: 9,
            kind: LockKind::Shared,
            pid: 70,
        };
        let wait = false;
        let (ino, owner) = (file.0, A);
        let lock = Call::SetLock {
            ino,
            owner,
            lock,
            wait,
        };
        net.call(0, lock).unwrap();
        let unlock = Call::Unlock {
            ino,
            owner,
            start: from,
            end: u64::MAX,
        };
        net.call(0, unlock).unwrap();
        net.call(0, set(ino, B, 20)).unwrap();
        net.call(0, flush(file, B)).unwrap();
        end_session(&mut net);
        assert_eq!(net.call(0, write_call(file)).is_err(), lost);
        assert_eq!(net.locks_lost.len(), usize::from(lost));
    }
}

/// The mount learns of the session's end from the master, or from the region when it retries the lock.
#[test]
fn a_waiting_lock_call_fails_when_held_locks_are_lost() {
    for early in 0..16 {
        let mut net = Net::new(2, 3);
        let file = create(&mut net, 0);
        open(&mut net, 1, file.0, BOTH);
        net.call(1, set(file.0, B, 0)).unwrap();
        net.call(0, set(file.0, A, 1)).unwrap();
        let mut waits = set(file.0, A, 0);
        if let Call::SetLock { wait, .. } = &mut waits {
            *wait = true;
        }
        let waits = net.start(0, waits);
        net.pass(SESSION_RENEWAL - Duration::from_millis(10 * early));
        end_session(&mut net);
        assert_eq!(net.outcomes.get(&(0, waits)), Some(&Err(FsError::Io)));
        net.call(1, unlock(file.0, B, 0)).unwrap();
        net.pass(Duration::from_secs(1));
        assert_eq!(net.call(1, set(file.0, B, 0)), Ok(Reply::Done));
    }
}

/// Otherwise calls in progress, and write-back that has no slot yet, would continue under the next session.
#[test]
fn calls_in_progress_fail_when_locks_are_lost() {
    let mut net = Net::new(1, 4);
    let file = create(&mut net, 0);
    write(&mut net, 0, file, 0, &[1; 9000]);
    sync(&mut net, 0, file.0);
    net.call(0, set(file.0, A, 0)).unwrap();
    net.nodes_unreachable = true;
    for _ in 0..SLOTS_PER_SESSION {
        // Fill the slots of both regions: each has only its share.
        for ino in [ROOT, Ino::new(Place(PLACES - 1), 1)] {
            let lock = unlock(ino, B, 0);
            net.start(0, lock);
        }
    }
    write(&mut net, 0, file, 0, &[2; 9000]);
    let [read, _, sync, truncate, _] = uses(file);
    let under_way = [sync, truncate, read].map(|call| net.start(0, call));
    net.cluster.end_session(SessionId(1));
    net.pass(SESSION_RENEWAL + REQUEST_DEADLINE);
    net.nodes_unreachable = false;
    net.pass(Duration::from_secs(5));
    assert!(net.cluster.chunks.values().all(|chunk| chunk[0] == 1));
    for id in under_way {
        assert_eq!(net.outcomes[&(0, id)], Err(FsError::Io));
    }
}

/// The regions may not know yet that the session has ended, and that another mount holds the lock that guards the
/// names.
#[test]
fn a_lock_holder_changes_no_names_while_its_session_is_uncertain() {
    for locked in [false, true] {
        let mut net = Net::new(1, 6);
        let file = create(&mut net, 0);
        if locked {
            net.call(0, set(file.0, A, 0)).unwrap();
        }
        net.master_unreachable = true;
        net.pass(SESSION_TERM);
        let inodes = net.cluster.inodes.len();
        let made = net.start(0, make(ROOT, b"guarded", FileKind::Regular));
        net.pass(Duration::from_secs(1));
        assert_eq!(net.cluster.inodes.len() == inodes, locked);
        assert_eq!(net.outcomes.contains_key(&(0, made)), !locked);
        net.master_unreachable = false;
        net.pass(Duration::from_secs(1));
        assert!(net.outcomes[&(0, made)].is_ok(), "the session lives on");
    }
}

/// Such changes occupy no slot while they wait, and wait only as long as the mount holds locks.
#[test]
fn name_changes_that_wait_for_the_master_block_nothing_else() {
    let mut net = Net::new(1, 9);
    let file = create(&mut net, 0);
    net.call(0, set(file.0, A, 0)).unwrap();
    net.master_unreachable = true;
    net.pass(SESSION_TERM);
    let make = |number: u8| make(ROOT, &[b'n', b'a' + number], FileKind::Regular);
    let made: Vec<_> = (0..SLOTS_PER_SESSION)
        .map(|number| net.start(0, make(number)))
        .collect();
    write(&mut net, 0, file, 0, b"free");
    let began = net.now;
    sync(&mut net, 0, file.0);
    assert!(net.now.since(began) < Duration::from_secs(1));
    net.call(0, unlock(file.0, A, 0)).unwrap();
    net.pass(Duration::from_secs(1));
    assert!(made.iter().all(|id| net.outcomes[&(0, *id)].is_ok()));
}
