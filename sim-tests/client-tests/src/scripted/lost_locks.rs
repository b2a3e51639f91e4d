//! Locks that another mount takes after their session has ended: their holders get errors (P8).

use std::time::Duration;

use bytes::Bytes;
use polyfs_schema::attr::{FileKind, SetAttr};
use polyfs_schema::error::FsError;
use polyfs_schema::limits::{SESSION_RENEWAL, SESSION_TERM, SLOTS_PER_SESSION};
use polyfs_schema::place::{Ino, PLACES, Place};
use polyfs_schema::records::key::Kind;
use polyfs_schema::vfs::{Call, LockKind, LockRange, Reply};

use super::locks::{delegate, set, unlock};
use super::script::{
    A, B, BOTH, SECOND, lose_lock, open, read, sync, with_content, with_file, write,
};
use crate::calls::{self, File, make};
use crate::cluster::ROOT;

fn write_call((ino, handle): File) -> Call {
    calls::write((ino, handle), Some(0), Bytes::from_static(b"late"))
}

/// Every call by which a handle can read or change a file's content.
pub(super) fn uses((ino, handle): File) -> [Call; 5] {
    let read = calls::read((ino, handle), 0, 9);
    let sync = calls::fdatasync(ino, Some(handle));
    let truncate = Call::SetAttr {
        ino,
        set: SetAttr::default(),
        size: Some(1),
        handle: Some(handle),
    };
    let cached = Call::Revalidate { ino, handle };
    [read, write_call((ino, handle)), sync, truncate, cached]
}

/// This holds for locks that the region granted, and for delegated ones.
#[test]
fn open_handles_fail_after_their_locks_are_lost() {
    for delegated in [false, true] {
        let (mut net, file) = with_file(2, 1);
        let beside = open(&mut net, 0, file.0, BOTH);
        write(&mut net, 0, file, 0, b"saved");
        sync(&mut net, 0, file.0);
        if delegated {
            delegate(&mut net, 0, file.0);
        } else {
            net.call(set(file.0, A, 0)).unwrap();
        }
        write(&mut net, 0, file, 0, b"dirty");
        lose_lock(&mut net, file.0, 0);
        assert_eq!(net.trace.locks_lost, [(0, file.0)]);
        assert_eq!(net.call_on(1, set(file.0, A, 0)), Ok(Reply::Done));
        for call in [uses(file), uses(beside)].into_iter().flatten() {
            assert_eq!(net.call(call.clone()), Err(FsError::Io), "{call:?}");
        }
        assert_eq!(net.call(set(file.0, A, 9)), Err(FsError::Io));
        assert_eq!(net.call(unlock(file.0, A, 0)), Ok(Reply::Done));
        net.pass(Duration::from_secs(3));
        assert_eq!(net.inline(file.0).unwrap(), b"saved"[..]);

        let later = open(&mut net, 0, file.0, BOTH);
        assert_eq!(&read(&mut net, 0, later, 0, 9)[..], b"saved");
        write(&mut net, 0, later, 0, b"newer");
        // The lost write is reported once, as usual.
        assert_eq!(net.call(calls::flush(file, A)), Err(FsError::Io));
        assert_eq!(net.call(calls::flush(file, A)), Ok(Reply::Done));
        assert_eq!(net.call(set(file.0, A, 9)), Ok(Reply::Done));
        sync(&mut net, 0, file.0);
        assert_eq!(net.inline(file.0).unwrap(), b"newer"[..]);
        assert_eq!(net.call(write_call(file)), Err(FsError::Io));
    }
}

#[test]
fn only_files_that_are_still_locked_lose_their_handles() {
    for (from, lost) in [(0, false), (1, true)] {
        let (mut net, file) = with_file(1, 2);
        let lock = LockRange {
            start: 0,
            end: 9,
            kind: LockKind::Shared,
            pid: 70,
        };
        let wait = false;
        let (ino, owner) = (file.0, A);
        let lock = calls::set_lock(ino, owner, lock, wait);
        net.call(lock).unwrap();
        let unlock = calls::unlock(ino, owner, from, u64::MAX);
        net.call(unlock).unwrap();
        net.call(set(ino, B, 20)).unwrap();
        net.call(calls::flush(file, B)).unwrap();
        lose_lock(&mut net, file.0, 0);
        assert_eq!(net.call(write_call(file)).is_err(), lost);
        assert_eq!(net.trace.locks_lost.len(), usize::from(lost));
    }
}

/// The mount learns of the session's end from the master, or from the region when it retries the lock.
#[test]
fn a_waiting_lock_call_fails_when_held_locks_are_lost() {
    for early in 0..16 {
        let (mut net, file) = with_file(2, 3);
        open(&mut net, 1, file.0, BOTH);
        net.call_on(1, set(file.0, B, 0)).unwrap();
        net.call(set(file.0, A, 1)).unwrap();
        let mut waits = set(file.0, A, 0);
        if let Call::SetLock { wait, .. } = &mut waits {
            *wait = true;
        }
        let waits = net.start(waits);
        net.pass(SESSION_RENEWAL - Duration::from_millis(10 * early));
        lose_lock(&mut net, file.0, 1);
        assert_eq!(net.outcome(waits), Some(Err(FsError::Io)));
        net.call_on(1, unlock(file.0, B, 0)).unwrap();
        net.pass(SECOND);
        assert_eq!(net.call_on(1, set(file.0, B, 0)), Ok(Reply::Done));
    }
}

/// Otherwise calls in progress, and write-back that has no slot yet, would continue under the next session.
#[test]
fn calls_in_progress_fail_when_locks_are_lost() {
    let (mut net, file) = with_content(1, 4, &[1; 39_000]);
    net.call(set(file.0, A, 0)).unwrap();
    net.faults.nodes_unreachable = true;
    for _ in 0..SLOTS_PER_SESSION {
        // Fill the slots of both regions: each has only its share.
        for ino in [ROOT, Ino::new(Place(PLACES - 1), 1)] {
            let lock = unlock(ino, B, 0);
            net.start(lock);
        }
    }
    write(&mut net, 0, file, 0, &[2; 39_000]);
    let [read, _, sync, truncate, _] = uses(file);
    let under_way = [sync, truncate, read].map(|call| net.start(call));
    lose_lock(&mut net, file.0, 0);
    net.faults.nodes_unreachable = false;
    net.pass(Duration::from_secs(5));
    assert!(net.chunk()[0] == 1);
    for id in under_way {
        assert_eq!(net.outcome(id).unwrap(), Err(FsError::Io));
    }
}

/// The regions may not know yet that the session has ended, and that another mount holds the lock that guards the
/// names.
#[test]
fn a_lock_holder_changes_no_names_while_its_session_is_uncertain() {
    for locked in [false, true] {
        let (mut net, file) = with_file(1, 6);
        if locked {
            net.call(set(file.0, A, 0)).unwrap();
        }
        net.faults.master_unreachable = true;
        net.pass(SESSION_TERM);
        let inodes = net.count(Kind::Inode);
        let made = net.start(make(ROOT, "guarded", FileKind::Regular));
        net.pass(SECOND);
        assert_eq!(net.count(Kind::Inode) == inodes, locked);
        assert_eq!(net.has_finished(made), !locked);
        net.faults.master_unreachable = false;
        net.pass(SECOND);
        assert!(net.outcome(made).unwrap().is_ok(), "the session lives on");
    }
}

/// Such changes occupy no slot while they wait, and wait only as long as the mount holds locks.
#[test]
fn name_changes_that_wait_for_the_master_block_nothing_else() {
    let (mut net, file) = with_file(1, 9);
    net.call(set(file.0, A, 0)).unwrap();
    net.faults.master_unreachable = true;
    net.pass(SESSION_TERM);
    let make = |number: u8| make(ROOT, [b'n', b'a' + number], FileKind::Regular);
    let made: Vec<_> = (0..SLOTS_PER_SESSION)
        .map(|number| net.start(make(number)))
        .collect();
    write(&mut net, 0, file, 0, b"free");
    let began = net.now.mono;
    sync(&mut net, 0, file.0);
    assert!(net.now.mono.since(began) < SECOND);
    net.call(unlock(file.0, A, 0)).unwrap();
    net.pass(SECOND);
    assert!(made.iter().all(|id| net.outcome(*id).unwrap().is_ok()));
}
