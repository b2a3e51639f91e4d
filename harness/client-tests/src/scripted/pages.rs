//! When the kernel may keep a file's cached pages, and how writes through memory mappings are saved.

use bytes::Bytes;
use polyfs_client::port::Input;
use polyfs_schema::attr::SetAttr;
use polyfs_schema::error::FsError;
use polyfs_schema::ids::NodeId;
use polyfs_schema::limits::LEASE_TERM;
use polyfs_schema::place::Ino;
use polyfs_schema::request::{LeaseKind, Recall, RecallKind};
use polyfs_schema::vfs::{Call, Handle, OpenFlags, Outcome, Reply, SeekWhat};

use super::content::{BOTH, create, open, read, sync, write};
use super::harness::Net;
use super::names::attr;

fn close(net: &mut Net, client: usize, ino: Ino, handle: Handle) {
    let owner = polyfs_schema::vfs::LockOwner(1);
    let flush = Call::Flush { ino, handle, owner };
    assert_eq!(net.call(client, flush), Ok(Reply::Done));
    let release = Call::Release {
        ino,
        handle,
        owner: None,
    };
    assert_eq!(net.call(client, release), Ok(Reply::Done));
}

fn keeps(net: &Net, client: usize, handle: Handle) -> bool {
    net.clients[client].keeps_pages(net.both(), handle)
}

#[test]
fn pages_are_kept_from_first_use_until_another_mount_writes() {
    let mut net = Net::new(2, 1);
    let (ino, handle) = create(&mut net, 0);
    write(&mut net, 0, (ino, handle), 0, b"mine");
    sync(&mut net, 0, ino);
    close(&mut net, 0, ino, handle);
    let again = open(&mut net, 0, ino, BOTH);
    assert!(keeps(&net, 0, again), "only this mount wrote");

    let theirs = open(&mut net, 1, ino, BOTH);
    assert!(
        !keeps(&net, 1, theirs),
        "the state of its kernel is unknown"
    );
    assert_eq!(&read(&mut net, 1, (ino, theirs), 0, 9)[..], b"mine");
    // The first open got no lease, because the other mount held it, so it proves nothing about the kernel's pages.
    let more = open(&mut net, 1, ino, BOTH);
    assert!(!keeps(&net, 1, more), "its kernel has yet to open the file");
    assert_eq!(&read(&mut net, 1, (ino, more), 0, 9)[..], b"mine");
    let more = open(&mut net, 1, ino, BOTH);
    assert!(keeps(&net, 1, more), "its kernel has opened the file");
    write(&mut net, 1, (ino, theirs), 0, b"your");
    sync(&mut net, 1, ino);

    assert!(!keeps(&net, 0, again), "recalled");
    assert_eq!(&read(&mut net, 0, (ino, again), 0, 9)[..], b"your");
    let later = open(&mut net, 0, ino, BOTH);
    assert!(!keeps(&net, 0, later), "another mount wrote");
    assert_eq!(&read(&mut net, 0, (ino, later), 0, 9)[..], b"your");
    let last = open(&mut net, 0, ino, BOTH);
    assert!(keeps(&net, 0, last));
}

#[test]
fn revalidation_sends_no_request_while_the_lease_lasts() {
    let mut net = Net::new(2, 2);
    let file = create(&mut net, 0);
    write(&mut net, 0, file, 0, b"hello");
    let look = |handle| Call::Revalidate {
        ino: file.0,
        handle,
    };
    let before = net.now;
    assert_eq!(attr(net.call(0, look(file.1))).size, 5);
    assert_eq!(net.now, before, "answered at once");
    // Another mount extends the file, which a reader must notice.
    let theirs = open(&mut net, 1, file.0, BOTH);
    write(&mut net, 1, (file.0, theirs), 5, b" world");
    sync(&mut net, 1, file.0);
    // Whatever the times were set to, the kernel first sees a different mtime, then the true one.
    let first = attr(net.call(0, look(file.1)));
    let then = attr(net.call(0, look(file.1)));
    assert_eq!((first.size, then.size), (11, 11));
    assert_ne!(first.mtime, then.mtime);
    assert_eq!(then.mtime, net.cluster.inodes[&file.0].attr.mtime);
}

/// The kernel's write-back of a page that a process changed through a mapping.
fn saves_page((ino, handle): (Ino, Handle), page: &[u8]) -> Call {
    Call::Write {
        ino,
        handle,
        offset: Some(0),
        data: Bytes::copy_from_slice(page),
        mapped: true,
    }
}

fn save_page(net: &mut Net, client: usize, file: (Ino, Handle), page: &[u8]) -> Outcome {
    net.call(client, saves_page(file, page))
}

/// A leader dies. Its successor is elected after the lease has expired, but still counts it as held. Only the kernel
/// knows of a store through a mapping, until another mount requests the file.
#[test]
fn a_mapped_page_is_saved_on_recall_even_after_the_lease_expired() {
    for seed in 0..20 {
        let mut net = Net::new(2, seed);
        let file = create(&mut net, 0);
        write(&mut net, 0, file, 0, b"abc");
        sync(&mut net, 0, file.0);
        assert_eq!(&read(&mut net, 0, file, 0, 9)[..], b"abc");
        net.unsaved = Some((0, saves_page(file, b"Abc")));
        net.partitioned = true;
        net.pass(LEASE_TERM * 2);
        net.partitioned = false;

        let theirs = (file.0, open(&mut net, 1, file.0, BOTH));
        let found = read(&mut net, 1, theirs, 0, 9);
        assert_eq!(&found[..], b"Abc", "seed {seed}");
    }
}

/// The mount was fenced, and the leader then granted it a shared lease with a lookup, which it could not use. If it
/// requested the exclusive lease before releasing that one, it would queue behind the mount that waits for the release.
#[test]
fn a_shared_lease_is_released_at_once_despite_mapped_pages() {
    let mut net = Net::new(2, 5);
    let file = create(&mut net, 0);
    write(&mut net, 0, file, 0, b"abc");
    sync(&mut net, 0, file.0);
    assert_eq!(&read(&mut net, 0, file, 0, 9)[..], b"abc");
    let mine = net.clients[0].session_id().expect("it is open");
    net.lose_leases(|cluster| drop(cluster.grant(mine, file.0, LeaseKind::Shared)));

    let theirs = (file.0, open(&mut net, 1, file.0, BOTH));
    write(&mut net, 1, theirs, 0, b"Abc");
    assert_eq!(&read(&mut net, 1, theirs, 0, 9)[..], b"Abc");
}

/// The mounts change different bytes of one page. The older page would undo what the other mount has synced.
#[test]
fn a_stale_mapped_page_does_not_overwrite_newer_data() {
    let mut net = Net::new(2, 3);
    let file = create(&mut net, 0);
    write(&mut net, 0, file, 0, b"abc");
    sync(&mut net, 0, file.0);
    assert_eq!(&read(&mut net, 0, file, 0, 9)[..], b"abc");
    net.lose_leases(|_| {});
    let theirs = (file.0, open(&mut net, 1, file.0, BOTH));
    write(&mut net, 1, theirs, 2, b"C");
    sync(&mut net, 1, file.0);

    let saved = save_page(&mut net, 0, file, b"Abc");
    assert_eq!(saved, Err(FsError::Io));
    sync(&mut net, 0, file.0);
    assert_eq!(&read(&mut net, 1, theirs, 0, 9)[..], b"abC");

    let again = (file.0, open(&mut net, 0, file.0, BOTH));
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
    let mut net = Net::new(2, 4);
    let ours = create(&mut net, 0);
    let theirs = (ours.0, open(&mut net, 1, ours.0, BOTH));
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
    let mut net = Net::new(2, 6);
    let ours = create(&mut net, 0);
    write(&mut net, 0, ours, 0, b"abc");
    sync(&mut net, 0, ours.0);
    let readers = OpenFlags {
        write: false,
        ..BOTH
    };
    for (flags, least) in [(readers, LeaseKind::Shared), (BOTH, LeaseKind::Exclusive)] {
        // The first mount reads first, so it holds the lease and keeps as much of it as it may.
        read(&mut net, 0, ours, 0, 3);
        let theirs = (ours.0, open(&mut net, 1, ours.0, flags));
        assert_eq!(&read(&mut net, 1, theirs, 0, 3)[..], b"abc");
        let session = net.clients[1].session_id().expect("it is open");
        assert_eq!(net.cluster.held_by(session, ours.0), Some(least));
        close(&mut net, 1, theirs.0, theirs.1);
    }
}

/// The kernel writes mapped pages back whenever it likes, and a sparse copy may seek for data before that.
#[test]
fn a_hole_that_a_writer_has_mapped_is_reported_as_data() {
    let mut net = Net::new(1, 19);
    let file = create(&mut net, 0);
    let size = 16 << 20;
    let call = Call::SetAttr {
        ino: file.0,
        set: SetAttr::default(),
        size: Some(size),
        handle: Some(file.1),
    };
    net.call(0, call).expect("it grows");
    let seek = |what| Call::Seek {
        ino: file.0,
        handle: file.1,
        offset: 0,
        what,
    };
    let none = net.call(0, seek(SeekWhat::Data));
    assert_eq!(none, Err(FsError::NoSuchAddress));
    let fault = Call::Read {
        ino: file.0,
        handle: file.1,
        offset: 8 << 20,
        size: 4096,
    };
    net.call(0, fault).expect("zeros");
    let found = net.call(0, seek(SeekWhat::Data));
    assert_eq!(found, Ok(Reply::Offset(8 << 20)));
    assert_eq!(net.call(0, seek(SeekWhat::Hole)), Ok(Reply::Offset(0)));
}

/// Otherwise, on a slow link, the page is invalidated dozens of times before the reader can copy it, and one read(2) by
/// SQLite takes 3 s.
#[test]
fn a_recall_leaves_a_reader_the_time_to_copy_its_page() {
    let mut net = Net::new(1, 20);
    let (ino, handle) = create(&mut net, 0);
    write(&mut net, 0, (ino, handle), 0, &[7; 8192]);
    sync(&mut net, 0, ino);
    let id = net.start(
        0,
        Call::Read {
            ino,
            handle,
            offset: 0,
            size: 4096,
        },
    );
    let session = net.clients[0].session_id().expect("it is open");
    let recall = Recall {
        want: RecallKind::Release,
        ..net.cluster.flush(session, ino, 0)
    };
    net.input(
        0,
        Input::Recall {
            node: NodeId(1),
            recall,
        },
    );
    assert!(net.run_until(LEASE_TERM, |net| net.outcomes.contains_key(&(0, id))));
    assert_eq!(net.invalidations, []);
    net.pass(core::time::Duration::from_millis(5));
    assert_eq!(net.invalidations.len(), 1);
}

#[test]
fn pages_outlive_an_idle_lease_unless_the_content_changes() {
    for is_changed in [false, true] {
        let mut net = Net::new(2, 1);
        let (ino, handle) = create(&mut net, 0);
        write(&mut net, 0, (ino, handle), 0, b"mine");
        close(&mut net, 0, ino, handle);
        net.pass(LEASE_TERM * 30);
        assert_eq!(net.clients[0].cached_size(ino), None, "its state is gone");
        if is_changed {
            let theirs = open(&mut net, 1, ino, BOTH);
            write(&mut net, 1, (ino, theirs), 0, b"your");
            close(&mut net, 1, ino, theirs);
            net.pass(LEASE_TERM * 30);
        }
        let again = open(&mut net, 0, ino, BOTH);
        assert_eq!(keeps(&net, 0, again), !is_changed);
    }
}
