//! A change of a locked file fences its holder only if another mount has taken the lock too.

use polyfs_schema::level::{Level, Levels};
use polyfs_schema::request::{MetaOp, RequestBody};
use polyfs_schema::vfs::{Call, LockKind, LockOwner};

use super::{Absence, Bed, OTHER, lock, write};
use crate::calls::{self, File, create, created, fsync, truncate};
use crate::cluster::{Config, Packet, ROOT};

const NEWEST: Level = Levels::BUILD.newest;

fn rotate(file: File) -> Vec<Call> {
    vec![truncate(file.0, 0)]
}

fn append(file: File) -> Vec<Call> {
    vec![write(file, None, "line")]
}

fn take_and_release(file: File) -> Vec<Call> {
    let unlock = calls::unlock(file.0, LockOwner(1), 0, u64::MAX);
    vec![lock(file, 1, LockKind::Exclusive), unlock]
}

/// Whether a daemon that has locked a shared log is fenced, after another mount's `steps` on it.
fn is_fenced(level: Level, steps: &[fn(File) -> Vec<Call>], loses_response: bool) -> bool {
    let mut bed = Bed::with(Config::two_mounts(level));
    let daemon = bed.spawn(&[]);
    let log = created(bed.call(&daemon, create(ROOT, "log")));
    bed.call(&daemon, lock(log, 1, LockKind::Exclusive))
        .unwrap();
    bed.call(&daemon, write(log, None, &"a".repeat(9000)))
        .unwrap();
    bed.call(&daemon, fsync(log.0, Some(log.1))).unwrap();
    bed.change_elsewhere(ROOT, "log", append);
    bed.leave(Absence::Expired);
    for step in steps {
        bed.change_elsewhere(ROOT, "log", step);
        bed.cluster.pass_millis(1500);
    }
    bed.come_back(Absence::Expired);
    if loses_response {
        let is_reclaim =
            |it: &RequestBody| matches!(it, RequestBody::MetaOp(MetaOp::ReclaimLocks { .. }));
        bed.cluster.trace.clear();
        while !bed.cluster.trace.requests().any(is_reclaim) {
            bed.cluster.pass_millis(1);
        }
        bed.cluster.network.hold(Packet::is_response);
        bed.cluster.pass_millis(100);
        assert!(!bed.cluster.network.take_held().is_empty());
        bed.leave(Absence::Expired);
        bed.come_back(Absence::Expired);
    }
    let is_fenced = bed.fenced() == [daemon.id];
    assert_eq!(bed.can_write(&daemon), !is_fenced);
    let other = created(bed.cluster.call_on(OTHER, create(ROOT, "log")));
    let taken = bed.cluster.call_on(OTHER, lock(other, 1, LockKind::Shared));
    assert!(taken.is_ok(), "the lock of a changed file is lost");
    is_fenced
}

#[test]
fn rotation_and_unlocked_appends_fence_nobody() {
    for loses_response in [false, true] {
        assert!(!is_fenced(NEWEST, &[rotate], loses_response));
        assert!(!is_fenced(NEWEST, &[append], loses_response));
    }
}

#[test]
fn a_lock_that_was_taken_and_released_fences_whatever_else_changed() {
    for loses_response in [false, true] {
        assert!(is_fenced(NEWEST, &[take_and_release], loses_response));
        assert!(is_fenced(
            NEWEST,
            &[take_and_release, rotate],
            loses_response
        ));
        assert!(is_fenced(
            NEWEST,
            &[append, take_and_release],
            loses_response
        ));
    }
}

#[test]
fn level_10_cannot_tell_a_change_from_a_taken_lock() {
    for step in [rotate, append, take_and_release] {
        assert!(is_fenced(Level::BASE, &[step], false));
    }
}
