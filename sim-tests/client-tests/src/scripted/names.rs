//! Names, routing, retries, slots, locks.

use std::time::Duration;

use polyfs_client::port::Input;
use polyfs_schema::attr::FileKind;
use polyfs_schema::error::FsError;
use polyfs_schema::ids::NodeId;
use polyfs_schema::limits::CALL_DEADLINE;
use polyfs_schema::place::{Cookie, Ino, PLACES, Place};
use polyfs_schema::records::key::Kind;
use polyfs_schema::request::Space;
use polyfs_schema::vfs::{Call, DirEntry, LockKind, RenameMode, Reply};

use super::script::{A, SECOND, all_succeed, with_file};
use crate::calls::{self, attr, make};
use crate::cluster::{Cluster, Config, META, ROOT};

fn list(net: &mut Cluster, ino: Ino, limit: u32) -> Vec<DirEntry> {
    let mut all: Vec<DirEntry> = Vec::new();
    loop {
        let cookie = all.last().map_or(Cookie::START, |entry| entry.cookie);
        let call = calls::read_dir(ino, cookie, limit);
        let Ok(Reply::Entries(entries)) = net.call(call) else {
            panic!("no entries")
        };
        if entries.is_empty() {
            return all;
        }
        all.extend(entries);
    }
}

#[test]
fn names_are_made_found_moved_and_removed() {
    let mut net = Cluster::seeded(1, 1);
    let dir = attr(net.call(make(ROOT, "d", FileKind::Directory))).ino;
    let file = attr(net.call(make(dir, "f", FileKind::Regular))).ino;
    let lookup = |name: &[u8]| calls::lookup(dir, name);
    assert_eq!(attr(net.call(lookup(b"f"))).ino, file);
    let rename = calls::rename((dir, "f"), (ROOT, "g"), RenameMode::Replace);
    assert_eq!(net.call(rename), Ok(Reply::Done));
    assert_eq!(net.call(lookup(b"f")), Err(FsError::NotFound));
    let link = Call::Link {
        ino: file,
        to_dir: dir,
        to_name: b"h".to_vec(),
    };
    assert_eq!(attr(net.call(link)).ino, file);
    let unlink = calls::unlink(dir, "h");
    assert_eq!(net.call(unlink.clone()), Ok(Reply::Done));
    assert_eq!(net.call(unlink), Err(FsError::NotFound));
    for number in 0..50_u8 {
        net.call(make(dir, format!("n{number}"), FileKind::Fifo))
            .unwrap();
    }
    assert_eq!(list(&mut net, dir, 7).len(), 52);
    assert_eq!(list(&mut net, dir, 1)[1].name, b"..");
    assert_eq!(
        net.call(calls::lookup(file, "x")),
        Err(FsError::NotDirectory)
    );
}

#[test]
fn retried_operations_take_effect_once() {
    for seed in 0..20 {
        let mut net = Cluster::seeded(1, seed);
        net.network.loss_percent = 25;
        for number in 0..30_u8 {
            let kind = if number % 2 == 0 {
                FileKind::Directory
            } else {
                FileKind::Fifo
            };
            let made = net.call(make(ROOT, number.to_string(), kind));
            assert!(made.is_ok(), "seed {seed}: {made:?}");
        }
        for number in 0..30_u8 {
            let name = number.to_string().into();
            let gone = net.call(match number % 2 {
                0 => Call::RemoveDir {
                    dir: ROOT,
                    name,
                    victim: None,
                },
                _ => Call::Unlink { dir: ROOT, name },
            });
            assert_eq!(gone, Ok(Reply::Done), "seed {seed}");
        }
    }
}

#[test]
fn refusals_correct_the_region_map() {
    let mut net = Cluster::seeded(1, 3);
    net.call(Call::GetAttr { ino: ROOT }).unwrap();
    for space in [Space::Meta, Space::Data] {
        for place in [PLACES / 4, PLACES / 4 * 3] {
            net.split_in(space, &[Place(place)]);
        }
    }
    net.move_leaders(|_, _| NodeId(1));
    net.publish_map();
    let before = net.now.mono;
    net.call(make(ROOT, "d", FileKind::Directory)).unwrap();
    assert!(
        net.now.mono.since(before) < Duration::from_millis(100),
        "no pauses"
    );
}

#[test]
fn an_unanswered_call_fails_at_the_deadline() {
    let mut net = Cluster::seeded(1, 4);
    net.call(Call::GetAttr { ino: ROOT }).unwrap();
    net.faults.partitioned = true;
    let before = net.now.mono;
    assert_eq!(net.call(Call::GetAttr { ino: ROOT }), Err(FsError::Io));
    assert_eq!(net.now.mono.since(before), CALL_DEADLINE);
}

#[test]
fn statfs_fails_at_the_deadline_without_a_master() {
    let mut net = Cluster::seeded(1, 4);
    net.faults.master_unreachable = true;
    let before = net.now.mono;
    assert_eq!(net.call(Call::StatFs), Err(FsError::Io));
    assert!(net.now.mono.since(before) < CALL_DEADLINE + SECOND);
}

#[test]
fn a_mount_finds_the_replicas_that_came_after_its_map() {
    let mut net = Cluster::new(Config::seeded(0, 4));
    let gone = NodeId(9);
    for line in &mut net.master.map {
        line.replicas.truncate(1);
        line.replicas[0].node = gone;
        line.leader = Some(gone);
    }
    net.faults.dead = Some(gone);
    net.mount(None);
    net.pass(SECOND);
    net.publish_map();
    let before = net.now.mono;
    net.call(Call::GetAttr { ino: ROOT }).unwrap();
    assert!(net.now.mono.since(before) < Duration::from_secs(2));
}

#[test]
fn more_calls_than_slots_wait() {
    let mut net = Cluster::seeded(1, 5);
    net.network.loss_percent = 10;
    let ids: Vec<_> = (0..300_u16)
        .map(|number| net.start(make(ROOT, number.to_string(), FileKind::Fifo)))
        .collect();
    assert!(all_succeed(&mut net, &ids));
    assert_eq!(net.count(Kind::Entry), 300);
}

/// P11: any number of calls to an unresponsive region end in time, and calls to another region do not wait for them.
#[test]
fn a_dead_region_leaves_slots_to_the_others() {
    let mut net = Cluster::seeded(1, 5);
    let mut number = 0_u8;
    let dir = loop {
        number += 1;
        let made = attr(net.call(make(ROOT, number.to_string(), FileKind::Directory)));
        if net.group_at(Space::Meta, made.ino.place()) != META {
            break made.ino;
        }
    };
    let group = net.group_at(Space::Meta, dir.place());
    net.region(group).node = None;
    let before = net.now.mono;
    let ids: Vec<_> = (0..200_u8)
        .map(|number| net.start(make(dir, number.to_string(), FileKind::Fifo)))
        .collect();
    net.call(make(ROOT, "there", FileKind::Fifo)).unwrap();
    assert!(net.now.mono.since(before) < Duration::from_millis(100));
    net.pass(CALL_DEADLINE);
    for id in ids {
        assert_eq!(net.outcome(id).unwrap(), Err(FsError::Io));
    }
}

fn set_lock(ino: Ino, wait: bool) -> Call {
    let lock = calls::range(0, 9, LockKind::Exclusive);
    calls::set_lock(ino, A, lock, wait)
}

#[test]
fn a_blocked_lock_waits_and_can_be_interrupted() {
    let mut net = Cluster::seeded(2, 6);
    let ino = attr(net.call(make(ROOT, "l", FileKind::Regular))).ino;
    let owner = A;
    let set = |wait| set_lock(ino, wait);
    assert_eq!(net.call(set(false)), Ok(Reply::Done));
    assert_eq!(net.call_on(1, set(false)), Err(FsError::WouldBlock));
    let waiting = net.start_on(1, set(true));
    net.pass(Duration::from_secs(2));
    assert!(!net.has_finished(waiting));
    net.input_on(1, Input::Cancel { id: waiting });
    net.pass(SECOND);
    assert_eq!(net.outcome(waiting).unwrap(), Err(FsError::Interrupted));
    let waiting = net.start_on(1, set(true));
    net.pass(SECOND);
    net.call(calls::unlock(ino, owner, 0, u64::MAX)).unwrap();
    net.pass(SECOND);
    assert_eq!(net.outcome(waiting).unwrap(), Ok(Reply::Done));
}

/// P8: locks end with the descriptor. An owner ID is reused at once, so a late release must not undo its new locks.
#[test]
fn a_timed_out_unlock_is_retried_before_the_owner_locks_again() {
    let (mut net, (ino, handle)) = with_file(2, 7);
    let owner = A;
    let set = set_lock(ino, false);
    assert_eq!(net.call(set.clone()), Ok(Reply::Done));
    net.faults.nodes_unreachable = true;
    let flush = Call::Flush { ino, handle, owner };
    assert_eq!(net.call(flush), Err(FsError::Io), "the unlock times out");
    let again = net.start(set.clone());
    net.faults.nodes_unreachable = false;
    assert_eq!(net.call_on(1, set.clone()), Err(FsError::WouldBlock));
    net.pass(Duration::from_secs(40));
    assert_eq!(net.outcome(again).unwrap(), Ok(Reply::Done));
    net.pass(Duration::from_secs(40));
    assert_eq!(
        net.call_on(1, set),
        Err(FsError::WouldBlock),
        "it is not undone"
    );
}
