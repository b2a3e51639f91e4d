//! The requests that it takes to pass a file from one mount to another.

use bytes::Bytes;
use polyfs_schema::level::Level;
use polyfs_schema::place::Ino;
use polyfs_schema::request::RecallKind;
use polyfs_schema::vfs::{Call, LockKind, LockOwner, OpenFlags};

use crate::calls::{self, File};
use crate::cluster::{Cluster, Config, ROOT};

/// Mount 0 has the file open.
fn setup() -> (Cluster, File) {
    let mut cluster = Cluster::new(Config::two_mounts(Level::BASE));
    let file = calls::created(cluster.call(calls::create(ROOT, "log")));
    (cluster, file)
}

fn append(cluster: &mut Cluster, mount: usize, file: File) {
    let write = calls::write(file, None, Bytes::from_static(b"x"));
    cluster.call_on(mount, write).unwrap();
}

/// The kernel's calls for an open, an append and a close. Returns the size that the path walk saw.
fn take_turn(cluster: &mut Cluster, mount: usize) -> u64 {
    let lookup = Call::Lookup {
        dir: ROOT,
        name: "log".into(),
    };
    let found = calls::attr(cluster.call_on(mount, lookup));
    let (ino, flags) = (found.ino, OpenFlags::READ_WRITE);
    cluster.call_on(mount, Call::GetAttr { ino }).unwrap();
    let handle = calls::opened(cluster.call_on(mount, Call::Open { ino, flags }));
    append(cluster, mount, (ino, handle));
    cluster
        .call_on(mount, calls::release((ino, handle)))
        .unwrap();
    found.size
}

#[test]
fn a_file_that_mounts_write_in_turn_is_passed_on_when_it_is_closed() {
    let (mut cluster, file) = setup();
    cluster.call(calls::release(file)).unwrap();
    let mut turn = |mount, size| {
        cluster.trace.clear();
        assert_eq!(take_turn(&mut cluster, mount), size);
        cluster.pass_millis(5);
        (cluster.trace.recalls.clone(), cluster.trace.sent.len())
    };
    // The first turns introduce the sessions, and show that both write.
    let costs = Vec::from_iter((0..8).map(|size| turn(usize::from(size % 2 == 1), size)));
    // The lookup, the request for the lease, the acknowledgement of the view's recall, the write and the return.
    assert_eq!(costs[4..], vec![(vec![RecallKind::View], 5); 4]);
    // Once it is alone, a mount keeps the lease.
    turn(1, 8);
    assert_eq!(turn(1, 9), (vec![], 1));
}

/// Opens, locks, writes and closes the file. Returns the round trips until it has both the lock and the lease.
fn take_locked_turn(cluster: &mut Cluster, mount: usize, ino: Ino) -> u128 {
    let (owner, flags) = (LockOwner(1), OpenFlags::READ_WRITE);
    cluster.call_on(mount, Call::GetAttr { ino }).unwrap();
    let handle = calls::opened(cluster.call_on(mount, Call::Open { ino, flags }));
    let (file, began) = ((ino, handle), cluster.now.mono);
    let lock = calls::set_lock(ino, owner, calls::range(0, 9, LockKind::Exclusive), true);
    cluster.call_on(mount, lock).unwrap();
    (cluster.call_on(mount, Call::Revalidate { ino, handle })).unwrap();
    let round_trips = cluster.now.mono.since(began).as_millis();
    append(cluster, mount, file);
    cluster.call_on(mount, calls::flush(file, owner)).unwrap();
    cluster.call_on(mount, calls::release(file)).unwrap();
    cluster.pass_millis(5);
    round_trips
}

#[test]
fn a_lease_that_was_passed_on_is_requested_together_with_the_lock() {
    let (mut cluster, file) = setup();
    cluster.call(calls::release(file)).unwrap();
    let trips = Vec::from_iter((0..8).map(|turn| take_locked_turn(&mut cluster, turn % 2, file.0)));
    assert_eq!(trips[4..], [2; 4], "{trips:?}");
}

#[test]
fn an_open_file_keeps_its_lease_when_another_mount_stats_it() {
    let (mut cluster, file @ (ino, _)) = setup();
    append(&mut cluster, 0, file);
    assert_eq!(
        calls::attr(cluster.call_on(1, Call::GetAttr { ino })).size,
        1
    );
    cluster.trace.clear();
    append(&mut cluster, 0, file);
    assert_eq!(
        cluster.trace.queries(),
        0,
        "the lease was returned although a mapping may be dirty"
    );
}

#[test]
fn a_closed_file_keeps_its_pages_until_another_mount_writes() {
    for is_written in [false, true] {
        let (mut cluster, file @ (ino, _)) = setup();
        append(&mut cluster, 0, file);
        cluster.call(calls::release(file)).unwrap();
        cluster.call_on(1, Call::GetAttr { ino }).unwrap();
        if is_written {
            take_turn(&mut cluster, 1);
            cluster.call(Call::GetAttr { ino }).unwrap();
        }
        let flags = OpenFlags {
            write: false,
            ..OpenFlags::READ_WRITE
        };
        let handle = calls::opened(cluster.call(Call::Open { ino, flags }));
        assert_eq!(
            cluster.clients[0].keeps_pages(cluster.now, handle),
            !is_written
        );
    }
}

#[test]
fn a_file_that_is_opened_from_its_view_outlives_an_unlink() {
    let (mut cluster, file @ (ino, _)) = setup();
    cluster.call(calls::release(file)).unwrap();
    take_turn(&mut cluster, 1);
    cluster.call(Call::GetAttr { ino }).unwrap();
    cluster.trace.clear();
    let flags = OpenFlags::READ_WRITE;
    let handle = calls::opened(cluster.call(Call::Open { ino, flags }));
    assert_eq!(cluster.trace.queries(), 0);
    cluster.call_on(1, calls::unlink(ROOT, "log")).unwrap();
    cluster.pass_millis(30_000);
    assert_eq!(
        calls::data(cluster.call(calls::read((ino, handle), 0, 9))),
        "x"
    );
}

#[test]
fn a_mount_that_only_polls_a_lock_takes_the_holders_lease_at_most_once() {
    let (mut cluster, (ino, first)) = setup();
    cluster.call(calls::release((ino, first))).unwrap();
    for turn in 0..6 {
        take_locked_turn(&mut cluster, turn % 2, ino);
    }
    let (owner, flags) = (LockOwner(1), OpenFlags::READ_WRITE);
    let lock = calls::set_lock(ino, owner, calls::range(0, 9, LockKind::Exclusive), false);
    let open = |cluster: &mut Cluster, mount| {
        (
            ino,
            calls::opened(cluster.call_on(mount, Call::Open { ino, flags })),
        )
    };
    let held = open(&mut cluster, 0);
    cluster.call(lock.clone()).unwrap();
    let mut lost = 0;
    for _ in 0..6 {
        append(&mut cluster, 0, held);
        cluster.trace.clear();
        let polled = open(&mut cluster, 1);
        cluster.call_on(1, lock.clone()).unwrap_err();
        cluster.pass_millis(10);
        cluster.call_on(1, calls::release(polled)).unwrap();
        lost += usize::from(cluster.trace.recalls.contains(&RecallKind::Release));
    }
    assert!(lost <= 1, "{lost} times");
}
