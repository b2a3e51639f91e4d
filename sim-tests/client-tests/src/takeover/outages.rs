//! The check holds back only changes, and those continue after it.

use polyfs_schema::error::FsError;
use polyfs_schema::level::Levels;
use polyfs_schema::place::Place;
use polyfs_schema::request::{RequestBody, Space};
use polyfs_schema::vfs::{Call, OpenFlags};
use polyfs_schema::volume::{Setting, VolumeSettings};

use super::{ABSENCES, Absence, Bed};
use crate::calls::{self, attr, create, data, opened, unlink};
use crate::cluster::{Config, META, Packet, ROOT};

#[test]
fn other_regions_can_be_read_meanwhile() {
    for absence in ABSENCES {
        let mut bed = Bed::new();
        let dir = bed.mkdir("healthy");
        bed.cluster.split(&[Place(dir.bucket().places().start)]);
        bed.cluster.publish_map();
        let server = bed.spawn(&[]);
        let control = bed.save(&server, ROOT, "control", "old run");
        assert_eq!(bed.cluster.group_at(Space::Meta, control.place()), META);
        bed.leave(absence);
        let text = "n".repeat(70_000);
        bed.save_elsewhere(ROOT, "control", "new run");
        bed.save_elsewhere(dir, "table", &text);
        bed.come_back(absence);
        let is_for_root = |it: &Packet| matches!(it, Packet::ToLeader(META, _));
        bed.cluster.network.hold(is_for_root);
        let change = bed
            .cluster
            .with_program(&server)
            .start(unlink(dir, "table"));
        bed.cluster.pass_millis(5000);

        let name = "table".into();
        let ino = attr(bed.cluster.call(Call::Lookup { dir, name })).ino;
        let flags = OpenFlags {
            read: true,
            ..OpenFlags::default()
        };
        let file = (ino, opened(bed.cluster.call(Call::Open { ino, flags })));
        assert!(data(bed.cluster.call(calls::read(file, 0, 1 << 17))) == text);
        assert!(!bed.cluster.has_finished(change), "{absence:?}");

        bed.cluster.release_held();
        assert_eq!(bed.cluster.finish(change), Err(FsError::Io), "{absence:?}");
        assert_eq!(bed.fenced(), [server.id], "{absence:?}");
    }
}

#[test]
fn a_change_that_was_never_sent_outlives_the_session() {
    for is_deferred in [false, true] {
        let mut bed = Bed::with(Config {
            settings: VolumeSettings::default().with(Setting::DeferredMetadata, is_deferred),
            ..Config::two_mounts(Levels::BUILD.newest)
        });
        let (dir, server) = (bed.mkdir("work"), bed.spawn(&[]));
        bed.save(&server, dir, "before", "saved");
        bed.leave(Absence::Retained);
        // The check cannot end, so the changes wait for it until the session has ended.
        (bed.cluster.network).hold(|it| matches!(it, Packet::ToLeader(..)));
        bed.come_back(Absence::Retained);
        let changes = [create(dir, "after"), unlink(dir, "before")]
            .map(|call| bed.cluster.with_program(&server).start(call));
        bed.cluster.pass_millis(1000);
        bed.leave(Absence::Expired);
        bed.come_back(Absence::Expired);
        bed.cluster.release_held();
        for change in changes {
            let outcome = bed.cluster.finish(change);
            assert!(outcome.is_ok(), "{outcome:?}, deferred: {is_deferred}");
        }
        assert_eq!(bed.fenced(), []);
    }
}

#[test]
fn a_change_is_not_sent_under_a_session_that_may_have_ended() {
    let mut bed = Bed::new();
    let (dir, shell) = (bed.mkdir("work"), bed.spawn(&[]));
    // The mount learns the directory's salt. Without a writer, the check has nothing to ask.
    let missing = bed.call(&shell, unlink(dir, "missing"));
    assert_eq!(missing, Err(FsError::NotFound));
    bed.leave(Absence::Expired);
    bed.cluster.network.hold(|_| true);
    bed.come_back(Absence::Expired);
    bed.cluster.trace.clear();
    let change = bed.cluster.with_program(&shell).start(create(dir, "after"));
    bed.cluster.pass_millis(100);
    let sent = Vec::from_iter(bed.cluster.trace.requests());
    let is_query = |it: &&RequestBody| matches!(it, RequestBody::MetaQuery(_));
    assert!(!sent.is_empty() && sent.iter().all(is_query), "{sent:?}");
    bed.cluster.release_held();
    bed.cluster.finish(change).unwrap();
}
