//! What happens to uncommitted data when a lease expires or is lost.

use std::time::Duration;

use polyfs_schema::attr::SetAttr;
use polyfs_schema::error::FsError;
use polyfs_schema::ids::SessionId;
use polyfs_schema::limits::{LEASE_RENEWAL, LEASE_TERM, SESSION_RENEWAL};
use polyfs_schema::request::LeaseKind;
use polyfs_schema::request::Space;
use polyfs_schema::vfs::{AllocateMode, Call, LockOwner, OpenFlags, Reply};

use super::script::{
    BOTH, DATA_LOST, SECOND, as_rival, end, expire_session, open, read, rewrite, start_sync, sync,
    take_over, with_content, with_file, write,
};
use crate::calls;
use crate::cluster::{Cluster, ROOT};

#[test]
fn a_lost_lease_with_changed_content_is_reported_once() {
    let (mut net, file) = with_file(1, 8);
    write(&mut net, 0, file, 0, b"mine");
    take_over(&mut net, file.0, rewrite);
    let fsync = calls::fsync(file.0, Some(file.1));
    assert_eq!(net.call(fsync.clone()), Err(FsError::Io));
    let flush = calls::flush(file, LockOwner(1));
    assert_eq!(net.call(flush.clone()), Err(FsError::Io));
    assert_eq!(net.call(flush), Ok(Reply::Done));
    assert_eq!(net.call(fsync), Ok(Reply::Done));
    assert_eq!(read(&mut net, 0, file, 0, 10).len(), 0);
}

/// A write-back is applied but its response is lost, then another mount takes the file over and empties it. The first
/// mount must stop reporting its own size (rough seed 2620).
#[test]
fn a_fenced_mount_reports_the_size_that_others_have_left() {
    let (mut net, (ino, handle)) = with_file(1, 8);
    write(&mut net, 0, (ino, handle), 0, b"mine");
    take_over(&mut net, ino, rewrite);
    let shown = net.call(Call::GetAttr { ino });
    assert!(
        matches!(&shown, Ok(Reply::Attr(attr)) if attr.size == 0),
        "{shown:?}"
    );
}

/// The mount's own chmod raises the inode's change counter, which must not discard its writes (calm seed 45).
#[test]
fn a_lost_lease_with_changed_attributes_loses_nothing() {
    let (mut net, file) = with_file(2, 8);
    write(&mut net, 0, file, 0, b"mine");
    let chmod = calls::set_attr(
        file.0,
        SetAttr {
            mode: Some(0o600),
            ..SetAttr::default()
        },
    );
    net.call(chmod.clone()).expect("chmod");
    write(&mut net, 0, file, 4, b" and mine");
    take_over(&mut net, file.0, |net, rival, _| {
        net.call_on(rival, chmod).unwrap();
    });
    sync(&mut net, 0, file.0);
    assert_eq!(&read(&mut net, 0, file, 0, 20)[..], b"mine and mine");
}

/// P8: a mount with dirty data reacquires its exclusive lease even for a read. A shared one would admit other readers.
#[test]
fn dirty_data_reacquires_the_exclusive_lease() {
    let (mut net, file) = with_content(2, 15, b"old");
    net.faults.partitioned = true;
    net.pass(LEASE_TERM - LEASE_RENEWAL - Duration::from_millis(100));
    write(&mut net, 0, file, 0, b"new");
    net.pass(Duration::from_millis(800));
    as_rival(&mut net, file.0, |_, _, _| {});
    net.faults.partitioned = false;
    assert_eq!(&read(&mut net, 0, file, 0, 9)[..], b"new");
    let ours = net.trace.lease(0, file.0);
    assert_eq!(ours, Some(LeaseKind::Exclusive));
    let theirs = open(&mut net, 1, file.0, BOTH);
    assert_eq!(&read(&mut net, 1, theirs, 0, 9)[..], b"new");
}

/// P8: a call that was partly applied before the lease was lost is not restarted over another mount's writes.
#[test]
fn a_partly_applied_call_is_not_repeated_over_other_writes() {
    let (mut net, file) = with_content(1, 20, &[1; 39_000]);
    let zero = calls::allocate(file, 0, 4096, AllocateMode::Zero);
    let id = net.start(zero);
    let begun = |net: &Cluster| net.chunk()[0] == 0;
    assert!(net.run_until(SECOND, begun));
    take_over(&mut net, file.0, |net, rival, file| {
        write(net, rival, file, 0, b"theirs")
    });
    net.pass(Duration::from_secs(10));
    assert_eq!(net.outcome(id).unwrap(), Err(FsError::Io));
    assert_eq!(&read(&mut net, 0, file, 0, 6)[..], b"theirs");
}

/// P9: an idle file that is open when its session ends must be kept for the next session if another mount unlinks it.
#[test]
fn the_next_session_reacquires_the_leases_of_open_files() {
    let (mut net, file) = with_file(1, 3);
    expire_session(&mut net);
    net.trace.clear();
    net.pass(SESSION_RENEWAL * 2);
    assert_eq!(net.clients[0].session_id(), Some(SessionId(2)));
    let held = net.trace.lease(0, file.0);
    assert_eq!(held, Some(LeaseKind::Exclusive));
}

/// P8: late responses about an ended session, from regions or the master, do not end the next session.
#[test]
fn a_session_ends_once() {
    for seed in 0..200 {
        let mut net = Cluster::seeded(1, seed);
        // Wait until the session's renewal is about due.
        net.pass(SESSION_RENEWAL - Duration::from_millis(seed % 8));
        net.end_session(0);
        let ids =
            Vec::from_iter((0..20).map(|number| net.start(calls::lookup(ROOT, [b'a' + number]))));
        net.pass(SECOND);
        for id in ids {
            assert_eq!(net.outcome(id), Some(Err(FsError::NotFound)));
        }
        assert_eq!(net.master.sessions(), 2, "seed {seed}");
    }
}

#[test]
fn an_expired_lease_is_not_used() {
    let (mut net, file) = with_content(1, 11, b"old");
    take_over(&mut net, file.0, |net, rival, file| {
        write(net, rival, file, 0, b"new")
    });
    net.pass(SECOND);
    assert_eq!(&read(&mut net, 0, file, 0, 10)[..], b"new");
}

/// Parts of a failed write may lie beyond the end of the file, and must not appear when it grows.
#[test]
fn a_failed_write_is_fenced_while_the_file_stays_open() {
    let (mut net, file) = with_content(1, 7, &[1; 39_000]);
    let fence = net.inode(file.0).fence;
    write(&mut net, 0, file, 39_000, &[2; 39_000]);
    net.faults.data_response = DATA_LOST;
    let syncing = start_sync(&mut net, file.0);
    assert_eq!(end(&mut net, syncing), Err(FsError::Io));
    net.faults.data_response = None;
    net.pass(Duration::from_secs(5));
    assert!(net.inode(file.0).fence > fence);
}

/// This holds even if the lease is recalled meanwhile: under a later lease, the write would be fenced.
#[test]
fn writes_after_a_lost_write_are_saved() {
    for seed in 100..150 {
        let (mut net, file) = with_content(2, seed, &[1; 39_000]);
        write(&mut net, 0, file, 0, b"lost");
        net.faults.data_response = DATA_LOST;
        let syncing = start_sync(&mut net, file.0);
        write(&mut net, 0, file, 6000, b"later");
        let look = Call::Open {
            ino: file.0,
            flags: OpenFlags {
                write: false,
                ..BOTH
            },
        };
        let opening = net.start_on(1, look);
        assert_eq!(end(&mut net, syncing), Err(FsError::Io), "seed {seed}");
        net.faults.data_response = None;
        assert!(net.finishes_within(Duration::from_secs(20), opening));
        let Ok(Reply::Opened(handle)) = net.outcome(opening).unwrap() else {
            panic!("seed {seed}: {:?}", net.outcome(opening).unwrap());
        };
        let found = read(&mut net, 1, (file.0, handle), 6000, 5);
        assert_eq!(&found[..], b"later", "seed {seed}");
    }
}

/// P8: a region may gain replicas while this mount sends it no request. If its first node then dies, the mount must
/// find the next leader to reclaim its leases, or that leader grants them to others.
#[test]
fn an_idle_lease_holder_learns_of_new_replicas() {
    let (mut net, file) = with_file(1, 3);
    let group = net.group_at(Space::Meta, file.0.place());
    let replicas = |net: &Cluster| net.clients[0].replica_nodes(group).len();
    for line in &mut net.master.map {
        line.replicas.truncate(1);
    }
    net.master.map_version += 1;
    net.pass(SESSION_RENEWAL * 2);
    assert_eq!(replicas(&net), 1);
    net.publish_map();
    net.pass(SESSION_RENEWAL * 2);
    assert_eq!(replicas(&net), 3);
}
