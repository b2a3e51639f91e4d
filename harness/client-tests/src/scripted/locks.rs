//! Lock delegations: lock calls that send no request, and how a delegation ends (P8).

use std::time::Duration;

use polyfs_client::port::Input;
use polyfs_schema::error::FsError;
use polyfs_schema::ids::{GroupId, NodeId, SessionId};
use polyfs_schema::limits::LOCK_CALLS_ASKED;
use polyfs_schema::locks::Locks;
use polyfs_schema::place::Ino;
use polyfs_schema::records::LockRecord as Record;
use polyfs_schema::request::{LeaseKind, LeaseSerial, Recall, RecallKind};
use polyfs_schema::vfs::{Call, Handle, LockKind, LockOwner, LockRange, OpenFlags, Reply};

use super::content::{create, open};
use super::harness::Net;
use crate::rng::Rng;

pub(super) const A: LockOwner = LockOwner(1);
pub(super) const B: LockOwner = LockOwner(2);

const READ: OpenFlags = OpenFlags {
    read: true,
    write: false,
    append: false,
    truncate: false,
    sync: false,
    direct: false,
    exclusive: false,
};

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
    Call::SetLock {
        ino,
        owner,
        lock: byte(at),
        wait: false,
    }
}

const fn test(ino: Ino, owner: LockOwner, at: u64) -> Call {
    let lock = byte(at);
    Call::TestLock { ino, owner, lock }
}

pub(super) const fn unlock(ino: Ino, owner: LockOwner, at: u64) -> Call {
    Call::Unlock {
        ino,
        owner,
        start: at,
        end: at,
    }
}

/// Makes lock calls until the mount has the file's delegation. It then holds byte 0.
pub(super) fn delegate(net: &mut Net, client: usize, ino: Ino) {
    for _ in 0..LOCK_CALLS_ASKED {
        assert_eq!(net.call(client, set(ino, A, 0)), Ok(Reply::Done));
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

fn shared_file(net: &mut Net) -> (Ino, Handle) {
    let (ino, handle) = create(net, 0);
    open(net, 1, ino, READ);
    (ino, handle)
}

#[test]
fn delegated_lock_calls_send_no_requests() {
    let mut net = Net::new(2, 1);
    let (ino, _) = shared_file(&mut net);
    delegate(&mut net, 0, ino);
    let (executed, before) = (net.cluster.executed, net.now);
    assert_eq!(net.call(0, set(ino, B, 1)), Ok(Reply::Done));
    assert_eq!(net.call(0, set(ino, B, 0)), Err(FsError::WouldBlock));
    assert_eq!(net.call(0, test(ino, B, 0)), Ok(Reply::Lock(Some(byte(0)))));
    assert_eq!(net.call(0, unlock(ino, A, 0)), Ok(Reply::Done));
    assert_eq!(net.call(0, test(ino, B, 0)), Ok(Reply::Lock(None)));
    assert_eq!((net.cluster.executed, net.now), (executed, before));
}

#[test]
fn delegated_locks_conflict_with_other_mounts() {
    let mut net = Net::new(2, 2);
    let (ino, _) = shared_file(&mut net);
    delegate(&mut net, 0, ino);
    net.call(0, set(ino, B, 1)).unwrap();
    net.call(0, unlock(ino, A, 0)).unwrap();
    let found = Reply::Lock(Some(elsewhere(1)));
    assert_eq!(net.call(1, test(ino, A, 1)), Ok(found));
    assert!(net.cluster.lock_recalls > 0);
    assert_eq!(net.call(1, set(ino, A, 1)), Err(FsError::WouldBlock));
    assert_eq!(net.call(1, set(ino, A, 0)), Ok(Reply::Done), "it was freed");
    // After three useless delegations the locks are contended, so the region manages them for a while.
    net.call(1, unlock(ino, A, 0)).unwrap();
    net.call(0, unlock(ino, B, 1)).unwrap();
    for turn in 0..9 {
        assert_eq!(net.call(0, set(ino, A, 0)), Ok(Reply::Done));
        let is_delegated = net.cluster.locks[&ino].delegated.is_some();
        // Each operation takes a second here, so the pause ends once, and the next useless delegation renews it.
        assert_eq!(is_delegated, turn < 3 || turn == 7, "turn {turn}");
        assert_eq!(net.call(1, set(ino, A, 0)), Err(FsError::WouldBlock));
    }
}

#[test]
fn a_lost_recall_is_repeated_by_the_waiting_request() {
    let mut net = Net::new(2, 3);
    let (ino, _) = shared_file(&mut net);
    delegate(&mut net, 0, ino);
    net.cluster.recalls_lost = true;
    let waits = net.start(1, set(ino, A, 0));
    net.pass(Duration::from_secs(5));
    assert!(!net.outcomes.contains_key(&(1, waits)), "it is no conflict");
    net.cluster.recalls_lost = false;
    net.pass(Duration::from_secs(1));
    assert_eq!(net.outcomes[&(1, waits)], Err(FsError::WouldBlock));
}

#[test]
fn spurious_and_late_recalls_are_harmless() {
    let mut net = Net::new(2, 4);
    let (ino, _) = shared_file(&mut net);
    net.input(0, recall(ino, 40));
    net.pass(Duration::from_secs(1));
    delegate(&mut net, 0, ino);
    net.input(0, recall(ino, 40));
    assert_eq!(net.call(0, set(ino, B, 1)), Ok(Reply::Done));
    net.call(1, test(ino, A, 0)).unwrap();
    net.input(0, recall(ino, 1));
    net.input(0, recall(ino, 1));
    net.pass(Duration::from_secs(1));
    assert_eq!(net.call(1, set(ino, A, 0)), Err(FsError::WouldBlock));
    assert_eq!(net.call(1, set(ino, A, 1)), Err(FsError::WouldBlock));
}

/// The recall overtakes the grant. The mount returns the granted locks unchanged, without using them.
#[test]
fn a_recall_before_the_grant_returns_the_delegation_unused() {
    let mut net = Net::new(2, 5);
    let (ino, _) = shared_file(&mut net);
    for _ in 1..LOCK_CALLS_ASKED {
        net.call(0, set(ino, A, 0)).unwrap();
    }
    let wished = net.start(0, set(ino, A, 1));
    net.input(0, recall(ino, 1));
    net.pass(Duration::from_secs(1));
    assert_eq!(net.outcomes[&(0, wished)], Ok(Reply::Done));
    for at in [0, 1] {
        assert_eq!(net.call(1, set(ino, A, at)), Err(FsError::WouldBlock));
    }
}

#[test]
fn a_delegation_is_returned_on_the_last_close_and_on_unmount() {
    let mut net = Net::new(2, 6);
    let (ino, handle) = shared_file(&mut net);
    let again = open(&mut net, 0, ino, READ);
    delegate(&mut net, 0, ino);
    let release = |handle, owner| Call::Release { ino, handle, owner };
    net.call(0, release(again, None)).unwrap();
    net.pass(Duration::from_secs(1));
    let executed = net.cluster.executed;
    net.call(0, set(ino, A, 1)).unwrap();
    assert_eq!(net.cluster.executed, executed, "it is still open");
    net.call(0, release(handle, Some(A))).unwrap();
    net.pass(Duration::from_secs(1));
    assert_eq!(net.cluster.locks[&ino], Record::default());
    open(&mut net, 0, ino, READ);
    delegate(&mut net, 0, ino);
    net.input(0, Input::Unmount);
    net.pass(Duration::from_secs(5));
    assert_eq!(net.gone, [0]);
    assert_eq!(net.call(1, set(ino, A, 1)), Ok(Reply::Done));
    assert_eq!(net.call(1, set(ino, A, 0)), Err(FsError::WouldBlock));
    assert_eq!(net.cluster.lock_recalls, 0);
}

/// If the session has ended, another mount may have acquired the lock.
#[test]
fn no_lock_is_granted_locally_while_the_session_is_uncertain() {
    let mut net = Net::new(2, 7);
    let (ino, _) = shared_file(&mut net);
    delegate(&mut net, 0, ino);
    net.master_unreachable = true;
    net.pass(Duration::from_secs(12));
    net.cluster.end_session(SessionId(1));
    assert_eq!(net.call(1, set(ino, A, 1)), Ok(Reply::Done));
    let asked = net.start(0, set(ino, B, 1));
    net.pass(Duration::from_secs(1));
    assert_ne!(net.outcomes.get(&(0, asked)), Some(&Ok(Reply::Done)));
}

/// The region knows that the session is alive, so its lock requests need not wait for the master.
#[test]
fn the_region_grants_locks_while_the_master_is_unreachable() {
    let mut net = Net::new(2, 7);
    let (ino, _) = shared_file(&mut net);
    delegate(&mut net, 0, ino);
    net.master_unreachable = true;
    net.pass(Duration::from_secs(12));
    assert_eq!(net.call(0, set(ino, B, 1)), Ok(Reply::Done));
    assert_eq!(net.call(1, set(ino, A, 1)), Err(FsError::WouldBlock));
}

#[test]
fn delegations_end_with_the_session() {
    let mut net = Net::new(2, 8);
    let (ino, _) = shared_file(&mut net);
    delegate(&mut net, 0, ino);
    net.cluster.end_session(SessionId(1));
    assert_eq!(net.call(1, set(ino, A, 0)), Ok(Reply::Done));
    net.pass(Duration::from_secs(3));
    assert_eq!(net.call(0, set(ino, B, 0)), Err(FsError::WouldBlock));
}

/// Each mount fills all its slots with requests for locks that are delegated to the other.
#[test]
fn two_mounts_that_wait_for_each_other_in_all_slots_do_not_deadlock() {
    let mut net = Net::new(2, 9);
    let (mine, _) = shared_file(&mut net);
    let make = |name: &[u8]| Call::Create {
        dir: super::cluster::ROOT,
        name: name.to_vec(),
        new: super::cluster::kind_of(polyfs_schema::attr::FileKind::Regular),
        flags: READ,
    };
    let Ok(Reply::Created(attr, _)) = net.call(1, make(b"theirs")) else {
        panic!("not created");
    };
    delegate(&mut net, 0, mine);
    delegate(&mut net, 1, attr.ino);
    net.cluster.recalls_lost = true;
    for owner in 2..90 {
        net.start(0, set(attr.ino, LockOwner(owner), 0));
        net.start(1, set(mine, LockOwner(owner), 0));
    }
    net.pass(Duration::from_secs(2));
    let before = net.outcomes.len();
    net.cluster.recalls_lost = false;
    let done = |net: &Net| net.outcomes.len() == before + 2 * 88;
    assert!(
        net.run_until(Duration::from_secs(5), done),
        "all are answered"
    );
    let blocked = |outcome: &&polyfs_schema::vfs::Outcome| **outcome == Err(FsError::WouldBlock);
    assert_eq!(net.outcomes.values().filter(blocked).count(), 2 * 88);
}

/// Sequential calls from several mounts and owners, while messages are lost, delayed and duplicated.
#[test]
fn locks_behave_as_on_one_machine_despite_message_faults() {
    for seed in 0..60 {
        let mut net = Net::new(2, seed);
        net.clients[0].delegate_locks_from(1 + u32::try_from(seed % 3).unwrap());
        net.clients[1].delegate_locks_from(1);
        let (ino, _) = shared_file(&mut net);
        net.loss_percent = seed % 4 * 6;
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
            assert_eq!(net.call(client, call), outcome, "seed {seed}, step {step}");
        }
    }
}

/// Concurrent calls of several owners, one of which gets the delegation. Each has its own byte, so their order does not
/// matter.
#[test]
fn calls_during_a_grant_or_return_take_effect_exactly_once() {
    for seed in 0..60 {
        let mut net = Net::new(2, 100 + seed);
        net.clients[0].delegate_locks_from(1);
        let (ino, _) = shared_file(&mut net);
        net.loss_percent = seed % 4 * 6;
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
                calls.push(net.start(0, call(ino, owner, at)));
            }
            if rng.below_u64(3) == 0 {
                net.start(1, test(ino, A, 9));
            }
            let done = |net: &Net| calls.iter().all(|id| net.outcomes.contains_key(&(0, *id)));
            assert!(
                net.run_until(Duration::from_secs(20), done),
                "seed {seed}, round {round}"
            );
            for id in &calls {
                assert_eq!(net.outcomes[&(0, *id)], Ok(Reply::Done), "seed {seed}");
            }
        }
        for (at, held) in held.into_iter().enumerate() {
            let found = net.call(1, test(ino, A, at as u64));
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
    let mut net = Net::new(2, 30);
    let file = create(&mut net, 0);
    open(&mut net, 1, file.0, READ);
    assert_eq!(net.call(1, set(file.0, B, 0)), Ok(Reply::Done));
    let waits = Call::SetLock {
        ino: file.0,
        owner: A,
        lock: byte(0),
        wait: true,
    };
    let waits = net.start(0, waits);
    net.pass(Duration::from_millis(50));
    let close = Call::Flush {
        ino: file.0,
        handle: file.1,
        owner: A,
    };
    assert_eq!(net.call(0, close.clone()), Ok(Reply::Done));
    assert_eq!(net.call(1, unlock(file.0, B, 0)), Ok(Reply::Done));
    net.pass(Duration::from_secs(5));
    assert_eq!(net.outcomes[&(0, waits)], Ok(Reply::Done));
    assert_eq!(net.call(1, set(file.0, B, 0)), Err(FsError::WouldBlock));
    assert_eq!(net.call(0, close), Ok(Reply::Done));
    assert_eq!(net.call(1, set(file.0, B, 0)), Ok(Reply::Done));
}
