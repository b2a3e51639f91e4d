//! What happens to uncommitted data when a lease expires or is lost.

use std::time::Duration;

use bytes::Bytes;
use polyfs_schema::attr::SetAttr;
use polyfs_schema::error::FsError;
use polyfs_schema::ids::SessionId;
use polyfs_schema::limits::{LEASE_RENEWAL, LEASE_TERM, SESSION_RENEWAL};
use polyfs_schema::request::LeaseKind;
use polyfs_schema::request::Space;
use polyfs_schema::vfs::{AllocateMode, Call, LockOwner, OpenFlags, Reply};

use super::cluster::ROOT;
use super::content::{BOTH, create, end, open, read, start_sync, sync, write};
use super::harness::Net;

#[test]
fn a_lost_lease_with_changed_content_is_reported_once() {
    let mut net = Net::new(1, 8);
    let file = create(&mut net, 0);
    write(&mut net, 0, file, 0, b"mine");
    net.lose_leases(|cluster| cluster.change_content(file.0));
    let fsync = Call::Sync {
        ino: file.0,
        handle: Some(file.1),
        data_only: false,
    };
    assert_eq!(net.call(0, fsync.clone()), Err(FsError::Io));
    let flush = Call::Flush {
        ino: file.0,
        handle: file.1,
        owner: LockOwner(1),
    };
    assert_eq!(net.call(0, flush.clone()), Err(FsError::Io));
    assert_eq!(net.call(0, flush), Ok(Reply::Done));
    assert_eq!(net.call(0, fsync), Ok(Reply::Done));
    assert_eq!(read(&mut net, 0, file, 0, 10).len(), 0);
}

/// A write-back is applied but its response is lost, then another mount takes the file over and empties it. The first
/// mount must stop reporting its own size (rough seed 2620).
#[test]
fn a_fenced_mount_reports_the_size_that_others_have_left() {
    let mut net = Net::new(1, 8);
    let (ino, handle) = create(&mut net, 0);
    write(&mut net, 0, (ino, handle), 0, b"mine");
    net.lose_leases(|cluster| {
        cluster.change_content(ino);
        let attr = &mut cluster.inodes.get_mut(&ino).unwrap().attr;
        attr.fence.0 += 1;
        attr.change += 2;
    });
    let shown = net.call(0, Call::GetAttr { ino });
    assert!(
        matches!(&shown, Ok(Reply::Attr(attr)) if attr.size == 0),
        "{shown:?}"
    );
}

/// The mount's own chmod raises the inode's change counter, which must not discard its writes (calm seed 45).
#[test]
fn a_lost_lease_with_changed_attributes_loses_nothing() {
    let mut net = Net::new(2, 8);
    let file = create(&mut net, 0);
    write(&mut net, 0, file, 0, b"mine");
    let chmod = Call::SetAttr {
        ino: file.0,
        set: SetAttr {
            mode: Some(0o600),
            ..SetAttr::default()
        },
        size: None,
        handle: None,
    };
    net.call(0, chmod.clone()).expect("chmod");
    write(&mut net, 0, file, 4, b" and mine");
    net.lose_leases(|cluster| cluster.inodes.get_mut(&file.0).unwrap().attr.change += 1);
    sync(&mut net, 0, file.0);
    assert_eq!(&read(&mut net, 0, file, 0, 20)[..], b"mine and mine");
}

/// P8: a mount with dirty data reacquires its exclusive lease even for a read. A shared one would admit other readers.
#[test]
fn dirty_data_reacquires_the_exclusive_lease() {
    let mut net = Net::new(2, 15);
    let file = create(&mut net, 0);
    write(&mut net, 0, file, 0, b"old");
    sync(&mut net, 0, file.0);
    net.partitioned = true;
    net.pass(LEASE_TERM - LEASE_RENEWAL - Duration::from_millis(100));
    write(&mut net, 0, file, 0, b"new");
    net.pass(Duration::from_millis(800));
    net.cluster.drop_leases();
    net.partitioned = false;
    assert_eq!(&read(&mut net, 0, file, 0, 9)[..], b"new");
    let ours = net.cluster.held_by(SessionId(1), file.0);
    assert_eq!(ours, Some(LeaseKind::Exclusive));
    let theirs = open(&mut net, 1, file.0, BOTH);
    assert_eq!(&read(&mut net, 1, (file.0, theirs), 0, 9)[..], b"new");
}

/// P8: a call that was partly applied before the lease was lost is not restarted over another mount's writes.
#[test]
fn a_partly_applied_call_is_not_repeated_over_other_writes() {
    let mut net = Net::new(1, 20);
    let file = create(&mut net, 0);
    write(&mut net, 0, file, 0, &[1; 9000]);
    sync(&mut net, 0, file.0);
    let zero = Call::Allocate {
        ino: file.0,
        handle: file.1,
        offset: 0,
        len: 4096,
        mode: AllocateMode::Zero,
    };
    let id = net.start(0, zero);
    let begun = |net: &Net| net.cluster.chunks.values().any(|chunk| chunk[0] == 0);
    assert!(net.run_until(Duration::from_secs(1), begun));
    net.lose_leases(|cluster| {
        let chunk = cluster.chunks.values_mut().next().expect("one chunk");
        chunk[..6].copy_from_slice(b"theirs");
        cluster.change_content(file.0);
    });
    net.pass(Duration::from_secs(10));
    assert_eq!(net.outcomes[&(0, id)], Err(FsError::Io));
    assert_eq!(&read(&mut net, 0, file, 0, 6)[..], b"theirs");
}

/// P9: an idle file that is open when its session ends must be kept for the next session if another mount unlinks it.
#[test]
fn the_next_session_reacquires_the_leases_of_open_files() {
    let mut net = Net::new(1, 3);
    let file = create(&mut net, 0);
    net.cluster.end_session(SessionId(1));
    net.cluster.drop_leases();
    net.pass(SESSION_RENEWAL * 2);
    let held = net.cluster.held_by(SessionId(2), file.0);
    assert_eq!(held, Some(LeaseKind::Exclusive));
}

/// P8: late responses about an ended session, from regions or the master, do not end the next session.
#[test]
fn a_session_ends_once() {
    for seed in 0..200 {
        let mut net = Net::new(1, seed);
        // Wait until the session's renewal is about due.
        net.pass(SESSION_RENEWAL - Duration::from_millis(seed % 8));
        net.cluster.end_session(SessionId(1));
        for number in 0..20_u8 {
            let name = vec![number];
            net.start(0, Call::Lookup { dir: ROOT, name });
        }
        net.pass(Duration::from_secs(1));
        let found = net.outcomes.values();
        assert_eq!(
            found
                .filter(|found| **found == Err(FsError::NotFound))
                .count(),
            20
        );
        assert_eq!(net.cluster.sessions.len(), 2, "seed {seed}");
    }
}

#[test]
fn an_expired_lease_is_not_used() {
    let mut net = Net::new(1, 11);
    let file = create(&mut net, 0);
    write(&mut net, 0, file, 0, b"old");
    sync(&mut net, 0, file.0);
    net.lose_leases(|cluster| {
        cluster.change_content(file.0);
        let inode = cluster.inodes.get_mut(&file.0).unwrap();
        inode.inline = Some(Bytes::from_static(b"new"));
    });
    net.pass(Duration::from_secs(1));
    assert_eq!(&read(&mut net, 0, file, 0, 10)[..], b"new");
}

/// Parts of a failed write may lie beyond the end of the file, and must not appear when it grows.
#[test]
fn a_failed_write_is_fenced_while_the_file_stays_open() {
    let mut net = Net::new(1, 7);
    let file = create(&mut net, 0);
    write(&mut net, 0, file, 0, &[1; 9000]);
    sync(&mut net, 0, file.0);
    let fence = net.cluster.inodes[&file.0].attr.fence;
    write(&mut net, 0, file, 9000, &[2; 9000]);
    net.cluster.data_lost = true;
    let syncing = start_sync(&mut net, file.0);
    assert_eq!(end(&mut net, syncing), Err(FsError::Io));
    net.cluster.data_lost = false;
    net.pass(Duration::from_secs(5));
    assert!(net.cluster.inodes[&file.0].attr.fence > fence);
}

/// This holds even if the lease is recalled meanwhile: under a later lease, the write would be fenced.
#[test]
fn writes_after_a_lost_write_are_saved() {
    for seed in 100..150 {
        let mut net = Net::new(2, seed);
        let file = create(&mut net, 0);
        write(&mut net, 0, file, 0, &[1; 9000]);
        sync(&mut net, 0, file.0);
        write(&mut net, 0, file, 0, b"lost");
        net.cluster.data_lost = true;
        let syncing = start_sync(&mut net, file.0);
        write(&mut net, 0, file, 6000, b"later");
        let look = Call::Open {
            ino: file.0,
            flags: OpenFlags {
                write: false,
                ..BOTH
            },
        };
        let opening = net.start(1, look);
        assert_eq!(end(&mut net, syncing), Err(FsError::Io), "seed {seed}");
        net.cluster.data_lost = false;
        let over = |net: &Net| net.outcomes.contains_key(&(1, opening));
        assert!(net.run_until(Duration::from_secs(20), over));
        let Ok(Reply::Opened(handle)) = net.outcomes[&(1, opening)] else {
            panic!("seed {seed}: {:?}", net.outcomes[&(1, opening)]);
        };
        let found = read(&mut net, 1, (file.0, handle), 6000, 5);
        assert_eq!(&found[..], b"later", "seed {seed}");
    }
}

/// P8: a region may gain replicas while this mount sends it no request. If its first node then dies, the mount must
/// find the next leader to reclaim its leases, or that leader grants them to others.
#[test]
fn an_idle_lease_holder_learns_of_new_replicas() {
    let mut net = Net::new(1, 3);
    let file = create(&mut net, 0);
    let group = net.line(Space::Meta, file.0.place()).group;
    let replicas = |net: &Net| net.clients[0].replica_nodes(group).len();
    for line in &mut net.cluster.map_for_clients {
        line.replicas.truncate(1);
    }
    net.cluster.map_version += 1;
    net.pass(SESSION_RENEWAL * 2);
    assert_eq!(replicas(&net), 1);
    net.cluster.map_for_clients = net.cluster.lines.clone();
    net.cluster.map_version += 1;
    net.pass(SESSION_RENEWAL * 2);
    assert_eq!(replicas(&net), 3);
}
