//! What it costs to pass a lock from one program to another. Each request takes a millisecond.

use polyfs_client::port::CallId;
use polyfs_schema::attr::FileKind;
use polyfs_schema::error::FsError;
use polyfs_schema::level::Level;
use polyfs_schema::place::Ino;
use polyfs_schema::request::{MetaOp, RecallKind, RequestBody};
use polyfs_schema::time::Instant;
use polyfs_schema::vfs::{Call, LockKind, LockOwner, OpenFlags, Outcome, Reply};

use crate::calls::{self, File, data, new_inode, opened, read, write};
use crate::cluster::{Cluster, Config, Packet, ROOT};

/// A mount, and the lock owner of a program on it.
type Program = (usize, LockOwner);

const PROGRAMS: [Program; 3] = [(0, LockOwner(1)), (1, LockOwner(1)), (0, LockOwner(2))];

/// A file that both mounts have open.
fn shared_file() -> (Cluster, Ino) {
    let mut cluster = Cluster::new(Config::two_mounts(Level::BASE));
    let mut ino = ROOT;
    for mount in 0..2 {
        let new = new_inode(FileKind::Regular, 0o600);
        let create = Call::Create {
            dir: ROOT,
            name: "db".into(),
            new,
            flags: OpenFlags::READ_WRITE,
        };
        let Ok(Reply::Created(attr, _)) = cluster.call_on(mount, create) else {
            panic!("cannot open the file");
        };
        ino = attr.ino;
    }
    cluster.pass_millis(100);
    (cluster, ino)
}

fn start_lock(cluster: &mut Cluster, ino: Ino, (mount, owner): Program, kind: LockKind) -> CallId {
    let lock = calls::range(0, 9, kind);
    cluster.start_on(mount, calls::set_lock(ino, owner, lock, true))
}

fn lock(cluster: &mut Cluster, ino: Ino, program: Program, kind: LockKind) {
    let id = start_lock(cluster, ino, program, kind);
    cluster.finish(id).unwrap();
}

fn unlock(cluster: &mut Cluster, ino: Ino, (mount, owner): Program) {
    cluster
        .call_on(mount, calls::unlock(ino, owner, 0, 9))
        .unwrap();
}

/// The longest time in milliseconds from a release until the waiter has its lock. The holder makes `calls` lock calls before
/// the waiter arrives, and as many afterwards.
fn slowest_wake(
    cluster: &mut Cluster,
    ino: Ino,
    [holder, waiter]: [Program; 2],
    calls: usize,
) -> u128 {
    let mut slowest = 0;
    for (held_millis, kind) in [
        (10, LockKind::Exclusive),
        (730, LockKind::Shared),
        (5000, LockKind::Exclusive),
    ] {
        (0..calls).for_each(|_| lock(cluster, ino, holder, LockKind::Exclusive));
        let waiting = start_lock(cluster, ino, waiter, kind);
        cluster.pass_millis(held_millis);
        (0..calls).for_each(|_| lock(cluster, ino, holder, LockKind::Exclusive));
        assert!(!cluster.has_finished(waiting), "two programs hold the lock");
        let released = cluster.now.mono;
        match kind {
            LockKind::Shared => lock(cluster, ino, holder, kind),
            LockKind::Exclusive => unlock(cluster, ino, holder),
        }
        cluster.finish(waiting).unwrap();
        slowest = slowest.max(cluster.now.mono.since(released).as_millis());
        for program in [holder, waiter] {
            unlock(cluster, ino, program);
        }
    }
    slowest
}

#[test]
fn a_waiter_wakes_within_three_round_trips() {
    for waiter in [PROGRAMS[1], PROGRAMS[2]] {
        for calls in [1, 8] {
            let (mut cluster, ino) = shared_file();
            let slowest = slowest_wake(&mut cluster, ino, [PROGRAMS[0], waiter], calls);
            assert!(slowest <= 3, "{waiter:?} after {calls} calls: {slowest} ms");
        }
    }
}

/// Opens the file again. The handle is for the calls with which a mount uses its lease.
fn open(cluster: &mut Cluster, mount: usize, ino: Ino) -> File {
    let flags = OpenFlags::READ_WRITE;
    (
        ino,
        opened(cluster.call_on(mount, Call::Open { ino, flags })),
    )
}

/// Locks as the FUSE adapter does, which also waits for the lease. Then checks the previous holder's byte, and writes the next.
fn finish_turn(
    cluster: &mut Cluster,
    mount: usize,
    file: File,
    locking: CallId,
    turn: u8,
) -> Instant {
    let (ino, handle) = file;
    cluster.finish(locking).unwrap();
    let revalidate = Call::Revalidate { ino, handle };
    cluster.call_on(mount, revalidate).unwrap();
    let granted = cluster.now.mono;
    let found = data(cluster.call_on(mount, read(file, 0, 1)));
    assert_eq!(found.first().copied(), turn.checked_sub(1));
    let next = write(file, Some(0), vec![turn].into());
    cluster.call_on(mount, next).unwrap();
    granted
}

/// The round trips that two mounts need to pass a lock and a changed file between them: at most, and at most once they
/// have stopped using delegations, whose return takes longer.
fn slowest_handover(is_contended: bool) -> [u128; 2] {
    let (mut cluster, ino) = shared_file();
    let files = [0, 1].map(|mount| open(&mut cluster, mount, ino));
    let locking = start_lock(&mut cluster, ino, PROGRAMS[0], LockKind::Exclusive);
    finish_turn(&mut cluster, 0, files[0], locking, 0);
    let mut trips = Vec::new();
    for turn in 1..30 {
        let mount = usize::from(turn % 2);
        let (holder, next) = (PROGRAMS[1 - mount], PROGRAMS[mount]);
        let waiting =
            is_contended.then(|| start_lock(&mut cluster, ino, next, LockKind::Exclusive));
        cluster.pass_millis(10);
        let mut began = cluster.now.mono;
        unlock(&mut cluster, ino, holder);
        let locking = waiting.unwrap_or_else(|| {
            began = cluster.now.mono;
            start_lock(&mut cluster, ino, next, LockKind::Exclusive)
        });
        let granted = finish_turn(&mut cluster, mount, files[mount], locking, turn);
        trips.push(granted.since(began).as_millis());
    }
    // After two turns, both mounts have seen a recall.
    [2, 20].map(|from| trips[from..].iter().copied().max().unwrap())
}

#[test]
fn the_lease_moves_with_the_lock() {
    assert_eq!([true, false].map(slowest_handover), [[2, 2], [4, 2]]);
}

#[test]
fn a_waiter_that_is_overtaken_takes_the_lease_only_once() {
    let (mut cluster, ino) = shared_file();
    let file = open(&mut cluster, 0, ino);
    let [one, waiter, two] = PROGRAMS;
    let locking = start_lock(&mut cluster, ino, one, LockKind::Exclusive);
    finish_turn(&mut cluster, 0, file, locking, 0);
    let waiting = start_lock(&mut cluster, ino, waiter, LockKind::Exclusive);
    cluster.trace.clear();
    for (turn, [(mount, owner), next]) in (1..).zip([[one, two], [two, one]].repeat(10)) {
        cluster.pass_millis(7);
        let (start, end) = (0, 9);
        cluster.start_on(mount, calls::unlock(ino, owner, start, end));
        let locking = start_lock(&mut cluster, ino, next, LockKind::Exclusive);
        finish_turn(&mut cluster, 0, file, locking, turn);
    }
    assert!(!cluster.has_finished(waiting));
    let recalls = cluster.trace.recalls.iter();
    let releases = recalls.filter(|it| **it == RecallKind::Release).count();
    assert!(releases <= 2, "{releases} recalls of the lease");
}

#[test]
fn a_waiter_polls_if_notices_are_lost() {
    let (mut cluster, ino) = shared_file();
    cluster.faults.lost_recalls = Some(RecallKind::LockFreed);
    let slowest = slowest_wake(&mut cluster, ino, [PROGRAMS[0], PROGRAMS[1]], 1);
    assert!((4..=510).contains(&slowest), "{slowest} ms");
    assert!(cluster.trace.recalls.contains(&RecallKind::LockFreed));
}

/// Each early wake-up must replace the waiter's timer.
#[test]
fn a_waiter_that_keeps_losing_polls_no_faster() {
    let (mut cluster, ino) = shared_file();
    let [one, waiter, two] = PROGRAMS;
    lock(&mut cluster, ino, one, LockKind::Exclusive);
    let waiting = start_lock(&mut cluster, ino, waiter, LockKind::Exclusive);
    for [(mount, owner), next] in [[one, two], [two, one]].repeat(10) {
        cluster.pass_millis(7);
        cluster.start_on(mount, calls::unlock(ino, owner, 0, 9));
        lock(&mut cluster, ino, next, LockKind::Exclusive);
    }
    cluster.pass_millis(1000);
    cluster.trace.clear();
    cluster.pass_millis(5000);
    assert!(!cluster.has_finished(waiting));
    assert!(
        cluster.trace.entries.len() <= 11,
        "{} entries",
        cluster.trace.entries.len()
    );
}

/// The entries and recalls of 40 turns, in which the mounts alternate and each make `calls` lock calls and an unlock.
fn cost_of_turns(calls: usize) -> (usize, usize) {
    let (mut cluster, ino) = shared_file();
    for turn in 0..60 {
        if turn == 20 {
            cluster.trace.clear();
        }
        (0..calls).for_each(|_| lock(&mut cluster, ino, PROGRAMS[turn % 2], LockKind::Exclusive));
        unlock(&mut cluster, ino, PROGRAMS[turn % 2]);
    }
    (cluster.trace.entries.len(), cluster.trace.recalls.len())
}

#[test]
fn a_hand_over_costs_two_entries() {
    assert_eq!(
        cost_of_turns(8),
        (80, 40),
        "SQLite passes the delegation on"
    );
    assert_eq!(cost_of_turns(1), (80, 0), "a mutex needs none");
}

/// The entries of a close by the first program after `prepare`. The other mount must then be able to lock the range.
fn cost_of_close(prepare: impl FnOnce(&mut Cluster, Ino)) -> usize {
    let (mut cluster, ino) = shared_file();
    let file = open(&mut cluster, 0, ino);
    prepare(&mut cluster, ino);
    cluster.trace.clear();
    cluster.call(calls::flush(file, PROGRAMS[0].1)).unwrap();
    let entries = cluster.trace.entries.len();
    assert_eq!(try_lock(&mut cluster, ino, PROGRAMS[1]), Ok(Reply::Done));
    entries
}

fn try_lock(cluster: &mut Cluster, ino: Ino, (mount, owner): Program) -> Outcome {
    let lock = calls::range(0, 9, LockKind::Exclusive);
    cluster.call_on(mount, calls::set_lock(ino, owner, lock, false))
}

#[test]
fn close_releases_nothing_for_an_owner_without_locks() {
    let unlocked = cost_of_close(|cluster, ino| {
        lock(cluster, ino, PROGRAMS[0], LockKind::Exclusive);
        unlock(cluster, ino, PROGRAMS[0]);
    });
    let refused = cost_of_close(|cluster, ino| {
        lock(cluster, ino, PROGRAMS[1], LockKind::Shared);
        let outcome = try_lock(cluster, ino, PROGRAMS[0]);
        assert_eq!(outcome, Err(FsError::WouldBlock));
    });
    assert_eq!((unlocked, refused), (0, 0));
}

#[test]
fn close_releases_what_an_unlock_has_left() {
    let entries = cost_of_close(|cluster, ino| {
        lock(cluster, ino, PROGRAMS[0], LockKind::Exclusive);
        let part = calls::unlock(ino, PROGRAMS[0].1, 0, 8);
        cluster.call(part).unwrap();
    });
    assert_eq!(entries, 1);
}

/// Locks, and starts an unlock whose requests are lost.
fn start_lost_unlock(cluster: &mut Cluster, ino: Ino) -> CallId {
    lock(cluster, ino, PROGRAMS[0], LockKind::Exclusive);
    cluster.faults.drops =
        Some(|body| matches!(body, RequestBody::MetaOp(MetaOp::Unlock { end: 9, .. })));
    cluster.start(calls::unlock(ino, PROGRAMS[0].1, 0, 9))
}

#[test]
fn close_releases_a_lock_whose_unlock_has_not_succeeded() {
    let running = cost_of_close(|cluster, ino| _ = start_lost_unlock(cluster, ino));
    let failed = cost_of_close(|cluster, ino| {
        let id = start_lost_unlock(cluster, ino);
        assert_eq!(cluster.finish(id), Err(FsError::Io));
    });
    assert_eq!((running, failed), (1, 1));
}

#[test]
fn close_releases_a_lock_whose_grant_was_lost() {
    for reloads in [false, true] {
        let entries = cost_of_close(|cluster, ino| {
            cluster.network.hold(Packet::is_response);
            assert_eq!(try_lock(cluster, ino, PROGRAMS[0]), Err(FsError::Io));
            cluster.network.take_held();
            assert!(!cluster.locks(ino).is_empty(), "the region has granted it");
            if reloads {
                cluster.reload(0);
            }
            cluster.pass_millis(3000);
        });
        assert_eq!(entries, 1);
    }
}
