//! A replaced program is fenced, with all that it has under way.

use polyfs_client::programs::{FenceCause, ProgramId};
use polyfs_schema::error::FsError;
use polyfs_schema::level::Level;
use polyfs_schema::request::RequestBody;
use polyfs_schema::vfs::{Call, LockKind};
use polyfs_schema::volume::{Setting, VolumeSettings};

use super::{ABSENCES, Absence, Bed, OTHER, lock, rename, write};
use crate::calls::{self, create, created, fsync, release, unlink};
use crate::cluster::{Config, ROOT};

#[test]
fn a_database_without_locks_is_fenced_with_its_descendants() {
    for absence in ABSENCES {
        let mut bed = Bed::new();
        let dir = bed.mkdir("db");
        bed.save_elsewhere(dir, "control", "initial");
        let (shell, bystander) = (bed.spawn(&[]), bed.spawn(&[]));
        let server = bed.spawn(&[shell.id]);
        let worker = bed.spawn(&[server.id, shell.id]);
        bed.save(&server, dir, "pid", "old");
        bed.save(&server, dir, "control", "old run");
        bed.save(&bystander, dir, "notes", "mine");
        bed.leave(absence);
        bed.cluster.call_on(OTHER, unlink(dir, "pid")).unwrap();
        bed.save_elsewhere(dir, "pid", "new");
        bed.save_elsewhere(dir, "control", "new run");
        bed.come_back(absence);

        assert_eq!(
            bed.call(&worker, unlink(dir, "pid")),
            Err(FsError::Io),
            "{absence:?}"
        );
        assert_eq!(bed.fenced(), [server.id], "{absence:?}");
        // The fence outlives the client, and the ancestor.
        bed.exit(&server);
        bed.reload();
        bed.cluster.restart(0);
        bed.connect();
        let restarted = bed.spawn(&[shell.id]);
        let writing = [&worker, &shell, &bystander, &restarted].map(|it| bed.can_write(it));
        assert_eq!(writing, [false, true, true, true], "{absence:?}");
        assert_eq!(bed.read_elsewhere(dir, "pid"), "new");
    }
}

#[test]
fn its_buffered_writes_and_mapped_pages_reach_no_file() {
    for absence in [Absence::Retained, Absence::Expired] {
        for (is_in_flight, has_exited) in [(false, false), (true, false), (false, true)] {
            let mut bed = Bed::new();
            let dir = bed.mkdir("db");
            let (server, bystander) = (bed.spawn(&[]), bed.spawn(&[]));
            let [old, new] = ["a", "b"].map(|it| it.repeat(9000));
            for name in ["control", "table", "mapped"] {
                bed.save(&server, dir, name, &old);
            }
            let mapped = created(bed.call(&server, create(dir, "mapped")));
            bed.cluster.call(calls::read(mapped, 0, 4096)).unwrap();
            bed.cluster.pass_millis(1500);
            let table = bed.write(&server, dir, "table", &new);
            let notes = bed.write(&bystander, dir, "notes", "mine");
            if is_in_flight {
                bed.cluster.faults.drops = Some(|it| matches!(it, RequestBody::DataOp(_)));
                bed.cluster
                    .with_program(&server)
                    .start(fsync(table.0, Some(table.1)));
                bed.cluster.pass_millis(5);
            }
            bed.leave(absence);
            bed.cluster.faults.drops = None;
            bed.save_elsewhere(dir, "control", "new run");
            if has_exited {
                bed.exit(&server);
            }
            bed.come_back(absence);
            if !has_exited {
                let (ino, handle, data) = (mapped.0, mapped.1, new.clone().into());
                let store = Call::Write {
                    ino,
                    handle,
                    offset: Some(0),
                    data,
                    mapped: true,
                };
                bed.cluster.start(store);
            }

            assert_eq!(bed.fenced().len(), usize::from(!has_exited));
            assert!(bed.call(&bystander, fsync(notes.0, Some(notes.1))).is_ok());
            assert_eq!(
                calls::data(bed.cluster.call(calls::read(notes, 0, 9))),
                "mine"
            );
            for name in ["table", "mapped"] {
                let case = (absence, is_in_flight, has_exited, name);
                assert!(bed.read_elsewhere(dir, name) == old, "{case:?}");
            }
            bed.save(&bystander, dir, "table", "usable");
        }
    }
}

#[test]
fn the_loser_of_an_exclusive_lock_writes_no_other_file_and_frees_its_other_locks() {
    for absence in [Absence::Expired, Absence::Reloaded, Absence::Crashed] {
        let mut bed = Bed::new();
        let (job, bystander) = (bed.spawn(&[]), bed.spawn(&[]));
        let [first, second] = ["first", "second"].map(|name| {
            let own = created(bed.call(&job, create(ROOT, name)));
            bed.call(&job, lock(own, 1, LockKind::Exclusive)).unwrap();
            created(bed.cluster.call_on(OTHER, create(ROOT, name)))
        });
        bed.save(&job, ROOT, "state", "old");
        bed.leave(absence);
        bed.cluster.pause_beyond_session(0);
        bed.cluster
            .call_on(OTHER, lock(first, 1, LockKind::Exclusive))
            .unwrap();
        bed.come_back(absence);

        assert_eq!(
            bed.call(&job, rename(ROOT, "state", "done")),
            Err(FsError::Io),
            "{absence:?}"
        );
        assert_eq!(bed.fenced(), [job.id], "{absence:?}");
        assert!(bed.can_write(&bystander));
        bed.cluster
            .call_on(OTHER, lock(second, 1, LockKind::Exclusive))
            .unwrap();
        assert_eq!(bed.read_elsewhere(ROOT, "state"), "old");
    }
}

#[test]
fn a_lock_that_a_helper_took_belongs_to_the_opener_of_its_file() {
    let mut bed = Bed::new();
    let script = bed.spawn(&[]);
    let helper = bed.spawn(&[script.id]);
    let own = created(bed.call(&script, create(ROOT, "lock")));
    bed.call(&helper, lock(own, 1, LockKind::Exclusive))
        .unwrap();
    bed.exit(&helper);
    bed.leave(Absence::Expired);
    bed.change_elsewhere(ROOT, "lock", |it| vec![lock(it, 1, LockKind::Exclusive)]);
    bed.come_back(Absence::Expired);
    assert_eq!(bed.fenced(), [script.id]);
}

#[test]
fn an_invisible_caller_takes_the_whole_mount_along() {
    let mut bed = Bed::new();
    let (invisible, visible) = (bed.spawn_as(ProgramId::INVISIBLE, &[]), bed.spawn(&[]));
    bed.save(&invisible, ROOT, "control", "old run");
    bed.leave(Absence::Retained);
    bed.save_elsewhere(ROOT, "control", "new run");
    bed.come_back(Absence::Retained);
    assert!(!bed.can_write(&visible) && bed.cluster.clients[0].is_fenced());
}

#[test]
fn a_bulk_copy_does_not_displace_an_idle_databases_files() {
    let mut bed = Bed::new();
    let (db, bulk) = (bed.mkdir("db"), bed.mkdir("bulk"));
    let (server, copy) = (bed.spawn(&[]), bed.spawn(&[]));
    bed.save(&server, db, "control", "old run");
    for number in 0..5300 {
        bed.save(&copy, bulk, &number.to_string(), "x");
    }
    assert!(bed.machine.records().facts.len() < 2 * 5000);
    bed.leave(Absence::Retained);
    bed.save_elsewhere(db, "control", "new run");
    bed.come_back(Absence::Retained);
    assert_eq!(bed.fenced(), [server.id]);
}

#[test]
fn a_container_is_fenced_on_request_even_if_it_wrote_nothing() {
    let mut bed = Bed::with(Config {
        settings: VolumeSettings::default().with(Setting::DeferredMetadata, true),
        ..Config::two_mounts(Level::BASE)
    });
    let dir = bed.mkdir("work");
    // The other mount commits that, and returns the directory's lease.
    bed.cluster.pass_millis(3000);
    let container = ProgramId::of_container(&"ab".repeat(32)).unwrap();
    let (server, bystander) = (bed.spawn(&[container]), bed.spawn(&[]));
    for number in 0..20 {
        bed.save(&server, dir, &number.to_string(), "x");
    }
    let queued = bed.cluster.clients[0].deferred_stats().queued;
    let dump = bed.write(&server, dir, "dump", "stale");
    bed.cluster.call(release(dump)).unwrap();
    assert!(bed.cluster.clients[0].deferred_stats().queued > queued);
    bed.cluster.clients[0].fence(container, FenceCause::Replaced);

    let saver = bed.spawn(&[container]);
    assert_eq!(
        [&saver, &bystander].map(|it| bed.can_write(it)),
        [false, true]
    );
    assert_eq!(bed.fenced(), [container]);
    assert_eq!(bed.read_elsewhere(dir, "dump"), "");
    bed.cluster.clients[0].unfence(container);
    let next_run = bed.spawn(&[container]);
    assert_eq!(
        [&server, &next_run].map(|it| bed.can_write(it)),
        [false, true]
    );
    let file = created(bed.call(&next_run, create(dir, "dump")));
    bed.call(&next_run, write(file, None, "fresh")).unwrap();
}
