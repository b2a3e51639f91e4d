//! When the kernel may keep a file's cached pages, and how writes through memory mappings are saved.

use polyfs_schema::attr::SetAttr;
use polyfs_schema::error::FsError;
use polyfs_schema::limits::LEASE_TERM;
use polyfs_schema::request::{LeaseKind, MetaQuery, RecallKind};
use polyfs_schema::vfs::{Call, OpenFlags, Outcome, Reply, SeekWhat};

use super::script::{
    BOTH, forge_recall, lose_lease, open, read, sync, take_over, with_content, with_file, write,
};
use crate::calls::{self, File, attr};
use crate::cluster::Cluster;

fn close(net: &mut Cluster, client: usize, (ino, handle): File) {
    let owner = polyfs_schema::vfs::LockOwner(1);
    let flush = Call::Flush { ino, handle, owner };
    assert_eq!(net.call_on(client, flush), Ok(Reply::Done));
    let release = calls::release((ino, handle));
    assert_eq!(net.call_on(client, release), Ok(Reply::Done));
}

fn keeps(net: &Cluster, client: usize, (_, handle): File) -> bool {
    net.clients[client].keeps_pages(net.now, handle)
}

#[test]
fn pages_are_kept_from_first_use_until_another_mount_writes() {
    let (mut net, (ino, handle)) = with_content(2, 1, b"mine");
    close(&mut net, 0, (ino, handle));
    let again = open(&mut net, 0, ino, BOTH);
    assert!(keeps(&net, 0, again), "only this mount wrote");

    let theirs = open(&mut net, 1, ino, BOTH);
    assert!(
        !keeps(&net, 1, theirs),
        "the state of its kernel is unknown"
    );
    assert_eq!(&read(&mut net, 1, theirs, 0, 9)[..], b"mine");
    // The first open got no lease, because the other mount held it, so it proves nothing about the kernel's pages.
    let more = open(&mut net, 1, ino, BOTH);
    assert!(!keeps(&net, 1, more), "its kernel has yet to open the file");
    assert_eq!(&read(&mut net, 1, more, 0, 9)[..], b"mine");
    let more = open(&mut net, 1, ino, BOTH);
    assert!(keeps(&net, 1, more), "its kernel has opened the file");
    write(&mut net, 1, theirs, 0, b"your");
    sync(&mut net, 1, ino);

    assert!(!keeps(&net, 0, again), "recalled");
    assert_eq!(&read(&mut net, 0, again, 0, 9)[..], b"your");
    let later = open(&mut net, 0, ino, BOTH);
    assert!(!keeps(&net, 0, later), "another mount wrote");
    assert_eq!(&read(&mut net, 0, later, 0, 9)[..], b"your");
    let last = open(&mut net, 0, ino, BOTH);
    assert!(keeps(&net, 0, last));
}

#[test]
fn revalidation_sends_no_request_while_the_lease_lasts() {
    let (mut net, file) = with_file(2, 2);
    write(&mut net, 0, file, 0, b"hello");
    let look = |handle| Call::Revalidate {
        ino: file.0,
        handle,
    };
    let before = net.now.mono;
    assert_eq!(attr(net.call(look(file.1))).size, 5);
    assert_eq!(net.now.mono, before, "answered at once");
    // Another mount extends the file, which a reader must notice.
    let theirs = open(&mut net, 1, file.0, BOTH);
    write(&mut net, 1, theirs, 5, b" world");
    sync(&mut net, 1, file.0);
    // Whatever the times were set to, the kernel first sees a different mtime, then the true one.
    let first = attr(net.call(look(file.1)));
    let then = attr(net.call(look(file.1)));
    assert_eq!((first.size, then.size), (11, 11));
    assert_ne!(first.mtime, then.mtime);
    assert_eq!(then.mtime, net.inode(file.0).mtime);
}

fn save_page(net: &mut Cluster, client: usize, file: File, page: &[u8]) -> Outcome {
    net.call_on(client, calls::write_mapped(file, page))
}

/// A leader dies. Its successor is elected after the lease has expired, but still counts it as held. Only the kernel
/// knows of a store through a mapping, until another mount requests the file.
#[test]
fn a_mapped_page_is_saved_on_recall_even_after_the_lease_expired() {
    for seed in 0..20 {
        let (mut net, file) = with_content(2, seed, b"abc");
        assert_eq!(&read(&mut net, 0, file, 0, 9)[..], b"abc");
        net.dirty_page = Some(calls::write_mapped(file, b"Abc"));
        net.faults.partitioned = true;
        net.pass(LEASE_TERM * 2);
        net.faults.partitioned = false;

        let theirs = open(&mut net, 1, file.0, BOTH);
        let found = read(&mut net, 1, theirs, 0, 9);
        assert_eq!(&found[..], b"Abc", "seed {seed}");
    }
}

/// The mount was fenced, and the leader then granted it a shared lease with a lookup, which it could not use. If it
/// requested the exclusive lease before releasing that one, it would queue behind the mount that waits for the release.
#[test]
fn a_shared_lease_is_released_at_once_despite_mapped_pages() {
    let (mut net, file) = with_content(2, 5, b"abc");
    assert_eq!(&read(&mut net, 0, file, 0, 9)[..], b"abc");
    lose_lease(&mut net, file.0);
    let open_shared = MetaQuery::Open {
        ino: file.0,
        lease: LeaseKind::Shared,
        patient: true,
        held: None,
    };
    let session = net.clients[0].session_id().expect("it is open");
    net.query_as(session, file.0.place(), open_shared);

    let theirs = open(&mut net, 1, file.0, BOTH);
    write(&mut net, 1, theirs, 0, b"Abc");
    assert_eq!(&read(&mut net, 1, theirs, 0, 9)[..], b"Abc");
}

/// The mounts change different bytes of one page. The older page would undo what the other mount has synced.
#[test]
fn a_stale_mapped_page_does_not_overwrite_newer_data() {
    let (mut net, file) = with_content(2, 3, b"abc");
    assert_eq!(&read(&mut net, 0, file, 0, 9)[..], b"abc");
    take_over(&mut net, file.0, |net, rival, file| {
        write(net, rival, file, 2, b"C")
    });
    let theirs = open(&mut net, 1, file.0, BOTH);

    let saved = save_page(&mut net, 0, file, b"Abc");
    assert_eq!(saved, Err(FsError::Io));
    sync(&mut net, 0, file.0);
    assert_eq!(&read(&mut net, 1, theirs, 0, 9)[..], b"abC");

    let again = open(&mut net, 0, file.0, BOTH);
    assert_eq!(&read(&mut net, 0, again, 0, 9)[..], b"abC");
    assert_eq!(
        save_page(&mut net, 0, again, b"AbC"),
        Ok(Reply::Written(3)),
        "its kernel has reopened the file"
    );
}

/// The kernel drops its pages before the lease is released.
#[test]
fn mounts_that_write_through_mappings_take_turns() {
    let (mut net, ours) = with_file(2, 4);
    let theirs = open(&mut net, 1, ours.0, BOTH);
    for turn in 0..10 {
        let (client, file) = [(0, ours), (1, theirs)][turn % 2];
        let before = read(&mut net, client, file, 0, 9);
        let after = [&before[..], b"x"].concat();
        let saved = save_page(&mut net, client, file, &after);
        assert_eq!(saved, Ok(Reply::Written(after.len() as u32)), "turn {turn}");
    }
}

/// P8: a store through a mapping is not reported. So a handle that could make one reads under the exclusive lease.
#[test]
fn a_writable_handle_reads_under_the_exclusive_lease() {
    let (mut net, ours) = with_content(2, 6, b"abc");
    let readers = OpenFlags {
        write: false,
        ..BOTH
    };
    for (flags, least) in [(readers, LeaseKind::Shared), (BOTH, LeaseKind::Exclusive)] {
        // The first mount reads first, so it holds the lease and keeps as much of it as it may.
        read(&mut net, 0, ours, 0, 3);
        let theirs = open(&mut net, 1, ours.0, flags);
        assert_eq!(&read(&mut net, 1, theirs, 0, 3)[..], b"abc");

        assert_eq!(net.trace.lease(1, ours.0), Some(least));
        close(&mut net, 1, theirs);
    }
}

/// The kernel writes mapped pages back whenever it likes, and a sparse copy may seek for data before that.
#[test]
fn a_hole_that_a_writer_has_mapped_is_reported_as_data() {
    let (mut net, file) = with_file(1, 19);
    let size = 16 << 20;
    let call = Call::SetAttr {
        ino: file.0,
        set: SetAttr::default(),
        size: Some(size),
        handle: Some(file.1),
    };
    net.call(call).expect("it grows");
    let seek = |what| Call::Seek {
        ino: file.0,
        handle: file.1,
        offset: 0,
        what,
    };
    let none = net.call(seek(SeekWhat::Data));
    assert_eq!(none, Err(FsError::NoSuchAddress));
    let fault = calls::read(file, 8 << 20, 4096);
    net.call(fault).expect("zeros");
    let found = net.call(seek(SeekWhat::Data));
    assert_eq!(found, Ok(Reply::Offset(8 << 20)));
    assert_eq!(net.call(seek(SeekWhat::Hole)), Ok(Reply::Offset(0)));
}

/// Otherwise, on a slow link, the page is invalidated dozens of times before the reader can copy it, and one read(2) by
/// SQLite takes 3 s.
#[test]
fn a_recall_leaves_a_reader_the_time_to_copy_its_page() {
    let (mut net, (ino, handle)) = with_content(1, 20, &[7; 39_000]);
    let id = net.start(calls::read((ino, handle), 0, 4096));
    forge_recall(&mut net, ino, RecallKind::Release, 0);
    assert!(net.finishes_within(LEASE_TERM, id));
    assert_eq!(net.trace.invalidations, 0);
    net.pass(core::time::Duration::from_millis(5));
    assert_eq!(net.trace.invalidations, 1);
}

#[test]
fn pages_outlive_an_idle_lease_unless_the_content_changes() {
    for is_changed in [false, true] {
        let (mut net, (ino, handle)) = with_file(2, 1);
        write(&mut net, 0, (ino, handle), 0, b"mine");
        close(&mut net, 0, (ino, handle));
        net.pass(LEASE_TERM * 30);
        assert_eq!(net.clients[0].cached_size(ino), None, "its state is gone");
        if is_changed {
            let theirs = open(&mut net, 1, ino, BOTH);
            write(&mut net, 1, theirs, 0, b"your");
            close(&mut net, 1, theirs);
            net.pass(LEASE_TERM * 30);
        }
        let again = open(&mut net, 0, ino, BOTH);
        assert_eq!(keeps(&net, 0, again), !is_changed);
    }
}
