//! Leases that ran out or were lost: what becomes of what was not yet committed.

use alloc::vec;
use core::time::Duration;

use bytes::Bytes;
use polyfs_schema::attr::SetAttr;
use polyfs_schema::error::FsError;
use polyfs_schema::ids::SessionId;
use polyfs_schema::limits::{LEASE_RENEWAL, LEASE_TERM, SESSION_RENEWAL};
use polyfs_schema::request::LeaseKind;
use polyfs_schema::vfs::{AllocateMode, Call, LockOwner, OpenFlags, Reply};

use super::cluster::ROOT;
use super::content::{BOTH, create, end, open, read, start_sync, sync, write};
use super::harness::Net;

#[test]
fn a_lost_lease_with_changed_content_is_told_once() {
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

/// Rough seed 2620: a write-back was carried out and not answered, another mount took the file over and emptied it. The first
/// went on showing its own size.
#[test]
fn who_was_taken_over_shows_the_size_that_others_have_left() {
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

/// Calm seed 45: the mount's own chmod raised the inode's change number, and what it had written was given up.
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

/// P8: who has unsaved bytes asks for all that it held, whatever it is about to do: with less, others come in beside them.
#[test]
fn who_has_unsaved_bytes_takes_back_all_it_held() {
    let mut net = Net::new(2, 15);
    let file = create(&mut net, 0);
    write(&mut net, 0, file, 0, b"old");
    sync(&mut net, 0, file.0);
    net.cut_off = true;
    net.pass(LEASE_TERM - LEASE_RENEWAL - Duration::from_millis(100));
    write(&mut net, 0, file, 0, b"new");
    net.pass(Duration::from_millis(800));
    net.cluster.drop_leases();
    net.cut_off = false;
    assert_eq!(&read(&mut net, 0, file, 0, 9)[..], b"new");
    let ours = net.cluster.held_by(SessionId(1), file.0);
    assert_eq!(ours, Some(LeaseKind::Exclusive));
    let theirs = open(&mut net, 1, file.0, BOTH);
    assert_eq!(&read(&mut net, 1, (file.0, theirs), 0, 9)[..], b"new");
}

/// P8: what was carried out in part before a lease was lost is not begun again over what others have done since.
#[test]
fn half_of_a_call_is_not_done_again_over_others_bytes() {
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

/// P9: a file that is open when its session ends, and is not used, is kept for the next session if somebody unlinks it.
#[test]
fn the_next_session_is_made_known_where_files_are_open() {
    let mut net = Net::new(1, 3);
    let file = create(&mut net, 0);
    net.cluster.end_session(SessionId(1));
    net.cluster.drop_leases();
    net.pass(SESSION_RENEWAL * 2);
    let held = net.cluster.held_by(SessionId(2), file.0);
    assert_eq!(held, Some(LeaseKind::Exclusive));
}

/// P8: what is still said of a session that has ended, by regions and by the master, does not end the next one.
#[test]
fn a_session_ends_once() {
    for seed in 0..200 {
        let mut net = Net::new(1, seed);
        // About when the session is to be renewed.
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
fn a_lease_that_ran_out_is_not_used() {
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

/// Parts of it may be there beyond the end, and must not appear when the file grows.
#[test]
fn what_failed_is_shut_out_though_the_file_stays_open() {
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

/// Also when somebody wants the lease meanwhile: under a later one they would be behind a fence.
#[test]
fn what_was_written_after_bytes_that_are_lost_is_saved() {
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

/// P8: a region grew while this mount asked it nothing, and then its first node died: the next leader, who was elsewhere, was
/// never told what was held here, and gave it to others.
#[test]
fn who_only_holds_leases_learns_where_the_next_leaders_may_be() {
    let mut net = Net::new(1, 3);
    let file = create(&mut net, 0);
    let group = net.clients[0].parts.regions.meta_group(file.0).unwrap();
    let replicas = |net: &Net| net.clients[0].parts.regions.replicas(group).count();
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
