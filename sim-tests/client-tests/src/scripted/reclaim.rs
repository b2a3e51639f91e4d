//! The writer of an exclusive volume keeps its locks when its session ends (P21).

use std::time::Duration;

use polyfs_client::port::Output;
use polyfs_schema::error::FsError;
use polyfs_schema::ids::SessionId;
use polyfs_schema::limits::{SESSION_RENEWAL, SESSION_TERM, SLOTS_PER_SESSION};
use polyfs_schema::place::Ino;
use polyfs_schema::vfs::{Call, Reply};
use polyfs_schema::volume::{Setting, VolumeSettings};
use polyfs_schema::writer::WriterRefusal;

use super::exclusive::refuse;
use super::handover::upgrade;
use super::locks::{delegate, set, unlock};
use super::lost_locks::uses;
use super::script::{
    A, B, create, end, expire_session, lose_lease, refuse_session, start_sync, sync, write,
};
use crate::calls::File;
use crate::cluster::{Cluster, Config};

fn set_exclusive(net: &mut Cluster, is_on: bool) {
    net.clients[0].set_volume_settings(VolumeSettings::default().with(Setting::Exclusive, is_on));
}

/// The first mount is the writer. Its owner `A` has locked byte 0 of a synced file, and `B` byte 2.
fn locked_file(seed: u64) -> (Cluster, File) {
    let mut net = Cluster::new(Config::seeded(2, seed));
    let file = create(&mut net, 0);
    write(&mut net, 0, file, 0, b"saved");
    sync(&mut net, 0, file.0);
    set_exclusive(&mut net, true);
    net.pass(SESSION_RENEWAL * 2);
    net.call(set(file.0, A, 0)).unwrap();
    net.call(set(file.0, B, 2)).unwrap();
    (net, file)
}

/// The bytes that the region has locked for the writer's current session.
fn locked_bytes(net: &Cluster, ino: Ino) -> Vec<u64> {
    let held = net.locks(ino).held;
    let own = held
        .iter()
        .filter(|it| Some(it.owner.0) == net.clients[0].latest_session());
    let mut bytes = Vec::from_iter(own.map(|it| it.range.start));
    bytes.sort_unstable();
    bytes
}

fn assert_revoked(net: &mut Cluster, file: File) {
    for call in uses(file) {
        assert_eq!(net.call(call.clone()), Err(FsError::Io), "{call:?}");
    }
    assert_eq!(net.inline(file.0).unwrap(), b"saved"[..]);
}

#[test]
fn locks_handles_and_unsynced_data_outlive_repeated_expiry() {
    for seed in 0..40 {
        let (mut net, file) = locked_file(seed);
        if seed % 2 == 1 {
            delegate(&mut net, 0, file.0);
        }
        net.call(set(file.0, A, 4)).unwrap();
        write(&mut net, 0, file, 0, b"dirty");
        expire_session(&mut net);
        let [_, _, fsync, ..] = uses(file);
        let fsync = net.start(fsync);
        // The next session ends at any point of the reclaim.
        net.pass(Duration::from_millis(seed));
        expire_session(&mut net);
        assert_eq!(end(&mut net, fsync), Ok(Reply::Done), "seed {seed}");
        net.pass(SESSION_TERM);
        assert_eq!(net.inline(file.0).unwrap(), b"dirty"[..], "seed {seed}");
        assert_eq!(locked_bytes(&net, file.0), [0, 2, 4], "seed {seed}");
        for client in [1, 0] {
            assert_eq!(
                net.call_on(client, set(file.0, B, 0)),
                Err(FsError::WouldBlock)
            );
        }
        for call in uses(file) {
            net.call(call).unwrap();
        }
    }
}

#[test]
fn lock_calls_in_flight_start_over_behind_the_reclaim() {
    let (mut net, (ino, _)) = locked_file(1);
    net.faults.nodes_unreachable = true;
    let release = net.start(unlock(ino, B, 2));
    let rivals = Vec::from_iter((0..SLOTS_PER_SESSION).map(|_| net.start(set(ino, B, 0))));
    let acquire = net.start(set(ino, B, 4));
    expire_session(&mut net);
    net.pass(SESSION_TERM);
    net.faults.nodes_unreachable = false;
    for id in rivals {
        assert_eq!(end(&mut net, id), Err(FsError::WouldBlock));
    }
    for id in [release, acquire] {
        assert_eq!(end(&mut net, id), Ok(Reply::Done));
    }
    // The writer may have a delegation, which only another mount's request returns to the region.
    let is_locked = |byte| net.call_on(1, set(ino, A, byte)) == Err(FsError::WouldBlock);
    assert_eq!([0, 2, 4].map(is_locked), [true, false, true]);
}

#[test]
fn a_reclaim_waits_for_the_region_to_end_the_previous_session() {
    let (mut net, (ino, _)) = locked_file(2);
    // Only the master has ended the session so far.
    net.master.end_sessions_of(0);
    net.pass(SESSION_TERM / 2);
    net.faults.nodes_unreachable = true;
    net.pass(SESSION_TERM * 5);
    net.faults.nodes_unreachable = false;
    net.pass(SESSION_RENEWAL);
    net.end_in_regions(SessionId(1));
    net.pass(SESSION_RENEWAL);
    assert_eq!(locked_bytes(&net, ino), [0, 2]);
}

#[test]
fn a_conflicting_lock_revokes_the_file_before_any_write() {
    let (mut net, file) = locked_file(3);
    write(&mut net, 0, file, 0, b"dirty");
    expire_session(&mut net);
    net.call_on(1, set(file.0, A, 2)).unwrap();
    let fsync = start_sync(&mut net, file.0);
    net.pass(SESSION_TERM);
    assert_eq!(end(&mut net, fsync), Err(FsError::Io));
    assert_revoked(&mut net, file);
    assert!(locked_bytes(&net, file.0).is_empty());
}

#[test]
fn a_fenced_mount_loses_its_locks() {
    let (mut net, file) = locked_file(5);
    write(&mut net, 0, file, 0, b"dirty");
    refuse_session(&mut net);
    let (_, outputs) = refuse(&mut net, WriterRefusal::Fenced);
    assert!(
        outputs
            .iter()
            .any(|it| matches!(it, Output::LocksLost { .. }))
    );
    assert_revoked(&mut net, file);
}

#[test]
fn locks_survive_an_upgrade_at_any_point_of_the_reclaim() {
    for millis in 1_950..2_050 {
        let (mut net, (ino, _)) = locked_file(6);
        expire_session(&mut net);
        net.pass(Duration::from_millis(millis));
        upgrade(&mut net);
        set_exclusive(&mut net, true);
        net.pass(SESSION_TERM);
        assert_eq!(locked_bytes(&net, ino), [0, 2], "after {millis} ms");
    }
}

#[test]
fn stat_includes_unsynced_data_before_the_lease_is_regained() {
    let (mut net, file) = locked_file(7);
    write(&mut net, 0, file, 0, b"unsynced");
    lose_lease(&mut net, file.0);
    let shown = net.call(Call::GetAttr { ino: file.0 });
    assert!(
        matches!(&shown, Ok(Reply::Attr(attr)) if attr.size == 8),
        "{shown:?}"
    );
}
