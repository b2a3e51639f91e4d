//! Deferred mtime updates: how far the committed time lags the committed data, and what each mount sees.

use std::time::Duration;

use polyfs_schema::attr::{SetAttr, SetTime};
use polyfs_schema::error::FsError;
use polyfs_schema::limits::{TIMES_BEHIND, TIMES_BEHIND_UNSEEN};
use polyfs_schema::place::Ino;
use polyfs_schema::time::Timestamp;
use polyfs_schema::vfs::{Call, Handle, OpenFlags, Reply};

use super::content::{BOTH, create, end, open, read, start_sync, sync, write};
use super::harness::Net;
use super::names::attr;

/// A file's committed mtime, which would survive a crash of the mount, and the mtime that the mount reports.
pub(super) fn times(net: &mut Net, ino: Ino) -> (Timestamp, Timestamp) {
    let reported = attr(net.call(0, Call::GetAttr { ino })).mtime;
    (net.cluster.inodes[&ino].attr.mtime, reported)
}

/// Overwrites and syncs until an overwrite's mtime update is deferred. Returns that mtime.
fn defer_mtime(net: &mut Net, file: (Ino, Handle)) -> Timestamp {
    write(net, 0, file, 0, &[1; 9000]);
    sync(net, 0, file.0);
    for round in 2..20 {
        let executed = net.cluster.executed;
        write(net, 0, file, 1000, &[round; 100]);
        sync(net, 0, file.0);
        let chunk = net.cluster.chunks.values().next().expect("one chunk");
        assert_eq!(chunk[1000], round, "committed");
        let (committed, reported) = times(net, file.0);
        assert!(
            reported <= committed + TIMES_BEHIND_UNSEEN,
            "{committed:?} {reported:?}"
        );
        if committed < reported {
            assert_eq!(net.cluster.executed, executed, "an entry was saved");
            return reported;
        }
    }
    panic!("no mtime was deferred, though overwrites often come within 10 ms here");
}

#[test]
fn synced_overwrites_are_one_entry_each_and_times_follow() {
    let mut net = Net::new(2, 3);
    let file = create(&mut net, 0);
    let reported = defer_mtime(&mut net, file);
    let executed = net.cluster.executed;
    net.pass(Duration::from_millis(1500));
    assert_eq!(net.cluster.executed, executed + 1);
    assert_eq!(times(&mut net, file.0), (reported, reported), "by itself");
    net.pass(Duration::from_secs(3));
    assert_eq!(net.cluster.executed, executed + 1, "once");
}

/// Overwrites and syncs fifty times, at least 5 ms apart. Returns the number of mtime commits.
fn times_committed(net: &mut Net, file: (Ino, Handle), stats: bool) -> u64 {
    let before = net.cluster.executed;
    for round in 0..50 {
        net.pass(Duration::from_millis(5));
        write(net, 0, file, 1000, &[round; 100]);
        sync(net, 0, file.0);
        if stats {
            times(net, file.0);
        }
    }
    net.cluster.executed - before
}

/// A process that stats between two synced overwrites must see the mtime change, even after the mount has crashed.
/// Unobserved times can be committed less often.
#[test]
fn unobserved_times_are_committed_less_often() {
    let mut net = Net::new(1, 4);
    let file = create(&mut net, 0);
    write(&mut net, 0, file, 0, &[1; 9000]);
    sync(&mut net, 0, file.0);
    times_committed(&mut net, file, false);
    let unseen = times_committed(&mut net, file, false);
    let (committed, reported) = times(&mut net, file.0);
    assert!(
        reported <= committed + TIMES_BEHIND_UNSEEN,
        "{committed:?} {reported:?}"
    );
    net.pass(Duration::from_millis(5));
    let (committed, reported_again) = times(&mut net, file.0);
    assert!(
        reported_again == reported && reported <= committed + TIMES_BEHIND,
        "{committed:?}"
    );
    let seen = times_committed(&mut net, file, true);
    assert!(unseen > 0 && seen >= 4 * unseen, "{seen} {unseen}");
}

#[test]
fn an_overdue_mtime_is_sent_in_parallel_with_the_data() {
    let mut net = Net::new(1, 5);
    let file = create(&mut net, 0);
    defer_mtime(&mut net, file);
    net.pass(TIMES_BEHIND * 2);
    write(&mut net, 0, file, 2000, b"late");
    let before = net.requests_in_flight();
    let id = start_sync(&mut net, file.0);
    assert_eq!(net.requests_in_flight(), before + 2, "bytes and time");
    assert_eq!(end(&mut net, id), Ok(Reply::Done));
    let (committed, reported) = times(&mut net, file.0);
    assert_eq!(committed, reported);
}

#[test]
fn a_deferred_mtime_survives_a_later_lost_write() {
    let mut net = Net::new(1, 8);
    let file = create(&mut net, 0);
    let reported = defer_mtime(&mut net, file);
    let size = attr(net.call(0, Call::GetAttr { ino: file.0 })).size;
    net.cluster.data_lost = true;
    write(&mut net, 0, file, 20_000, b"lost");
    let id = start_sync(&mut net, file.0);
    assert_eq!(end(&mut net, id), Err(FsError::Io));
    net.cluster.data_lost = false;
    let after = attr(net.call(0, Call::GetAttr { ino: file.0 })).size;
    assert_eq!(after, size, "a lost write does not extend the file");
    assert_eq!(read(&mut net, 0, file, 0, 30_000).len() as u64, size);
    net.pass(Duration::from_secs(3));
    assert!(
        net.cluster.inodes[&file.0].attr.mtime >= reported,
        "the deferred mtime is committed"
    );
}

#[test]
fn a_recall_commits_the_deferred_mtime() {
    let mut net = Net::new(2, 4);
    let file = create(&mut net, 0);
    let reported = defer_mtime(&mut net, file);
    let other = open(&mut net, 1, file.0, BOTH);
    assert_eq!(read(&mut net, 1, (file.0, other), 0, 10000).len(), 9000);
    let seen = attr(net.call(1, Call::GetAttr { ino: file.0 })).mtime;
    assert_eq!(seen, reported, "before the lease was given back");
}

/// utimensat(2) may set a future mtime, which a later write must replace with an earlier one.
#[test]
fn a_future_mtime_ends_with_the_next_write() {
    let ahead = Timestamp {
        seconds: 1 << 40,
        nanos: 0,
    };
    for places in [[0, 9000], [9000, 0]] {
        let mut net = Net::new(2, 9);
        let (ino, _) = create(&mut net, 0);
        let inode = net.cluster.inodes.get_mut(&ino).expect("it was made");
        (inode.attr.mtime, inode.attr.change) = (ahead, inode.attr.change + 1);
        let handle = open(&mut net, 1, ino, BOTH);
        let reported = |net: &mut Net| attr(net.call(1, Call::GetAttr { ino })).mtime;
        assert_eq!(reported(&mut net), ahead);
        for at in places {
            write(&mut net, 1, (ino, handle), at, b"now");
            let before = reported(&mut net);
            assert!(before < ahead, "before it is committed");
            let sync = Call::Sync {
                ino,
                handle: None,
                data_only: false,
            };
            let id = net.start(1, sync);
            while !net.outcomes.contains_key(&(1, id)) {
                net.run_until(Duration::from_micros(100), |_| false);
                let now = reported(&mut net);
                assert!(before <= now && now < ahead, "meanwhile: {now:?}");
            }
            assert!(net.cluster.inodes[&ino].attr.mtime < ahead);
        }
    }
}

#[test]
fn fdatasync_leaves_times_to_a_later_fsync() {
    let mut net = Net::new(1, 5);
    let file = create(&mut net, 0);
    write(&mut net, 0, file, 0, &[1; 9000]);
    sync(&mut net, 0, file.0);
    net.pass(Duration::from_millis(100));
    let executed = net.cluster.executed;
    write(&mut net, 0, file, 1000, b"data");
    let data_only = Call::Sync {
        ino: file.0,
        handle: None,
        data_only: true,
    };
    assert_eq!(net.call(0, data_only), Ok(Reply::Done));
    assert_eq!(net.cluster.executed, executed, "bytes alone");
    sync(&mut net, 0, file.0);
    assert_eq!(net.cluster.executed, executed + 1, "and now the time");
    let (committed, reported) = times(&mut net, file.0);
    assert_eq!(committed, reported);
}

#[test]
fn a_direct_or_synchronous_overwrite_waits_only_for_its_data() {
    for is_direct in [false, true] {
        let mut net = Net::new(1, 5);
        let file = create(&mut net, 0);
        write(&mut net, 0, file, 0, &[1; 9000]);
        sync(&mut net, 0, file.0);
        let flags = OpenFlags {
            direct: is_direct,
            sync: !is_direct,
            ..BOTH
        };
        let direct = (file.0, open(&mut net, 0, file.0, flags));
        net.pass(Duration::from_millis(200));
        let executed = net.cluster.executed;
        write(&mut net, 0, direct, 1000, b"data");
        let chunk = net.cluster.chunks.values().next().expect("one chunk");
        assert_eq!(&chunk[1000..1004], b"data");
        assert_eq!(net.cluster.executed, executed, "bytes alone");
        net.pass(Duration::from_secs(2));
        let (committed, reported) = times(&mut net, file.0);
        assert_eq!(committed, reported);
    }
}

#[test]
fn a_lost_mtime_update_is_not_a_write_error() {
    let mut net = Net::new(1, 6);
    let file = create(&mut net, 0);
    defer_mtime(&mut net, file);
    net.lose_leases(|cluster| cluster.change_content(file.0));
    sync(&mut net, 0, file.0);
    assert_eq!(read(&mut net, 0, file, 0, 10000).len(), 9000);
}

/// After a copy that preserves times, an overwrite must replace the explicitly set mtime.
#[test]
fn an_overwrite_replaces_an_explicit_mtime() {
    let mut net = Net::new(1, 18);
    let file = create(&mut net, 0);
    write(&mut net, 0, file, 0, &[1; 9000]);
    sync(&mut net, 0, file.0);
    let long_ago = Timestamp {
        seconds: 1_000_000,
        nanos: 0,
    };
    let set = SetAttr {
        mtime: Some(SetTime::To(long_ago)),
        ..SetAttr::default()
    };
    let call = Call::SetAttr {
        ino: file.0,
        set,
        size: None,
        handle: None,
    };
    assert_eq!(attr(net.call(0, call)).mtime, long_ago);
    write(&mut net, 0, file, 1000, &[2; 100]);
    sync(&mut net, 0, file.0);
    let (committed, reported) = times(&mut net, file.0);
    assert!(
        committed > long_ago && committed == reported,
        "{committed:?} {reported:?}"
    );
}
