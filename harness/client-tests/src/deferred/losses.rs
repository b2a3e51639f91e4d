//! The report of a loss reaches a program, whatever else flushes the mount before or during the loss.

use core::time::Duration;

use polyfs_client::port::{Input, Signal, WRITE_BACK};
use polyfs_schema::error::FsError;
use polyfs_schema::place::Ino;
use polyfs_schema::request::RequestBody;
use polyfs_schema::snapshot::EraNotice;
use polyfs_schema::vfs::{Call, Handle, OpenFlags, Reply};
use polyfs_schema::volume::VolumeSettings;

use super::world::World;
use super::{OWNER, ROOT, append, attr, create, lookup, put, queued, start, sync};

type File = (Ino, Handle);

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
    world: World,
    loss: Loss,
    dir: Ino,
    /// The file whose fsync must report the loss. It is not part of a lost queue.
    file: File,
}

impl Doomed {
    fn new(loss: Loss) -> Self {
        let (mut world, dir) = start();
        if matches!(loss, Loss::RejectedWrites) {
            world.clients[0].set_volume_settings(VolumeSettings::default());
        }
        let file = create(&mut world, ROOT, "commit", OpenFlags::READ_WRITE);
        append(&mut world, file, 9000).unwrap();
        sync(&mut world, file.0).unwrap();
        world.drops = |body| matches!(body, RequestBody::DataOp(_));
        if matches!(loss, Loss::RejectedWrites) {
            append(&mut world, file, 9000).unwrap();
        } else {
            put(&mut world, dir, "data", 9000);
            world.pass(100);
            assert!(queued(&world) > 0);
        }
        Self {
            world,
            loss,
            dir,
            file,
        }
    }

    fn lose(&mut self) {
        let world = &mut self.world;
        assert_eq!(world.clients[0].write_losses(), 0);
        if matches!(self.loss, Loss::ExpiredQueue) {
            world.expire_session();
        } else {
            world.write_error = Some(FsError::NoSpace);
            world.drops = |_| false;
            world.pass(5000);
            world.write_error = None;
        }
        assert!(world.clients[0].write_losses() > 0, "{:?}", self.loss);
    }

    fn notify_snapshot(&mut self, attempt: u64) {
        let session = self.world.clients[0].session_id().unwrap();
        let notice = EraNotice::Flush(attempt);
        self.world.input(0, Input::Era { session, notice });
    }

    fn open(&mut self, flags: OpenFlags) -> File {
        let ino = self.file.0;
        match self.world.call(0, Call::Open { ino, flags }) {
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
            assert_eq!(self.world.call(0, fsync(file)), expected, "{:?}", self.loss);
        }
    }
}

const fn fsync((ino, handle): File) -> Call {
    Call::Sync {
        ino,
        handle: Some(handle),
        data_only: false,
    }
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
            if doomed.world.clients[0].write_losses() == 0 {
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
            assert_eq!(doomed.world.acknowledged, []);
            doomed.lose();
        }
        doomed.notify_snapshot(2);
        doomed.world.pass(100);
        assert!(doomed.world.acknowledged.contains(&EraNotice::Flush(2)));
    });
}

/// A reload, `polyfs sync` and the Docker plugin make this call.
#[test]
fn an_internal_write_back_succeeds_and_leaves_the_report() {
    assert_report_survives(|doomed, is_lost| {
        let call = doomed.world.start(0, WRITE_BACK);
        if !is_lost {
            doomed.lose();
        }
        assert_eq!(doomed.world.finish(call), Ok(Reply::Done));
    });
}

#[test]
fn an_internal_write_back_waits_for_the_queue_and_for_buffered_writes() {
    for loss in LOSSES {
        let Doomed { mut world, .. } = Doomed::new(loss);
        world.clients[0].set_timeout(Some(Duration::from_secs(1)));
        assert_eq!(world.call(0, WRITE_BACK), Err(FsError::Io), "{loss:?}");
        world.clients[0].set_timeout(None);
        world.drops = |_| false;
        assert_eq!(world.call(0, WRITE_BACK), Ok(Reply::Done));
        assert!(world.clients[0].unsaved_paths().is_empty() && queued(&world) == 0);
    }
}

#[test]
fn the_report_survives_reloads_and_stays_in_the_crash_journal() {
    for loss in LOSSES {
        let mut doomed = Doomed::new(loss);
        doomed.lose();
        let losses = doomed.world.clients[0].write_losses();
        doomed.world.reload();
        doomed.world.reload();
        let client = &mut doomed.world.clients[0];
        assert_eq!(client.write_losses(), losses);
        client.track_unsaved();
        let journal: Vec<_> = core::iter::from_fn(|| client.poll_unsaved()).collect();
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
            let now = doomed.world.now;
            let client = &mut doomed.world.clients[0];
            client.suspend(now, Duration::from_secs(20)).unwrap();
            doomed.lose();
            let world = &mut doomed.world;
            let record = world.clients[0].poll_suspended().unwrap().unwrap();
            world.resume((!is_cancelled).then_some(record.as_slice()));
            doomed.assert_reported_once(doomed.file);
        }
    }
}

#[test]
fn close_release_and_unlock_leave_the_report_to_a_later_open() {
    for loss in LOSSES {
        let mut doomed = Doomed::new(loss);
        doomed.world.clients[0].set_sync_on_close(true);
        let ((ino, handle), owner) = (doomed.file, OWNER);
        let close = doomed.world.start(0, Call::Flush { ino, handle, owner });
        doomed.lose();
        assert!(doomed.world.finish(close).is_err(), "{loss:?}");
        let (start, end) = (0, 9);
        for call in [
            Call::Flush { ino, handle, owner },
            Call::Unlock {
                ino,
                owner,
                start,
                end,
            },
            Call::Release {
                ino,
                handle,
                owner: Some(owner),
            },
        ] {
            doomed.world.call(0, call).unwrap();
        }
        let later = doomed.open(OpenFlags::READ_WRITE);
        doomed.assert_reported_once(later);
    }
}

#[test]
fn recalls_and_idle_timers_leave_the_report() {
    assert_report_survives(|doomed, is_lost| {
        let (ino, flags) = (doomed.file.0, OpenFlags::READ_WRITE);
        doomed.world.start(1, Call::Open { ino, flags });
        let (dir, name) = (doomed.dir, "data".into());
        doomed.world.start(1, Call::Lookup { dir, name });
        doomed.world.pass(if is_lost { 30_000 } else { 100 });
    });
}

#[test]
fn an_unmount_leaves_the_report_to_a_descriptor_that_is_still_open() {
    for loss in [Loss::RejectedQueue, Loss::RejectedWrites] {
        let mut doomed = Doomed::new(loss);
        doomed.world.input(0, Input::Unmount);
        doomed.lose();
        doomed.assert_reported_once(doomed.file);
    }
}

#[test]
fn an_interrupted_fsync_leaves_the_report() {
    for loss in LOSSES {
        let mut doomed = Doomed::new(loss);
        let world = &mut doomed.world;
        let call = world.start(0, fsync(doomed.file));
        world.pass(1500);
        world.clients[0].interrupt(world.now, call, Signal::Fatal);
        world.input(0, Input::Tick);
        assert_eq!(world.finish(call), Err(FsError::Interrupted), "{loss:?}");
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
            let page = doomed.world.start(0, write(mapped, true));
            doomed.lose();
            assert_eq!(doomed.world.finish(page), Err(FsError::NoSpace));
        } else {
            doomed.lose();
            doomed.world.call(0, write(mapped, true)).unwrap();
        }
        doomed.assert_reported_once(mapped);
    }
}

#[test]
fn a_write_that_times_out_leaves_the_report() {
    let mut doomed = Doomed::new(Loss::RejectedWrites);
    doomed.lose();
    let file = doomed.open(SYNCHRONOUS);
    let world = &mut doomed.world;
    world.clients[0].set_timeout(Some(Duration::from_secs(1)));
    world.drops = |body| matches!(body, RequestBody::DataOp(_));
    assert_eq!(world.call(0, write(file, false)), Err(FsError::Io));
    world.clients[0].set_timeout(None);
    world.drops = |_| false;
    doomed.assert_reported_once(file);
}

#[test]
fn a_sync_of_the_mount_by_a_program_reports_a_lost_queue() {
    let mut doomed = Doomed::new(Loss::ExpiredQueue);
    doomed.lose();
    let world = &mut doomed.world;
    assert_eq!(world.call(0, Call::SYNC_MOUNT), Err(FsError::Io));
    assert_eq!(world.call(0, Call::SYNC_MOUNT), Ok(Reply::Done));
    assert_eq!(attr(lookup(world, 1, doomed.dir, "data")).size, 0);
}
