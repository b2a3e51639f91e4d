//! Dirty data through outages that outlast calls, leases and sessions.

use std::time::Duration;

use bytes::Bytes;
use polyfs_client::LossCause;
use polyfs_client::port::Input;
use polyfs_schema::error::FsError;
use polyfs_schema::ids::SessionId;
use polyfs_schema::limits::CALL_DEADLINE;
use polyfs_schema::place::Ino;
use polyfs_schema::vfs::{Call, LockKind, LockOwner, LockRange, RenameMode, Reply};
use polyfs_schema::volume::{MountTimeout, VolumeSettings};

use super::cluster::ROOT;
use super::content::{create, end, read, start_sync, sync, write};
use super::harness::Net;

const OUTAGE: Duration = Duration::from_secs(100);
const SECOND: Duration = Duration::from_secs(1);

fn set_down(net: &mut Net, down: bool) {
    (net.partitioned, net.master_unreachable) = (down, down);
}

/// The cluster ends the session and takes its lease over.
fn expire_session(net: &mut Net, ino: Ino) {
    net.cluster.end_session(SessionId(1));
    net.cluster.drop_leases();
    net.cluster.inodes.get_mut(&ino).unwrap().attr.fence.0 += 1;
}

fn losses(net: &mut Net) -> Vec<(Vec<u8>, LossCause)> {
    let notices = std::iter::from_fn(|| net.clients[0].poll_notice());
    notices.filter_map(|it| Some((it.path, it.loss?))).collect()
}

#[test]
fn a_timed_out_fsync_discards_nothing() {
    for timeout in [SECOND, CALL_DEADLINE, 50 * SECOND] {
        let mut net = Net::new(1, 1);
        net.clients[0].set_timeout(Some(timeout));
        let file = create(&mut net, 0);
        write(&mut net, 0, file, 0, &[7; 9000]);
        set_down(&mut net, true);
        let (began, fsync) = (net.now, start_sync(&mut net, file.0));
        assert!(net.run_until(timeout, |net| net.outcomes.contains_key(&(0, fsync))));
        assert!(net.now.since(began) > timeout * 9 / 10);
        assert_eq!(net.outcomes[&(0, fsync)], Err(FsError::Io));
        net.pass(OUTAGE);
        set_down(&mut net, false);
        net.pass(5 * SECOND);
        assert_eq!(net.cluster.inodes[&file.0].attr.size, 9000);
        sync(&mut net, 0, file.0);
        assert_eq!(losses(&mut net), []);
    }
}

#[test]
fn without_a_timeout_calls_outlast_the_outage() {
    let mut net = Net::new(1, 1);
    net.clients[0].set_timeout(None);
    let file = create(&mut net, 0);
    write(&mut net, 0, file, 0, &[7; 9000]);
    set_down(&mut net, true);
    let calls = [
        start_sync(&mut net, file.0),
        net.start(0, Call::GetAttr { ino: ROOT }),
        net.start(0, Call::StatFs),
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
        let mut net = Net::new(1, 2);
        let file = create(&mut net, 0);
        write(&mut net, 0, file, 0, &vec![1; 300_000]);
        let fsync = start_sync(&mut net, file.0);
        net.pass(Duration::from_millis(millis));
        write(&mut net, 0, file, 300_000, &[2; 9000]);
        set_down(&mut net, true);
        net.pass(12 * SECOND);
        expire_session(&mut net, file.0);
        if other_writer {
            net.cluster.change_content(file.0);
            let attr = &mut net.cluster.inodes.get_mut(&file.0).unwrap().attr;
            (attr.change, attr.mtime.seconds) = (attr.change + 1, 3_000_000);
        }
        let last = start_sync(&mut net, file.0);
        set_down(&mut net, false);
        if other_writer {
            assert_eq!(end(&mut net, last), Err(FsError::Io), "at {millis} ms");
            assert_eq!(losses(&mut net), [(b"f".to_vec(), LossCause::Conflict)]);
            assert!(net.cluster.inodes[&file.0].attr.size <= 300_000);
        } else {
            assert_eq!(end(&mut net, last), Ok(Reply::Done), "at {millis} ms");
            assert_eq!(end(&mut net, fsync), Ok(Reply::Done));
            let expected = [vec![1; 300_000], vec![2; 9000]].concat();
            assert!(read(&mut net, 0, file, 0, 1 << 20) == expected);
        }
    }
}

/// A delayed write of the old session must not overwrite what the new one saves.
#[test]
fn the_next_session_writes_under_a_new_fence() {
    let mut net = Net::new(1, 3);
    let file = create(&mut net, 0);
    write(&mut net, 0, file, 0, &[1; 9000]);
    let fence = net.cluster.inodes[&file.0].attr.fence;
    net.lose_leases(|cluster| cluster.end_session(SessionId(1)));
    sync(&mut net, 0, file.0);
    assert!(net.cluster.inodes[&file.0].attr.fence > fence);
}

const OWNER: LockOwner = LockOwner(1);

fn lock(net: &mut Net, ino: Ino) {
    let lock = LockRange {
        start: 0,
        end: 9,
        kind: LockKind::Exclusive,
        pid: 1,
    };
    net.call(
        0,
        Call::SetLock {
            ino,
            owner: OWNER,
            lock,
            wait: false,
        },
    )
    .unwrap();
}

#[test]
fn writes_made_under_a_lock_survive_a_takeover_only_if_they_append() {
    for (offset, expected) in [(0, &b"old"[..]), (3, &b"oldnew"[..])] {
        let mut net = Net::new(1, 3);
        let (ino, handle) = create(&mut net, 0);
        write(&mut net, 0, (ino, handle), 0, b"old");
        sync(&mut net, 0, ino);
        lock(&mut net, ino);
        write(&mut net, 0, (ino, handle), offset, b"new");
        expire_session(&mut net, ino);
        let owner = Some(OWNER);
        net.start(0, Call::Release { ino, handle, owner });
        net.pass(5 * SECOND);
        assert_eq!(net.cluster.inodes[&ino].inline.as_deref(), Some(expected));
        let loss = (offset == 0).then(|| (b"f".to_vec(), LossCause::Locks));
        assert_eq!(losses(&mut net).pop(), loss);
    }
}

#[test]
fn fsync_fails_once_when_a_lock_on_another_file_is_lost() {
    let mut net = Net::new(1, 3);
    let file = create(&mut net, 0);
    lock(&mut net, ROOT);
    write(&mut net, 0, file, 0, b"guarded");
    expire_session(&mut net, file.0);
    let fsync = start_sync(&mut net, file.0);
    assert_eq!(end(&mut net, fsync), Err(FsError::Io));
    sync(&mut net, 0, file.0);
    assert_eq!(net.cluster.inodes[&file.0].attr.size, 7);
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
    let mut net = Net::new(1, 4);
    net.clients[0].set_timeout(timeout);
    let (ino, handle) = create(&mut net, 0);
    write(&mut net, 0, (ino, handle), 0, b"old");
    sync(&mut net, 0, ino);
    set_down(&mut net, true);
    net.pass(5 * SECOND);
    let (offset, data) = (Some(0), Bytes::from_static(b"new"));
    let stored = Call::Write {
        ino,
        handle,
        offset,
        data,
        mapped: true,
    };
    assert_eq!(net.call(0, stored), Ok(Reply::Written(3)));
    expire_session(&mut net, ino);
    set_down(&mut net, false);
    sync(&mut net, 0, ino);
    assert_eq!(
        net.cluster.inodes[&ino].inline.as_deref(),
        Some(&b"new"[..])
    );
}

/// Another mount has read the file before the outage. Otherwise as above.
#[test]
fn mapped_pages_are_accepted_after_a_shared_lease_in_a_long_outage() {
    let mut net = Net::new(2, 4);
    net.clients[0].set_timeout(None);
    let (ino, handle) = create(&mut net, 0);
    write(&mut net, 0, (ino, handle), 0, b"old");
    sync(&mut net, 0, ino);
    let other = super::content::open(&mut net, 1, ino, super::content::BOTH);
    read(&mut net, 1, (ino, other), 0, 3);
    read(&mut net, 0, (ino, handle), 0, 3);
    set_down(&mut net, true);
    let (offset, data) = (Some(0), Bytes::from_static(b"new"));
    let stored = Call::Write {
        ino,
        handle,
        offset,
        data,
        mapped: true,
    };
    let id = net.start(0, stored);
    assert!(net.run_until(15 * SECOND, |net| net.outcomes.contains_key(&(0, id))));
    assert_eq!(net.outcomes[&(0, id)], Ok(Reply::Written(3)));
    set_down(&mut net, false);
    sync(&mut net, 0, ino);
    let saved = net.cluster.inodes[&ino].inline.as_deref();
    assert_eq!(saved, Some(&b"new"[..]));
}

#[test]
fn a_mount_follows_its_volumes_timeout_until_it_has_its_own() {
    let of = |timeout| VolumeSettings::default().with_timeout(timeout);
    let mut net = Net::new(1, 5);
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
    let mut net = Net::new(1, 5);
    let file = create(&mut net, 0);
    let rename = Call::Rename {
        dir: ROOT,
        name: b"f".to_vec(),
        to_dir: ROOT,
        to_name: b"g".to_vec(),
        mode: RenameMode::NoReplace,
        victim: None,
    };
    net.call(0, rename).unwrap();
    write(&mut net, 0, file, 0, b"unsaved");
    set_down(&mut net, true);
    net.clients[0].set_timeout(None);
    net.input(0, Input::Unmount);
    assert!(!net.run_until(OUTAGE, |net| net.gone == [0]));
    net.clients[0].set_timeout(Some(CALL_DEADLINE));
    assert!(net.run_until(2 * SECOND, |net| net.gone == [0]));
    assert_eq!(losses(&mut net), [(b"g".to_vec(), LossCause::Unmounted)]);
}
