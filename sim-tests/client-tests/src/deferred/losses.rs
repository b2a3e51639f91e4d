//! The report of a loss reaches a program, whatever else flushes the mount before or during the loss.

use std::time::Duration;

use polyfs_client::port::{Input, Signal, WRITE_BACK};
use polyfs_schema::error::FsError;
use polyfs_schema::place::Ino;
use polyfs_schema::request::RequestBody;
use polyfs_schema::snapshot::EraNotice;
use polyfs_schema::vfs::{Call, OpenFlags, Reply};
use polyfs_schema::volume::VolumeSettings;

use super::{OWNER, append, create, lookup, put, queued, start, sync};
use crate::calls::{self, File, attr};
use crate::cluster::{Cluster, ROOT};

const SYNCHRONOUS: OpenFlags = OpenFlags {
    sync: true,
    ..OpenFlags::READ_WRITE
};

#[derive(Clone, Copy, Debug)]
enum Loss {
    /// The queue is discarded with its session.
    ExpiredQueue,
    /// The cluster rejects a queued change.
    RejectedQueue,
    /// The cluster rejects the buffered writes of a durable volume.
    RejectedWrites,
}

const LOSSES: [Loss; 3] = [
    Loss::ExpiredQueue,
    Loss::RejectedQueue,
    Loss::RejectedWrites,
];

/// Mount 0 with changes that cannot be committed.
struct Doomed {
    cluster: Cluster,
    loss: Loss,
    dir: Ino,
    /// The file whose fsync must report the loss. It is not part of a lost queue.
    file: File,
}

impl Doomed {
    fn new(loss: Loss) -> Self {
        let (mut cluster, dir) = start();
        if matches!(loss, Loss::RejectedWrites) {
            cluster.clients[0].set_volume_settings(VolumeSettings::default());
        }
        let file = create(&mut cluster, ROOT, "commit", OpenFlags::READ_WRITE);
        append(&mut cluster, file, 9000).unwrap();
        sync(&mut cluster, file.0).unwrap();
        cluster.faults.drops = Some(|body| matches!(body, RequestBody::DataOp(_)));
        if matches!(loss, Loss::RejectedWrites) {
            append(&mut cluster, file, 9000).unwrap();
        } else {
            put(&mut cluster, dir, "data", 9000);
            cluster.pass_millis(100);
            assert!(queued(&cluster) > 0);
        }
        Self {
            cluster,
            loss,
            dir,
            file,
        }
    }

    fn lose(&mut self) {
        let cluster = &mut self.cluster;
        assert_eq!(cluster.clients[0].write_losses(), 0);
        if matches!(self.loss, Loss::ExpiredQueue) {
            cluster.expire_session();
        } else {
            cluster.faults.write_error = Some(FsError::NoSpace);
            cluster.faults.drops = None;
            cluster.pass_millis(5000);
            cluster.faults.write_error = None;
        }
        assert!(cluster.clients[0].write_losses() > 0, "{:?}", self.loss);
    }

    fn notify_snapshot(&mut self, attempt: u64) {
        let session = self.cluster.clients[0].session_id().unwrap();
        let notice = EraNotice::Flush(attempt);
        self.cluster.input(Input::Era { session, notice });
    }

    fn open(&mut self, flags: OpenFlags) -> File {
        let ino = self.file.0;
        match self.cluster.call(Call::Open { ino, flags }) {
            Ok(Reply::Opened(handle)) => (ino, handle),
            other => panic!("{other:?}"),
        }
    }

    #[track_caller]
    fn assert_reported_once(&mut self, file: File) {
        let error = match self.loss {
            Loss::ExpiredQueue => FsError::Io,
            Loss::RejectedQueue | Loss::RejectedWrites => FsError::NoSpace,
        };
        for expected in [Err(error), Ok(Reply::Done)] {
            assert_eq!(self.cluster.call(fsync(file)), expected, "{:?}", self.loss);
        }
    }
}

fn fsync((ino, handle): File) -> Call {
    calls::fsync(ino, Some(handle))
}

fn write((ino, handle): File, mapped: bool) -> Call {
    Call::Write {
        ino,
        handle,
        offset: Some(0),
        data: [1; 4096].as_slice().into(),
        mapped,
    }
}

/// Runs `step` once while the changes are still pending, and once after their loss.
fn assert_report_survives(step: impl Fn(&mut Doomed, bool)) {
    for loss in LOSSES {
        for is_lost in [false, true] {
            let mut doomed = Doomed::new(loss);
            if is_lost {
                doomed.lose();
            }
            step(&mut doomed, is_lost);
            if doomed.cluster.clients[0].write_losses() == 0 {
                doomed.lose();
            }
            doomed.assert_reported_once(doomed.file);
        }
    }
}

#[test]
fn a_snapshot_leaves_the_report_and_is_not_blocked_by_it() {
    assert_report_survives(|doomed, is_lost| {
        doomed.notify_snapshot(1);
        if !is_lost {
            assert_eq!(doomed.cluster.master.acknowledged, []);
            doomed.lose();
        }
        doomed.notify_snapshot(2);
        doomed.cluster.pass_millis(100);
        assert!(
            doomed
                .cluster
                .master
                .acknowledged
                .contains(&EraNotice::Flush(2))
        );
    });
}

/// A reload, `polyfs sync` and the Docker plugin make this call.
#[test]
fn an_internal_write_back_succeeds_and_leaves_the_report() {
    assert_report_survives(|doomed, is_lost| {
        let call = doomed.cluster.start(WRITE_BACK);
        if !is_lost {
            doomed.lose();
        }
        assert_eq!(doomed.cluster.finish(call), Ok(Reply::Done));
    });
}

#[test]
fn an_internal_write_back_waits_for_the_queue_and_for_buffered_writes() {
    for loss in LOSSES {
        let Doomed { mut cluster, .. } = Doomed::new(loss);
        cluster.clients[0].set_timeout(Some(Duration::from_secs(1)));
        assert_eq!(cluster.call(WRITE_BACK), Err(FsError::Io), "{loss:?}");
        cluster.clients[0].set_timeout(None);
        cluster.faults.drops = None;
        assert_eq!(cluster.call(WRITE_BACK), Ok(Reply::Done));
        assert!(cluster.clients[0].unsaved_paths().is_empty() && queued(&cluster) == 0);
    }
}

#[test]
fn the_report_survives_reloads_and_stays_in_the_crash_journal() {
    for loss in LOSSES {
        let mut doomed = Doomed::new(loss);
        doomed.lose();
        let losses = doomed.cluster.clients[0].write_losses();
        doomed.cluster.reload(0);
        doomed.cluster.reload(0);
        let client = &mut doomed.cluster.clients[0];
        assert_eq!(client.write_losses(), losses);
        client.track_unsaved();
        let journal: Vec<_> = std::iter::from_fn(|| client.poll_unsaved()).collect();
        let lost = match loss {
            Loss::RejectedWrites => doomed.file.0,
            Loss::ExpiredQueue | Loss::RejectedQueue => polyfs_client::DEFERRED_QUEUE,
        };
        assert!(journal.contains(&(lost, true)), "{loss:?}");
        doomed.assert_reported_once(doomed.file);
    }
}

#[test]
fn a_loss_during_a_handover_is_reported_by_either_client() {
    for loss in [Loss::RejectedQueue, Loss::RejectedWrites] {
        for is_cancelled in [false, true] {
            let mut doomed = Doomed::new(loss);
            let now = doomed.cluster.now;
            let client = &mut doomed.cluster.clients[0];
            client.suspend(now, Duration::from_secs(20)).unwrap();
            doomed.lose();
            let cluster = &mut doomed.cluster;
            let record = cluster.clients[0].poll_suspended().unwrap().unwrap();
            cluster.resume(0, (!is_cancelled).then_some(record.as_slice()));
            doomed.assert_reported_once(doomed.file);
        }
    }
}

#[test]
fn close_release_and_unlock_leave_the_report_to_a_later_open() {
    for loss in LOSSES {
        let mut doomed = Doomed::new(loss);
        doomed.cluster.clients[0].set_sync_on_close(true);
        let ((ino, handle), owner) = (doomed.file, OWNER);
        let close = doomed.cluster.start(Call::Flush { ino, handle, owner });
        doomed.lose();
        assert!(doomed.cluster.finish(close).is_err(), "{loss:?}");
        let (start, end) = (0, 9);
        for call in [
            Call::Flush { ino, handle, owner },
            calls::unlock(ino, owner, start, end),
            Call::Release {
                ino,
                handle,
                owner: Some(owner),
            },
        ] {
            doomed.cluster.call(call).unwrap();
        }
        let later = doomed.open(OpenFlags::READ_WRITE);
        doomed.assert_reported_once(later);
    }
}

#[test]
fn recalls_and_idle_timers_leave_the_report() {
    assert_report_survives(|doomed, is_lost| {
        let (ino, flags) = (doomed.file.0, OpenFlags::READ_WRITE);
        doomed.cluster.start_on(1, Call::Open { ino, flags });
        let (dir, name) = (doomed.dir, "data".into());
        doomed.cluster.start_on(1, Call::Lookup { dir, name });
        doomed
            .cluster
            .pass_millis(if is_lost { 30_000 } else { 100 });
    });
}

#[test]
fn an_unmount_leaves_the_report_to_a_descriptor_that_is_still_open() {
    for loss in [Loss::RejectedQueue, Loss::RejectedWrites] {
        let mut doomed = Doomed::new(loss);
        doomed.cluster.input(Input::Unmount);
        doomed.lose();
        doomed.assert_reported_once(doomed.file);
    }
}

#[test]
fn an_interrupted_fsync_leaves_the_report() {
    for loss in LOSSES {
        let mut doomed = Doomed::new(loss);
        let cluster = &mut doomed.cluster;
        let call = cluster.start(fsync(doomed.file));
        cluster.pass_millis(1500);
        cluster.clients[0].interrupt(cluster.now, call, Signal::Fatal);
        cluster.input(Input::Tick);
        assert_eq!(cluster.finish(call), Err(FsError::Interrupted), "{loss:?}");
        doomed.lose();
        doomed.assert_reported_once(doomed.file);
    }
}

#[test]
fn the_write_back_of_a_page_leaves_the_report() {
    for loss in LOSSES {
        let mut doomed = Doomed::new(loss);
        // The kernel names any writable descriptor of the file.
        let mapped = doomed.open(SYNCHRONOUS);
        if matches!(loss, Loss::RejectedWrites) {
            let page = doomed.cluster.start(write(mapped, true));
            doomed.lose();
            assert_eq!(doomed.cluster.finish(page), Err(FsError::NoSpace));
        } else {
            doomed.lose();
            doomed.cluster.call(write(mapped, true)).unwrap();
        }
        doomed.assert_reported_once(mapped);
    }
}

#[test]
fn a_write_that_times_out_leaves_the_report() {
    let mut doomed = Doomed::new(Loss::RejectedWrites);
    doomed.lose();
    let file = doomed.open(SYNCHRONOUS);
    let cluster = &mut doomed.cluster;
    cluster.clients[0].set_timeout(Some(Duration::from_secs(1)));
    cluster.faults.drops = Some(|body| matches!(body, RequestBody::DataOp(_)));
    assert_eq!(cluster.call(write(file, false)), Err(FsError::Io));
    cluster.clients[0].set_timeout(None);
    cluster.faults.drops = None;
    doomed.assert_reported_once(file);
}

#[test]
fn a_sync_of_the_mount_by_a_program_reports_a_lost_queue() {
    let mut doomed = Doomed::new(Loss::ExpiredQueue);
    doomed.lose();
    let cluster = &mut doomed.cluster;
    assert_eq!(cluster.call(Call::SYNC_MOUNT), Err(FsError::Io));
    assert_eq!(cluster.call(Call::SYNC_MOUNT), Ok(Reply::Done));
    assert_eq!(attr(lookup(cluster, 1, doomed.dir, "data")).size, 0);
}
