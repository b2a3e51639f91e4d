//! Dirty data through outages that outlast calls, leases and sessions.

use std::time::Duration;

use polyfs_client::LossCause;
use polyfs_client::port::Input;
use polyfs_schema::error::FsError;
use polyfs_schema::limits::CALL_DEADLINE;
use polyfs_schema::place::Ino;
use polyfs_schema::request::{LeaseDone, RequestBody};
use polyfs_schema::vfs::{Call, LockKind, RenameMode, Reply};
use polyfs_schema::volume::{MountTimeout, VolumeSettings};

use super::script::{
    A, BOTH, SECOND, as_rival, create, end, expire_session, expire_session_while, open, read,
    rewrite, start_sync, sync, take_lock, with_content, with_file, write,
};
use crate::calls;
use crate::cluster::{Cluster, ROOT};

const OUTAGE: Duration = Duration::from_secs(100);

fn set_down(net: &mut Cluster, down: bool) {
    (net.faults.partitioned, net.faults.master_unreachable) = (down, down);
}

fn losses(net: &mut Cluster) -> Vec<(Vec<u8>, LossCause)> {
    let notices = std::iter::from_fn(|| net.clients[0].poll_notice());
    notices.filter_map(|it| Some((it.path, it.loss?))).collect()
}

#[test]
fn a_timed_out_fsync_discards_nothing() {
    for timeout in [SECOND, CALL_DEADLINE, 50 * SECOND] {
        let mut net = Cluster::seeded(1, 1);
        net.clients[0].set_timeout(Some(timeout));
        let file = create(&mut net, 0);
        write(&mut net, 0, file, 0, &[7; 39_000]);
        set_down(&mut net, true);
        let (began, fsync) = (net.now.mono, start_sync(&mut net, file.0));
        assert!(net.finishes_within(timeout, fsync));
        assert!(net.now.mono.since(began) > timeout * 9 / 10);
        assert_eq!(net.outcome(fsync).unwrap(), Err(FsError::Io));
        net.pass(OUTAGE);
        set_down(&mut net, false);
        net.pass(5 * SECOND);
        assert_eq!(net.inode(file.0).size, 39_000);
        sync(&mut net, 0, file.0);
        assert_eq!(losses(&mut net), []);
    }
}

#[test]
fn without_a_timeout_calls_outlast_the_outage() {
    let mut net = Cluster::seeded(1, 1);
    net.clients[0].set_timeout(None);
    let file = create(&mut net, 0);
    write(&mut net, 0, file, 0, &[7; 39_000]);
    set_down(&mut net, true);
    let calls = [
        start_sync(&mut net, file.0),
        net.start(Call::GetAttr { ino: ROOT }),
        net.start(Call::StatFs),
    ];
    net.pass(OUTAGE);
    set_down(&mut net, false);
    for call in calls {
        assert!(end(&mut net, call).is_ok());
    }
}

/// The partition begins at each step of a write-back, also between an operation and its response.
#[test]
fn dirty_data_outlives_its_session() {
    for (millis, other_writer) in (0..20).flat_map(|millis| [(millis, false), (millis, true)]) {
        let (mut net, file) = with_file(1, 2);
        write(&mut net, 0, file, 0, &vec![1; 300_000]);
        let fsync = start_sync(&mut net, file.0);
        net.pass(Duration::from_millis(millis));
        write(&mut net, 0, file, 300_000, &[2; 39_000]);
        set_down(&mut net, true);
        net.pass(12 * SECOND);
        expire_session(&mut net);
        if other_writer {
            as_rival(&mut net, file.0, rewrite);
        }
        let last = start_sync(&mut net, file.0);
        set_down(&mut net, false);
        if other_writer {
            assert_eq!(end(&mut net, last), Err(FsError::Io), "at {millis} ms");
            assert_eq!(losses(&mut net), [(b"f".to_vec(), LossCause::Conflict)]);
            assert!(net.inode(file.0).size <= 300_000);
        } else {
            assert_eq!(end(&mut net, last), Ok(Reply::Done), "at {millis} ms");
            assert_eq!(end(&mut net, fsync), Ok(Reply::Done));
            let expected = [vec![1; 300_000], vec![2; 39_000]].concat();
            assert!(read(&mut net, 0, file, 0, 1 << 20) == expected);
        }
    }
}

/// A delayed write of the old session must not overwrite what the new one saves, even if the leader has kept the fence.
#[test]
fn the_next_session_writes_under_a_new_fence() {
    let (mut net, file) = with_file(1, 3);
    write(&mut net, 0, file, 0, &[1; 39_000]);
    let fence = net.inode(file.0).fence;
    expire_session(&mut net);
    net.faults.forged_fence = Some(fence);
    let fsync = start_sync(&mut net, file.0);
    let is_abandon =
        |it: &RequestBody| matches!(it, RequestBody::LeaseDone(LeaseDone::Abandoned(..)));
    assert!(
        net.run_until(SECOND, |net| net.trace.requests().any(is_abandon)),
        "the old fence was accepted"
    );
    net.faults.forged_fence = None;
    assert_eq!(end(&mut net, fsync), Ok(Reply::Done));
    assert!(net.inode(file.0).fence > fence);
}

fn lock(net: &mut Cluster, ino: Ino) {
    let lock = calls::range(0, 9, LockKind::Exclusive);
    net.call(calls::set_lock(ino, A, lock, false)).unwrap();
}

#[test]
fn writes_made_under_a_lock_survive_a_takeover_only_if_they_append() {
    for (offset, expected) in [(0, &b"old"[..]), (3, &b"oldnew"[..])] {
        let (mut net, (ino, handle)) = with_content(1, 3, b"old");
        lock(&mut net, ino);
        write(&mut net, 0, (ino, handle), offset, b"new");
        expire_session_while(&mut net, |net| take_lock(net, ino, 0));
        let owner = Some(A);
        net.start(Call::Release { ino, handle, owner });
        net.pass(5 * SECOND);
        assert_eq!(net.inline(ino).as_deref(), Some(expected));
        let loss = (offset == 0).then(|| (b"f".to_vec(), LossCause::Locks));
        assert_eq!(losses(&mut net).pop(), loss);
    }
}

#[test]
fn fsync_fails_once_when_a_lock_on_another_file_is_lost() {
    let (mut net, file) = with_file(1, 3);
    lock(&mut net, ROOT);
    write(&mut net, 0, file, 0, b"guarded");
    expire_session_while(&mut net, |net| take_lock(net, ROOT, 0));
    let fsync = start_sync(&mut net, file.0);
    assert_eq!(end(&mut net, fsync), Err(FsError::Io));
    sync(&mut net, 0, file.0);
    assert_eq!(net.inode(file.0).size, 7);
}

#[test]
fn mapped_pages_are_accepted_during_an_outage() {
    store_during_an_outage(Some(CALL_DEADLINE));
}

/// Otherwise a killed process could not exit.
#[test]
fn mapped_pages_are_accepted_without_a_timeout_too() {
    store_during_an_outage(None);
}

fn store_during_an_outage(timeout: Option<Duration>) {
    let mut net = Cluster::seeded(1, 4);
    net.clients[0].set_timeout(timeout);
    let (ino, handle) = create(&mut net, 0);
    write(&mut net, 0, (ino, handle), 0, b"old");
    sync(&mut net, 0, ino);
    set_down(&mut net, true);
    net.pass(5 * SECOND);
    let stored = calls::write_mapped((ino, handle), b"new");
    assert_eq!(net.call(stored), Ok(Reply::Written(3)));
    expire_session(&mut net);
    set_down(&mut net, false);
    sync(&mut net, 0, ino);
    assert_eq!(net.inline(ino).as_deref(), Some(&b"new"[..]));
}

/// Another mount has read the file before the outage. Otherwise as above.
#[test]
fn mapped_pages_are_accepted_after_a_shared_lease_in_a_long_outage() {
    let mut net = Cluster::seeded(2, 4);
    net.clients[0].set_timeout(None);
    let (ino, handle) = create(&mut net, 0);
    write(&mut net, 0, (ino, handle), 0, b"old");
    sync(&mut net, 0, ino);
    let other = open(&mut net, 1, ino, BOTH);
    read(&mut net, 1, other, 0, 3);
    read(&mut net, 0, (ino, handle), 0, 3);
    set_down(&mut net, true);
    let stored = calls::write_mapped((ino, handle), b"new");
    let id = net.start(stored);
    assert!(net.finishes_within(15 * SECOND, id));
    assert_eq!(net.outcome(id).unwrap(), Ok(Reply::Written(3)));
    set_down(&mut net, false);
    sync(&mut net, 0, ino);
    assert_eq!(net.inline(ino).as_deref(), Some(&b"new"[..]));
}

#[test]
fn a_mount_follows_its_volumes_timeout_until_it_has_its_own() {
    let of = |timeout| VolumeSettings::default().with_timeout(timeout);
    let mut net = Cluster::seeded(1, 5);
    let client = &mut net.clients[0];
    client.set_volume_settings(of(MountTimeout::NEVER));
    assert_eq!(client.timeout(), Some(CALL_DEADLINE), "it is not a mount");
    client.follow_volume_timeout();
    assert_eq!(client.timeout(), None);
    client.set_volume_settings(of(MountTimeout::after(SECOND * 7).unwrap()));
    assert_eq!(client.timeout(), Some(SECOND * 7));
    client.set_volume_settings(of(MountTimeout::DEFAULT));
    assert_eq!(client.timeout(), None);
    client.set_timeout(Some(SECOND));
    client.set_volume_settings(of(MountTimeout::NEVER));
    assert_eq!(client.timeout(), Some(SECOND));
}

#[test]
fn an_unmount_that_times_out_names_the_file_by_its_latest_path() {
    let (mut net, file) = with_file(1, 5);
    let rename = calls::rename((ROOT, "f"), (ROOT, "g"), RenameMode::NoReplace);
    net.call(rename).unwrap();
    write(&mut net, 0, file, 0, b"unsaved");
    set_down(&mut net, true);
    net.clients[0].set_timeout(None);
    net.input(Input::Unmount);
    assert!(!net.run_until(OUTAGE, |net| net.trace.has_unmounted));
    net.clients[0].set_timeout(Some(CALL_DEADLINE));
    assert!(net.run_until(2 * SECOND, |net| net.trace.has_unmounted));
    assert_eq!(losses(&mut net), [(b"g".to_vec(), LossCause::Unmounted)]);
}
