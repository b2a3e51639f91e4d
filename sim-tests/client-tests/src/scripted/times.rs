//! Deferred mtime updates: how far the committed time lags the committed data, and what each mount sees.

use std::time::Duration;

use polyfs_client::port::{WRITE_BACK, WRITE_BACK_RECEIVED};
use polyfs_schema::attr::{SetAttr, SetTime};
use polyfs_schema::error::FsError;
use polyfs_schema::limits::{TIMES_BEHIND, TIMES_BEHIND_UNSEEN, WRITE_BACK_AGE};
use polyfs_schema::place::Ino;
use polyfs_schema::time::Timestamp;
use polyfs_schema::vfs::{Call, OpenFlags, Reply};

use super::script::{
    A, BOTH, DATA_LOST, end, open, read, rewrite, start_sync, sync, take_over, with_content,
    with_file, write,
};
use crate::calls::{self, File, attr};
use crate::cluster::{Cluster, ROOT};

/// A file's committed mtime, which would survive a crash of the mount, and the mtime that the mount reports.
pub(super) fn times(net: &mut Cluster, ino: Ino) -> (Timestamp, Timestamp) {
    let reported = attr(net.call(Call::GetAttr { ino })).mtime;
    (net.inode(ino).mtime, reported)
}

/// Overwrites and syncs until an overwrite's mtime update is deferred. Returns that mtime.
fn defer_mtime(net: &mut Cluster, file: File) -> Timestamp {
    write(net, 0, file, 0, &[1; 39_000]);
    sync(net, 0, file.0);
    for round in 2..20 {
        let executed = net.trace.meta_entries();
        write(net, 0, file, 1000, &[round; 100]);
        sync(net, 0, file.0);
        assert_eq!(net.chunk()[1000], round, "committed");
        let (committed, reported) = times(net, file.0);
        assert!(
            reported <= committed + TIMES_BEHIND_UNSEEN,
            "{committed:?} {reported:?}"
        );
        if committed < reported {
            assert_eq!(net.trace.meta_entries(), executed, "an entry was saved");
            return reported;
        }
    }
    panic!("no mtime was deferred, though overwrites often come within 10 ms here");
}

#[test]
fn synced_overwrites_are_one_entry_each_and_times_follow() {
    let (mut net, file) = with_file(2, 3);
    let reported = defer_mtime(&mut net, file);
    let executed = net.trace.meta_entries();
    net.pass(Duration::from_millis(1500));
    assert_eq!(net.trace.meta_entries(), executed + 1);
    assert_eq!(times(&mut net, file.0), (reported, reported), "by itself");
    net.pass(Duration::from_secs(3));
    assert_eq!(net.trace.meta_entries(), executed + 1, "once");
}

/// Overwrites and syncs fifty times, at least 5 ms apart. Returns the number of mtime commits.
fn times_committed(net: &mut Cluster, file: File, stats: bool) -> usize {
    let before = net.trace.meta_entries();
    for round in 0..50 {
        net.pass(Duration::from_millis(5));
        write(net, 0, file, 1000, &[round; 100]);
        sync(net, 0, file.0);
        if stats {
            times(net, file.0);
        }
    }
    net.trace.meta_entries() - before
}

/// A process that stats between two synced overwrites must see the mtime change, even after the mount has crashed.
/// Unobserved times can be committed less often.
#[test]
fn unobserved_times_are_committed_less_often() {
    let (mut net, file) = with_content(1, 4, &[1; 39_000]);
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
    let (mut net, file) = with_file(1, 5);
    defer_mtime(&mut net, file);
    net.pass(TIMES_BEHIND * 2);
    write(&mut net, 0, file, 2000, b"late");
    let before = net.network.requests_in_flight();
    let id = start_sync(&mut net, file.0);
    assert_eq!(
        net.network.requests_in_flight(),
        before + 2,
        "bytes and time"
    );
    assert_eq!(end(&mut net, id), Ok(Reply::Done));
    let (committed, reported) = times(&mut net, file.0);
    assert_eq!(committed, reported);
}

#[test]
fn a_deferred_mtime_survives_a_later_lost_write() {
    let (mut net, file) = with_file(1, 8);
    let reported = defer_mtime(&mut net, file);
    let size = attr(net.call(Call::GetAttr { ino: file.0 })).size;
    net.faults.data_response = DATA_LOST;
    write(&mut net, 0, file, 50_000, b"lost");
    let id = start_sync(&mut net, file.0);
    assert_eq!(end(&mut net, id), Err(FsError::Io));
    net.faults.data_response = None;
    let after = attr(net.call(Call::GetAttr { ino: file.0 })).size;
    assert_eq!(after, size, "a lost write does not extend the file");
    assert_eq!(read(&mut net, 0, file, 0, 60_000).len() as u64, size);
    net.pass(Duration::from_secs(3));
    assert!(
        net.inode(file.0).mtime >= reported,
        "the deferred mtime is committed"
    );
}

#[test]
fn a_recall_commits_the_deferred_mtime() {
    let (mut net, file) = with_file(2, 4);
    let reported = defer_mtime(&mut net, file);
    let other = open(&mut net, 1, file.0, BOTH);
    assert_eq!(read(&mut net, 1, other, 0, 40_000).len(), 39_000);
    let seen = attr(net.call_on(1, Call::GetAttr { ino: file.0 })).mtime;
    assert_eq!(seen, reported, "before the lease was given back");
}

/// utimensat(2) may set a future mtime, which a later write must replace with an earlier one.
#[test]
fn a_future_mtime_ends_with_the_next_write() {
    let ahead = Timestamp {
        seconds: 1 << 40,
        nanos: 0,
    };
    for places in [[0, 39_000], [39_000, 0]] {
        let (mut net, (ino, _)) = with_file(2, 9);
        let set = SetAttr {
            mtime: Some(SetTime::To(ahead)),
            ..SetAttr::default()
        };
        net.call(calls::set_attr(ino, set)).unwrap();
        let (_, handle) = open(&mut net, 1, ino, BOTH);
        let reported = |net: &mut Cluster| attr(net.call_on(1, Call::GetAttr { ino })).mtime;
        assert_eq!(reported(&mut net), ahead);
        for at in places {
            write(&mut net, 1, (ino, handle), at, b"now");
            let before = reported(&mut net);
            assert!(before < ahead, "before it is committed");
            let sync = calls::fsync(ino, None);
            let id = net.start_on(1, sync);
            while !net.has_finished(id) {
                net.pass(Duration::from_micros(100));
                let now = reported(&mut net);
                assert!(before <= now && now < ahead, "meanwhile: {now:?}");
            }
            assert!(net.inode(ino).mtime < ahead);
        }
    }
}

#[test]
fn fdatasync_leaves_times_to_a_later_fsync() {
    let (mut net, file) = with_content(1, 5, &[1; 39_000]);
    net.pass(Duration::from_millis(100));
    let executed = net.trace.meta_entries();
    write(&mut net, 0, file, 1000, b"data");
    let data_only = calls::fdatasync(file.0, None);
    assert_eq!(net.call(data_only), Ok(Reply::Done));
    assert_eq!(net.trace.meta_entries(), executed, "bytes alone");
    sync(&mut net, 0, file.0);
    assert_eq!(net.trace.meta_entries(), executed + 1, "and now the time");
    let (committed, reported) = times(&mut net, file.0);
    assert_eq!(committed, reported);
}

/// A file that was overwritten, synced with fdatasync, examined and closed, and its mtime. None of that commits the mtime.
fn closed_after_fdatasync() -> (Cluster, Ino, Timestamp) {
    let (mut net, file) = with_content(2, 5, &[1; 39_000]);
    net.pass(TIMES_BEHIND_UNSEEN * 2);
    net.trace.entries.clear();
    write(&mut net, 0, file, 1000, b"data");
    net.call(calls::fdatasync(file.0, None)).unwrap();
    let (_, reported) = times(&mut net, file.0);
    net.call(calls::flush(file, A)).unwrap();
    net.call(calls::release(file)).unwrap();
    net.pass(TIMES_BEHIND_UNSEEN);
    assert_eq!(net.trace.meta_entries(), 0);
    (net, file.0, reported)
}

#[test]
fn after_fdatasync_the_mtime_follows_within_a_second() {
    let (mut net, ino, reported) = closed_after_fdatasync();
    net.pass(WRITE_BACK_AGE);
    assert_eq!(net.trace.meta_entries(), 1);
    assert_eq!(net.inode(ino).mtime, reported);
}

/// A snapshot would otherwise keep the new bytes with the old mtime for good.
#[test]
fn a_sync_of_the_mount_commits_a_deferred_mtime() {
    for call in [Call::SYNC_MOUNT, WRITE_BACK, WRITE_BACK_RECEIVED] {
        let (mut net, ino, reported) = closed_after_fdatasync();
        net.call(call).unwrap();
        assert_eq!(net.inode(ino).mtime, reported);
    }
}

#[test]
fn another_mount_sees_the_mtime_of_a_closed_file() {
    let (mut net, ino, reported) = closed_after_fdatasync();
    assert_eq!(attr(net.call_on(1, Call::GetAttr { ino })).mtime, reported);
}

#[test]
fn the_mtime_of_a_closed_file_shares_the_entry_of_the_next_create() {
    let (mut net, ino, reported) = closed_after_fdatasync();
    calls::created(net.call(calls::create(ROOT, "next")));
    assert_eq!(net.inode(ino).mtime, reported);
    net.pass(WRITE_BACK_AGE * 2);
    assert_eq!(net.trace.meta_entries(), 1);
}

#[test]
fn an_observed_mtime_is_committed_if_fsync_followed_fdatasync() {
    let (mut net, file) = with_content(1, 5, &[1; 39_000]);
    net.pass(TIMES_BEHIND * 2);
    write(&mut net, 0, file, 1000, b"data");
    net.call(calls::fdatasync(file.0, None)).unwrap();
    sync(&mut net, 0, file.0);
    let (committed, reported) = times(&mut net, file.0);
    assert!(reported > committed + TIMES_BEHIND, "it was unobserved");
    net.pass(TIMES_BEHIND);
    assert_eq!(net.inode(file.0).mtime, reported);
}

#[test]
fn a_direct_or_synchronous_overwrite_waits_only_for_its_data() {
    for is_direct in [false, true] {
        let (mut net, file) = with_content(1, 5, &[1; 39_000]);
        let flags = OpenFlags {
            direct: is_direct,
            sync: !is_direct,
            ..BOTH
        };
        let direct = open(&mut net, 0, file.0, flags);
        net.pass(Duration::from_millis(200));
        let executed = net.trace.meta_entries();
        write(&mut net, 0, direct, 1000, b"data");
        assert_eq!(&net.chunk()[1000..1004], b"data");
        assert_eq!(net.trace.meta_entries(), executed, "bytes alone");
        net.pass(Duration::from_secs(2));
        let (committed, reported) = times(&mut net, file.0);
        assert_eq!(committed, reported);
    }
}

#[test]
fn a_lost_mtime_update_is_not_a_write_error() {
    let (mut net, file) = with_file(1, 6);
    defer_mtime(&mut net, file);
    take_over(&mut net, file.0, rewrite);
    sync(&mut net, 0, file.0);
    assert_eq!(read(&mut net, 0, file, 0, 40_000).len(), 39_000);
}

/// After a copy that preserves times, an overwrite must replace the explicitly set mtime.
#[test]
fn an_overwrite_replaces_an_explicit_mtime() {
    let (mut net, file) = with_content(1, 18, &[1; 39_000]);
    let long_ago = Timestamp {
        seconds: 10,
        nanos: 0,
    };
    let set = SetAttr {
        mtime: Some(SetTime::To(long_ago)),
        ..SetAttr::default()
    };
    let call = calls::set_attr(file.0, set);
    assert_eq!(attr(net.call(call)).mtime, long_ago);
    write(&mut net, 0, file, 1000, &[2; 100]);
    sync(&mut net, 0, file.0);
    let (committed, reported) = times(&mut net, file.0);
    assert!(
        committed > long_ago && committed == reported,
        "{committed:?} {reported:?}"
    );
}
