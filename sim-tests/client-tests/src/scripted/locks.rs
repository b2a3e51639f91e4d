//! Lock delegations: lock calls that send no request, and how a delegation ends (P8).

use std::time::Duration;

use polyfs_client::port::Input;
use polyfs_schema::error::FsError;
use polyfs_schema::ids::{GroupId, NodeId};
use polyfs_schema::limits::{LOCK_CALLS_ASKED, LOCKS_CONTENDED};
use polyfs_schema::locks::Locks;
use polyfs_schema::place::Ino;
use polyfs_schema::records::LockRecord as Record;
use polyfs_schema::request::{LeaseKind, LeaseSerial, Recall, RecallKind};
use polyfs_schema::vfs::{Call, LockKind, LockOwner, LockRange, Reply};

use super::script::{A, B, READ, SECOND, create, expire_session, open, with_file};
use crate::calls::{self, File, created};
use crate::cluster::{Cluster, ROOT};
use crate::rng::Rng;

const fn byte(at: u64) -> LockRange {
    LockRange {
        start: at,
        end: at,
        kind: LockKind::Exclusive,
        pid: 70,
    }
}

/// The lock as another mount sees it: without a PID, because the process is on another machine.
const fn elsewhere(at: u64) -> LockRange {
    LockRange { pid: 0, ..byte(at) }
}

pub(super) const fn set(ino: Ino, owner: LockOwner, at: u64) -> Call {
    calls::set_lock(ino, owner, byte(at), false)
}

const fn test(ino: Ino, owner: LockOwner, at: u64) -> Call {
    let lock = byte(at);
    Call::TestLock { ino, owner, lock }
}

pub(super) const fn unlock(ino: Ino, owner: LockOwner, at: u64) -> Call {
    calls::unlock(ino, owner, at, at)
}

/// Makes lock calls until the mount has the file's delegation. It then holds byte 0.
pub(super) fn delegate(net: &mut Cluster, client: usize, ino: Ino) {
    for _ in 0..LOCK_CALLS_ASKED {
        assert_eq!(net.call_on(client, set(ino, A, 0)), Ok(Reply::Done));
    }
}

fn recall(ino: Ino, grant: u64) -> Input {
    Input::Recall {
        node: NodeId(2),
        recall: Recall {
            group: GroupId(1),
            ino,
            serial: LeaseSerial::default(),
            round: grant,
            want: RecallKind::Locks,
            counted: LeaseKind::Shared,
        },
    }
}

fn shared_file(net: &mut Cluster) -> File {
    let (ino, handle) = create(net, 0);
    open(net, 1, ino, READ);
    (ino, handle)
}

#[test]
fn delegated_lock_calls_send_no_requests() {
    let mut net = Cluster::seeded(2, 1);
    let (ino, _) = shared_file(&mut net);
    delegate(&mut net, 0, ino);
    let (executed, before) = (net.trace.meta_entries(), net.now.mono);
    assert_eq!(net.call(set(ino, B, 1)), Ok(Reply::Done));
    assert_eq!(net.call(set(ino, B, 0)), Err(FsError::WouldBlock));
    assert_eq!(net.call(test(ino, B, 0)), Ok(Reply::Lock(Some(byte(0)))));
    assert_eq!(net.call(unlock(ino, A, 0)), Ok(Reply::Done));
    assert_eq!(net.call(test(ino, B, 0)), Ok(Reply::Lock(None)));
    assert_eq!((net.trace.meta_entries(), net.now.mono), (executed, before));
}

#[test]
fn delegated_locks_conflict_with_other_mounts() {
    let mut net = Cluster::seeded(2, 2);
    let (ino, _) = shared_file(&mut net);
    delegate(&mut net, 0, ino);
    net.call(set(ino, B, 1)).unwrap();
    net.call(unlock(ino, A, 0)).unwrap();
    let found = Reply::Lock(Some(elsewhere(1)));
    assert_eq!(net.call_on(1, test(ino, A, 1)), Ok(found));
    assert!(net.trace.recalls.contains(&RecallKind::Locks));
    assert_eq!(net.call_on(1, set(ino, A, 1)), Err(FsError::WouldBlock));
    assert_eq!(
        net.call_on(1, set(ino, A, 0)),
        Ok(Reply::Done),
        "it was freed"
    );
    // After three useless delegations the locks are contended, so the region manages them for a while.
    net.call_on(1, unlock(ino, A, 0)).unwrap();
    net.call(unlock(ino, B, 1)).unwrap();
    for turn in 0..9 {
        assert_eq!(net.call(set(ino, A, 0)), Ok(Reply::Done));
        let is_delegated = net.locks(ino).delegated.is_some();
        // The pause ends once, and the next useless delegation renews it.
        assert_eq!(is_delegated, turn < 3 || turn == 7, "turn {turn}");
        assert_eq!(net.call_on(1, set(ino, A, 0)), Err(FsError::WouldBlock));
        net.pass(LOCKS_CONTENDED / 5);
    }
}

#[test]
fn a_lost_recall_is_repeated_by_the_waiting_request() {
    let mut net = Cluster::seeded(2, 3);
    let (ino, _) = shared_file(&mut net);
    delegate(&mut net, 0, ino);
    net.faults.lost_recalls = Some(RecallKind::Locks);
    let waits = net.start_on(1, set(ino, A, 0));
    net.pass(Duration::from_secs(5));
    assert!(!net.has_finished(waits), "it is no conflict");
    net.faults.lost_recalls = None;
    net.pass(SECOND);
    assert_eq!(net.outcome(waits).unwrap(), Err(FsError::WouldBlock));
}

#[test]
fn spurious_and_late_recalls_are_harmless() {
    let mut net = Cluster::seeded(2, 4);
    let (ino, _) = shared_file(&mut net);
    net.input(recall(ino, 40));
    net.pass(SECOND);
    delegate(&mut net, 0, ino);
    net.input(recall(ino, 40));
    assert_eq!(net.call(set(ino, B, 1)), Ok(Reply::Done));
    net.call_on(1, test(ino, A, 0)).unwrap();
    net.input(recall(ino, 1));
    net.input(recall(ino, 1));
    net.pass(SECOND);
    assert_eq!(net.call_on(1, set(ino, A, 0)), Err(FsError::WouldBlock));
    assert_eq!(net.call_on(1, set(ino, A, 1)), Err(FsError::WouldBlock));
}

/// The recall overtakes the grant. The mount returns the granted locks unchanged, without using them.
#[test]
fn a_recall_before_the_grant_returns_the_delegation_unused() {
    let mut net = Cluster::seeded(2, 5);
    let (ino, _) = shared_file(&mut net);
    for _ in 1..LOCK_CALLS_ASKED {
        net.call(set(ino, A, 0)).unwrap();
    }
    let wished = net.start(set(ino, A, 1));
    net.input(recall(ino, 1));
    net.pass(SECOND);
    assert_eq!(net.outcome(wished).unwrap(), Ok(Reply::Done));
    for at in [0, 1] {
        assert_eq!(net.call_on(1, set(ino, A, at)), Err(FsError::WouldBlock));
    }
}

#[test]
fn a_delegation_is_returned_on_the_last_close_and_on_unmount() {
    let mut net = Cluster::seeded(2, 6);
    let (ino, handle) = shared_file(&mut net);
    let (_, again) = open(&mut net, 0, ino, READ);
    delegate(&mut net, 0, ino);
    let release = |handle, owner| Call::Release { ino, handle, owner };
    net.call(release(again, None)).unwrap();
    net.pass(SECOND);
    let executed = net.trace.meta_entries();
    net.call(set(ino, A, 1)).unwrap();
    assert_eq!(net.trace.meta_entries(), executed, "it is still open");
    net.call(release(handle, Some(A))).unwrap();
    net.pass(SECOND);
    assert_eq!(net.locks(ino), Record::default());
    open(&mut net, 0, ino, READ);
    delegate(&mut net, 0, ino);
    net.input(Input::Unmount);
    net.pass(Duration::from_secs(5));
    assert!(net.trace.has_unmounted);
    assert_eq!(net.call_on(1, set(ino, A, 1)), Ok(Reply::Done));
    assert_eq!(net.call_on(1, set(ino, A, 0)), Err(FsError::WouldBlock));
    assert!(!net.trace.recalls.contains(&RecallKind::Locks));
}

/// If the session has ended, another mount may have acquired the lock.
#[test]
fn no_lock_is_granted_locally_while_the_session_is_uncertain() {
    let mut net = Cluster::seeded(2, 7);
    let (ino, _) = shared_file(&mut net);
    delegate(&mut net, 0, ino);
    net.faults.master_unreachable = true;
    net.pass(Duration::from_secs(12));
    expire_session(&mut net);
    assert_eq!(net.call_on(1, set(ino, A, 1)), Ok(Reply::Done));
    let asked = net.start(set(ino, B, 1));
    net.pass(SECOND);
    assert_ne!(net.outcome(asked), Some(Ok(Reply::Done)));
}

/// The region knows that the session is alive, so its lock requests need not wait for the master.
#[test]
fn the_region_grants_locks_while_the_master_is_unreachable() {
    let mut net = Cluster::seeded(2, 7);
    let (ino, _) = shared_file(&mut net);
    delegate(&mut net, 0, ino);
    net.faults.master_unreachable = true;
    net.pass(Duration::from_secs(12));
    assert_eq!(net.call(set(ino, B, 1)), Ok(Reply::Done));
    assert_eq!(net.call_on(1, set(ino, A, 1)), Err(FsError::WouldBlock));
}

#[test]
fn delegations_end_with_the_session() {
    let mut net = Cluster::seeded(2, 8);
    let (ino, _) = shared_file(&mut net);
    delegate(&mut net, 0, ino);
    expire_session(&mut net);
    assert_eq!(net.call_on(1, set(ino, A, 0)), Ok(Reply::Done));
    net.pass(Duration::from_secs(3));
    assert_eq!(net.call(set(ino, B, 0)), Err(FsError::WouldBlock));
}

/// Each mount fills all its slots with requests for locks that are delegated to the other.
#[test]
fn two_mounts_that_wait_for_each_other_in_all_slots_do_not_deadlock() {
    let mut net = Cluster::seeded(2, 9);
    let (mine, _) = shared_file(&mut net);
    let (theirs, _) = created(net.call_on(1, calls::create(ROOT, "theirs")));
    delegate(&mut net, 0, mine);
    delegate(&mut net, 1, theirs);
    net.faults.lost_recalls = Some(RecallKind::Locks);
    let mut ids = Vec::new();
    for owner in 2..90 {
        ids.push(net.start(set(theirs, LockOwner(owner), 0)));
        ids.push(net.start_on(1, set(mine, LockOwner(owner), 0)));
    }
    net.pass(2 * SECOND);
    assert!(!ids.iter().any(|id| net.has_finished(*id)));
    net.faults.lost_recalls = None;
    net.pass(5 * SECOND);
    for id in ids {
        assert_eq!(net.outcome(id), Some(Err(FsError::WouldBlock)));
    }
}

/// Sequential calls from several mounts and owners, while messages are lost, delayed and duplicated.
#[test]
fn locks_behave_as_on_one_machine_despite_message_faults() {
    for seed in 0..60 {
        let mut net = Cluster::seeded(2, seed);
        net.clients[0].delegate_locks_from(1 + u32::try_from(seed % 3).unwrap());
        net.clients[1].delegate_locks_from(1);
        let (ino, _) = shared_file(&mut net);
        net.network.loss_percent = seed % 4 * 6;
        let mut expected = Locks::default();
        let mut rng = Rng::new(seed);
        for step in 0..80 {
            // Mostly use one mount, so that it keeps the delegation for a while.
            let usual = usize::from(step / 20 % 2 == 0);
            let client = if rng.below_u64(8) == 0 {
                1 - usual
            } else {
                usual
            };
            let owner = [A, B][usize::from(rng.below_u64(2) == 0)];
            let (who, at) = ((client, owner), rng.below_u64(3));
            let (call, outcome) = match rng.below_u64(5) {
                0 => {
                    let mut found = expected.in_the_way(who, byte(at));
                    if let Some(range) = &mut found {
                        let mut here = expected.iter().filter(|held| held.owner.0 == client);
                        if !here.any(|held| held.range == *range) {
                            range.pid = 0;
                        }
                    }
                    (test(ino, owner, at), Ok(Reply::Lock(found)))
                }
                1 | 2 => {
                    expected.unlock(who, at, at);
                    (unlock(ino, owner, at), Ok(Reply::Done))
                }
                _ => {
                    let taken = expected.set(who, byte(at));
                    (set(ino, owner, at), taken.map(|()| Reply::Done))
                }
            };
            assert_eq!(
                net.call_on(client, call),
                outcome,
                "seed {seed}, step {step}"
            );
        }
    }
}

/// Concurrent calls of several owners, one of which gets the delegation. Each has its own byte, so their order does not
/// matter.
#[test]
fn calls_during_a_grant_or_return_take_effect_exactly_once() {
    for seed in 0..60 {
        let mut net = Cluster::seeded(2, 100 + seed);
        net.clients[0].delegate_locks_from(1);
        let (ino, _) = shared_file(&mut net);
        net.network.loss_percent = seed % 4 * 6;
        let mut rng = Rng::new(seed);
        let mut held = [false; 6];
        for round in 0..10 {
            let mut calls = Vec::new();
            for (at, held) in held.iter_mut().enumerate() {
                let (owner, at) = (LockOwner(at as u64), at as u64);
                if rng.below_u64(3) == 0 {
                    continue;
                }
                let call = if *held { unlock } else { set };
                *held = !*held;
                calls.push(net.start(call(ino, owner, at)));
            }
            if rng.below_u64(3) == 0 {
                net.start_on(1, test(ino, A, 9));
            }
            let done = |net: &Cluster| calls.iter().all(|id| net.has_finished(*id));
            assert!(
                net.run_until(Duration::from_secs(20), done),
                "seed {seed}, round {round}"
            );
            for id in &calls {
                assert_eq!(net.outcome(*id).unwrap(), Ok(Reply::Done), "seed {seed}");
            }
        }
        for (at, held) in held.into_iter().enumerate() {
            let found = net.call_on(1, test(ino, A, at as u64));
            assert_eq!(
                found,
                Ok(Reply::Lock(held.then_some(elsewhere(at as u64)))),
                "seed {seed}"
            );
        }
    }
}

/// One thread waits for a lock while another closes the file, which releases only the locks that the process has by
/// then.
#[test]
fn a_lock_granted_after_a_close_is_released_by_the_next_close() {
    let (mut net, file) = with_file(2, 30);
    open(&mut net, 1, file.0, READ);
    assert_eq!(net.call_on(1, set(file.0, B, 0)), Ok(Reply::Done));
    let waits = calls::set_lock(file.0, A, byte(0), true);
    let waits = net.start(waits);
    net.pass(Duration::from_millis(50));
    let close = calls::flush(file, A);
    assert_eq!(net.call(close.clone()), Ok(Reply::Done));
    assert_eq!(net.call_on(1, unlock(file.0, B, 0)), Ok(Reply::Done));
    net.pass(Duration::from_secs(5));
    assert_eq!(net.outcome(waits).unwrap(), Ok(Reply::Done));
    assert_eq!(net.call_on(1, set(file.0, B, 0)), Err(FsError::WouldBlock));
    assert_eq!(net.call(close), Ok(Reply::Done));
    assert_eq!(net.call_on(1, set(file.0, B, 0)), Ok(Reply::Done));
}
