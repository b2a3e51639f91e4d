//! What calls wait for, and the causes of EIO.

use std::time::Duration;

use polyfs_client::diagnosis::{IoCause, Resource};
use polyfs_schema::attr::FileKind;
use polyfs_schema::error::FsError;
use polyfs_schema::limits::CALL_DEADLINE;
use polyfs_schema::vfs::{Call, LockKind};

use super::lost_locks::uses;
use super::script::{A, B, SECOND, end, lose_lock, start_sync, with_file, write};
use crate::calls::{self, make};
use crate::cluster::ROOT;

#[test]
fn a_timeout_names_what_the_call_waited_for() {
    let (mut net, file) = with_file(1, 1);
    write(&mut net, 0, file, 0, &[7; 39_000]);
    (net.faults.partitioned, net.faults.master_unreachable) = (true, true);
    let mkdir = make(ROOT, "d", FileKind::Directory);
    let calls = [
        (
            start_sync(&mut net, file.0),
            Some(file.0),
            Resource::WriteBack,
        ),
        (net.start(mkdir), Some(ROOT), Resource::Metadata),
        (net.start(Call::StatFs), None, Resource::Master),
    ];

    net.pass(SECOND);
    for (id, ino, resource) in calls {
        let wait = net.clients[0].wait_of(id, ino).unwrap();
        assert_eq!(wait.resource, resource);
        assert_eq!(wait.region.is_some(), resource != Resource::Master);
    }

    net.pass(CALL_DEADLINE * 2);
    for (id, ino, resource) in calls {
        assert_eq!(net.outcome(id).unwrap(), Err(FsError::Io));
        assert_eq!(net.clients[0].wait_of(id, ino), None);
        let cause = net.clients[0].io_cause(id, ino);
        assert!(
            matches!(cause, IoCause::TimedOut(wait) if wait.resource == resource),
            "{cause}"
        );
    }
}

#[test]
fn locks_explain_a_wait_and_the_errors_after_their_loss() {
    let (mut net, file) = with_file(1, 1);
    let (ino, kind) = (file.0, LockKind::Exclusive);
    let lock = calls::range(0, 9, kind);
    let take = |owner| calls::set_lock(ino, owner, lock, true);
    net.call(take(A)).unwrap();
    let blocked = net.start(take(B));
    // The waiter alternates between requests and pauses.
    assert!((0..100).any(|_| {
        net.pass(Duration::from_millis(1));
        net.clients[0].wait_of(blocked, Some(ino)) == Some(Resource::Lock.into())
    }));

    lose_lock(&mut net, ino, 0);
    for call in uses(file) {
        let id = net.start(call);
        assert_eq!(end(&mut net, id), Err(FsError::Io));
        assert_eq!(net.clients[0].io_cause(id, Some(ino)), IoCause::LocksLost);
    }
}

#[test]
fn fsync_names_the_crash_that_lost_its_writes() {
    let (mut net, (ino, _)) = with_file(1, 1);
    net.clients[0].mark_lost(ino);
    let id = start_sync(&mut net, ino);
    assert_eq!(end(&mut net, id), Err(FsError::Io));
    assert_eq!(
        net.clients[0].io_cause(id, Some(ino)),
        IoCause::PreviousWorker
    );
}
