//! A check that an unavailable region prolongs holds back only changes.

use polyfs_schema::error::FsError;
use polyfs_schema::place::Place;
use polyfs_schema::request::Space;
use polyfs_schema::vfs::{Call, OpenFlags};

use super::{ABSENCES, Bed};
use crate::calls::{self, attr, data, opened, unlink};
use crate::cluster::{META, Packet, ROOT};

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
