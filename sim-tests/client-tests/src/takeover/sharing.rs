//! Ordinary sharing fences nobody.

use polyfs_schema::attr::{SetAttr, SetTime};
use polyfs_schema::level::Level;
use polyfs_schema::place::Ino;
use polyfs_schema::request::{MetaOp, RequestBody};
use polyfs_schema::vfs::LockKind;
use polyfs_schema::volume::{Setting, VolumeSettings};

use super::{ABSENCES, Absence, Bed, OTHER, lock, rename, write};
use crate::calls::{create, created, fsync, lookup, set_attr, truncate, unlink};
use crate::cluster::{Config, META, Packet, ROOT};

/// A server saves `file`. Nothing that the other mount does `before` and `during` the absence may fence it.
fn assert_unfenced(before: impl Fn(&mut Bed, Ino), during: impl Fn(&mut Bed, Ino)) {
    for absence in ABSENCES {
        let mut bed = Bed::new();
        let dir = bed.mkdir("dir");
        let server = bed.spawn(&[]);
        bed.save(&server, dir, "file", &"a".repeat(9000));
        before(&mut bed, dir);
        bed.leave(absence);
        during(&mut bed, dir);
        bed.come_back(absence);
        assert_eq!(bed.fenced(), [], "{absence:?}");
        bed.save(&server, dir, "file", "goes on");
    }
}

fn append_elsewhere(bed: &mut Bed, dir: Ino) {
    bed.change_elsewhere(dir, "file", |it| vec![write(it, None, "line")]);
}

#[test]
fn a_shared_log() {
    assert_unfenced(append_elsewhere, append_elsewhere);
}

#[test]
fn a_shared_log_that_was_written_under_a_directory_lease() {
    for (has_new_leader, is_shared) in [(false, true), (true, true), (true, false)] {
        let mut bed = Bed::with(Config {
            settings: VolumeSettings::default().with(Setting::DeferredMetadata, true),
            ..Config::two_mounts(Level::BASE)
        });
        let server = bed.spawn(&[]);
        bed.save(&server, ROOT, "file", &"a".repeat(9000));
        assert!(bed.cluster.clients[0].deferred_stats().answered > 0);
        if has_new_leader {
            bed.cluster.restart_leader(META);
        }
        match is_shared {
            true => append_elsewhere(&mut bed, ROOT),
            false => drop(bed.cluster.call_on(OTHER, lookup(ROOT, "file")).unwrap()),
        }
        bed.cluster.pass_millis(3000);
        bed.leave(Absence::Retained);
        append_elsewhere(&mut bed, ROOT);
        bed.come_back(Absence::Retained);
        let replaced = Vec::from_iter((!is_shared).then_some(server.id));
        assert_eq!(bed.fenced(), replaced, "new leader: {has_new_leader}");
    }
}

#[test]
fn a_shared_log_that_the_other_mount_wrote_first() {
    for absence in ABSENCES {
        let mut bed = Bed::new();
        let dir = bed.mkdir("dir");
        bed.save_elsewhere(dir, "file", "");
        let server = bed.spawn(&[]);
        append_elsewhere(&mut bed, dir);
        bed.save(&server, dir, "file", "line");
        bed.leave(absence);
        append_elsewhere(&mut bed, dir);
        bed.come_back(absence);
        assert_eq!(bed.fenced(), [], "{absence:?}");
    }
}

#[test]
fn sessions_in_a_directory_that_both_mounts_use() {
    // After the longer pause, no recall announces the other mount's file.
    for pause in [0, 150_000] {
        let before = |bed: &mut Bed, dir| {
            bed.cluster.pass_millis(pause);
            bed.save_elsewhere(dir, "other session", "b");
        };
        assert_unfenced(before, |bed, dir| bed.save_elsewhere(dir, "file", "b"));
    }
}

#[test]
fn log_rotation_and_the_collection_of_sessions() {
    assert_unfenced(
        |_, _| {},
        |bed, dir| {
            bed.cluster
                .call_on(OTHER, rename(dir, "file", "file.1"))
                .unwrap();
            bed.save_elsewhere(dir, "file", "new log");
        },
    );
    assert_unfenced(
        |_, _| {},
        |bed, dir| {
            bed.change_elsewhere(dir, "file", |it| vec![truncate(it.0, 0)]);
        },
    );
    assert_unfenced(
        |_, _| {},
        |bed, dir| {
            bed.cluster.call_on(OTHER, unlink(dir, "file")).unwrap();
        },
    );
}

#[test]
fn reading_and_changing_attributes() {
    let (mode, now) = (Some(0o600), Some(SetTime::Now));
    let chmod = SetAttr {
        mode,
        ..SetAttr::default()
    };
    let touch = SetAttr {
        atime: now,
        mtime: now,
        ..SetAttr::default()
    };
    for set in [chmod, touch] {
        assert_unfenced(
            |_, _| {},
            |bed, dir| {
                bed.read_elsewhere(dir, "file");
                bed.change_elsewhere(dir, "file", |it| vec![set_attr(it.0, set.clone())]);
            },
        );
    }
}

#[test]
fn a_truncation_to_any_size() {
    for size in [100, 5000, 1 << 20] {
        let mut bed = Bed::new();
        let server = bed.spawn(&[]);
        bed.save(&server, ROOT, "file", &"a".repeat(9000));
        bed.leave(Absence::Retained);
        bed.change_elsewhere(ROOT, "file", |it| vec![truncate(it.0, size)]);
        bed.come_back(Absence::Retained);
        assert_eq!(bed.fenced(), [], "{size}");
    }
}

#[test]
fn a_colleague_edits_what_a_sleeping_laptop_has_saved() {
    for absence in ABSENCES {
        let mut bed = Bed::new();
        let shell = bed.spawn(&[]);
        let (copy, editor) = (bed.spawn(&[shell.id]), bed.spawn(&[shell.id]));
        bed.save(&copy, ROOT, "report", "draft");
        bed.exit(&copy);
        bed.save(&editor, ROOT, "letter", "draft");
        bed.leave(absence);
        bed.save_elsewhere(ROOT, "report", "final");
        bed.save_elsewhere(ROOT, "letter~", "final");
        bed.cluster
            .call_on(OTHER, rename(ROOT, "letter~", "letter"))
            .unwrap();
        bed.come_back(absence);
        assert_eq!(bed.fenced(), [], "{absence:?}");
        assert!(bed.can_write(&shell) && bed.can_write(&editor));
    }
}

#[test]
fn a_cron_jobs_lock_concerns_only_that_job() {
    for (kind, is_deleted) in [
        (LockKind::Exclusive, false),
        (LockKind::Exclusive, true),
        (LockKind::Shared, false),
    ] {
        let mut bed = Bed::new();
        let cron = bed.spawn(&[]);
        let (job, server) = (bed.spawn(&[cron.id]), bed.spawn(&[]));
        let own = created(bed.call(&job, create(ROOT, "lock")));
        bed.call(&job, lock(own, 1, kind)).unwrap();
        let upload = bed.write(&server, ROOT, "upload", "unsynced");
        bed.leave(Absence::Expired);
        match is_deleted {
            true => drop(bed.cluster.call_on(OTHER, unlink(ROOT, "lock")).unwrap()),
            false => {
                bed.change_elsewhere(ROOT, "lock", |it| vec![lock(it, 1, LockKind::Exclusive)])
            }
        }
        bed.cluster.pass_millis(2000);
        bed.come_back(Absence::Expired);
        bed.call(&server, fsync(upload.0, Some(upload.1))).unwrap();
        let is_replaced = kind == LockKind::Exclusive && !is_deleted;
        assert_eq!(bed.fenced(), Vec::from_iter(is_replaced.then_some(job.id)));
        assert!(bed.can_write(&cron));
    }
}

#[test]
fn an_outage_that_swallows_the_responses_to_own_changes() {
    for absence in ABSENCES.into_iter().filter(|it| *it != Absence::Reloaded) {
        for is_truncation in [false, true] {
            let mut bed = Bed::new();
            let server = bed.spawn(&[]);
            let file = bed.write(&server, ROOT, "file", "first");
            bed.call(&server, fsync(file.0, None)).unwrap();
            bed.cluster.pass_millis(3000);
            bed.cluster.network.hold(Packet::is_response);
            let change = match is_truncation {
                true => truncate(file.0, 9),
                false => write(file, None, "second"),
            };
            bed.cluster.with_program(&server).start(change);
            bed.cluster.with_program(&server).start(fsync(file.0, None));
            bed.cluster.pass_millis(100);
            bed.leave(absence);
            bed.cluster.release_held();
            assert!(bed.read_elsewhere(ROOT, "file").len() > 5);
            bed.come_back(absence);
            assert_eq!(bed.fenced(), [], "{absence:?}, {is_truncation}");
        }
    }
}

#[test]
fn a_holder_that_cannot_flush_delays_the_check_for_a_bounded_time() {
    let mut bed = Bed::new();
    let server = bed.spawn(&[]);
    bed.save(&server, ROOT, "file", "first");
    bed.leave(Absence::Retained);
    let file = created(bed.cluster.call_on(OTHER, create(ROOT, "file")));
    bed.cluster.network.hold(|it| {
        matches!(
            it.body(),
            Some(RequestBody::MetaOp(MetaOp::TrackedContent { .. }))
        )
    });
    bed.cluster
        .call_on(OTHER, write(file, None, "second"))
        .unwrap();
    bed.come_back(Absence::Retained);
    let began = bed.cluster.now.mono;
    assert!(bed.can_write(&server));
    assert!((5..10).contains(&bed.cluster.now.mono.since(began).as_secs()));
}
