//! What it costs to pass a lock from one program to another. Each request takes a millisecond.

use polyfs_client::port::CallId;
use polyfs_schema::attr::{FileKind, NewInode};
use polyfs_schema::level::Level;
use polyfs_schema::place::Ino;
use polyfs_schema::request::RecallKind;
use polyfs_schema::vfs::{Call, LockKind, LockOwner, LockRange, OpenFlags, Reply};
use polyfs_schema::volume::VolumeSettings;

use crate::ROOT;
use crate::deferred::world::World;

/// A mount, and the lock owner of a program on it.
type Program = (usize, LockOwner);

const PROGRAMS: [Program; 3] = [(0, LockOwner(1)), (1, LockOwner(1)), (0, LockOwner(2))];

/// A file that both mounts have open.
fn shared_file(level: Level) -> (World, Ino) {
    let mut world = World::at(level);
    let mut ino = ROOT;
    for mount in 0..2 {
        world.clients[mount].set_volume_settings(VolumeSettings::default());
        let new = NewInode {
            kind: FileKind::Regular,
            mode: 0o600,
            uid: 0,
            gid: 0,
            rdev: 0,
            target: "".into(),
        };
        let create = Call::Create {
            dir: ROOT,
            name: "db".into(),
            new,
            flags: OpenFlags::READ_WRITE,
        };
        let Ok(Reply::Created(attr, _)) = world.call(mount, create) else {
            panic!("cannot open the file");
        };
        ino = attr.ino;
    }
    world.pass(100);
    (world, ino)
}

fn start_lock(world: &mut World, ino: Ino, (mount, owner): Program, kind: LockKind) -> CallId {
    let lock = LockRange {
        start: 0,
        end: 9,
        kind,
        pid: 1,
    };
    world.start(
        mount,
        Call::SetLock {
            ino,
            owner,
            lock,
            wait: true,
        },
    )
}

fn lock(world: &mut World, ino: Ino, program: Program, kind: LockKind) {
    let id = start_lock(world, ino, program, kind);
    world.finish(id).unwrap();
}

fn unlock(world: &mut World, ino: Ino, (mount, owner): Program) {
    world
        .call(
            mount,
            Call::Unlock {
                ino,
                owner,
                start: 0,
                end: 9,
            },
        )
        .unwrap();
}

/// The longest time in milliseconds from a release until the waiter has its lock. The holder makes `calls` lock calls before
/// the waiter arrives, and as many afterwards.
fn slowest_wake(world: &mut World, ino: Ino, [holder, waiter]: [Program; 2], calls: usize) -> u128 {
    let mut slowest = 0;
    for (held_millis, kind) in [
        (10, LockKind::Exclusive),
        (730, LockKind::Shared),
        (5000, LockKind::Exclusive),
    ] {
        (0..calls).for_each(|_| lock(world, ino, holder, LockKind::Exclusive));
        let waiting = start_lock(world, ino, waiter, kind);
        world.pass(held_millis);
        (0..calls).for_each(|_| lock(world, ino, holder, LockKind::Exclusive));
        assert!(!world.has_finished(waiting), "two programs hold the lock");
        let released = world.now.mono;
        match kind {
            LockKind::Shared => lock(world, ino, holder, kind),
            LockKind::Exclusive => unlock(world, ino, holder),
        }
        world.finish(waiting).unwrap();
        slowest = slowest.max(world.now.mono.since(released).as_millis());
        for program in [holder, waiter] {
            unlock(world, ino, program);
        }
    }
    slowest
}

#[test]
fn a_waiter_wakes_within_three_round_trips() {
    for waiter in [PROGRAMS[1], PROGRAMS[2]] {
        for calls in [1, 8] {
            let (mut world, ino) = shared_file(Level::INTEGRITY);
            let slowest = slowest_wake(&mut world, ino, [PROGRAMS[0], waiter], calls);
            assert!(slowest <= 3, "{waiter:?} after {calls} calls: {slowest} ms");
        }
    }
}

#[test]
fn a_waiter_polls_if_notices_are_lost_or_the_level_has_none() {
    for level in [Level::ERASURE, Level::INTEGRITY] {
        let (mut world, ino) = shared_file(level);
        world.loses = Some(RecallKind::LockFreed);
        let slowest = slowest_wake(&mut world, ino, [PROGRAMS[0], PROGRAMS[1]], 1);
        assert!((4..=510).contains(&slowest), "{slowest} ms");
        assert_eq!(
            world.recalls.contains(&RecallKind::LockFreed),
            level == Level::INTEGRITY
        );
    }
}

/// Each early wake-up must replace the waiter's timer.
#[test]
fn a_waiter_that_keeps_losing_polls_no_faster() {
    let (mut world, ino) = shared_file(Level::INTEGRITY);
    let [one, waiter, two] = PROGRAMS;
    lock(&mut world, ino, one, LockKind::Exclusive);
    let waiting = start_lock(&mut world, ino, waiter, LockKind::Exclusive);
    for [(mount, owner), next] in [[one, two], [two, one]].repeat(10) {
        world.pass(7);
        world.start(
            mount,
            Call::Unlock {
                ino,
                owner,
                start: 0,
                end: 9,
            },
        );
        lock(&mut world, ino, next, LockKind::Exclusive);
    }
    world.pass(1000);
    world.entries = 0;
    world.pass(5000);
    assert!(!world.has_finished(waiting));
    assert!(world.entries <= 11, "{} entries", world.entries);
}

/// The entries and recalls of 40 turns, in which the mounts alternate and each make `calls` lock calls and an unlock.
fn cost_of_turns(calls: usize) -> (usize, usize) {
    let (mut world, ino) = shared_file(Level::INTEGRITY);
    for turn in 0..60 {
        if turn == 20 {
            (world.entries, world.recalls) = (0, Vec::new());
        }
        (0..calls).for_each(|_| lock(&mut world, ino, PROGRAMS[turn % 2], LockKind::Exclusive));
        unlock(&mut world, ino, PROGRAMS[turn % 2]);
    }
    (world.entries, world.recalls.len())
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
