//! A token stores nothing that gives rights on other hosts, and a refusal costs it no other change.

use std::time::Duration;

use bytes::Bytes;
use polyfs_schema::attr::{Attr, FileKind, NewInode, SetAttr};
use polyfs_schema::error::FsError;
use polyfs_schema::ids::VolumeId;
use polyfs_schema::level::Levels;
use polyfs_schema::place::Ino;
use polyfs_schema::security::Rights;
use polyfs_schema::vfs::{Call, OpenFlags, XattrMode};
use polyfs_schema::volume::{Setting, VolumeSettings};

use crate::calls::{self, new_inode};
use crate::cluster::{Cluster, Config, ROOT};

const TOKEN: Option<Rights> = Some(Rights {
    volume: VolumeId::DEFAULT,
    read_only: false,
});
const REFUSED: Option<FsError> = Some(FsError::NotPermitted);

/// A durable and a deferred volume, each with a directory.
fn volumes() -> [(Cluster, Ino); 2] {
    [false, true].map(|is_deferred| {
        let mut cluster = Cluster::new(Config {
            settings: VolumeSettings::default().with(Setting::DeferredMetadata, is_deferred),
            ..Config::at(Levels::BUILD.newest)
        });
        let dir = calls::attr(cluster.call(make(ROOT, "dir", FileKind::Directory, 0o755))).ino;
        (cluster, dir)
    })
}

fn make(dir: Ino, name: &str, kind: FileKind, mode: u16) -> Call {
    let new = NewInode {
        rdev: kind.is_device().into(),
        ..new_inode(kind, mode)
    };
    let name = name.into();
    Call::Make { dir, name, new }
}

fn chmod(ino: Ino, mode: u16) -> Call {
    let set = SetAttr {
        mode: Some(mode),
        ..SetAttr::default()
    };
    calls::set_attr(ino, set)
}

fn set_capability(ino: Ino) -> Call {
    Call::SetXattr {
        ino,
        name: "security.capability".into(),
        value: Bytes::from_static(b"any"),
        mode: XattrMode::Set,
    }
}

fn open_to_write(ino: Ino) -> Call {
    let flags = OpenFlags::READ_WRITE;
    Call::Open { ino, flags }
}

fn stat(cluster: &mut Cluster, ino: Ino) -> Attr {
    calls::attr(cluster.call(Call::GetAttr { ino }))
}

#[test]
fn a_token_stores_no_set_id_program_device_or_capability() {
    for (mut cluster, dir) in volumes() {
        cluster.rights = TOKEN;
        for round in 0..20 {
            let file = calls::created(cluster.call(calls::create(dir, &format!("f{round}"))));
            let data = Bytes::from_static(b"program");
            cluster.call(calls::write(file, Some(0), data)).unwrap();
            let call = match round % 7 {
                0 => chmod(file.0, 0o4755),
                1 => chmod(file.0, 0o2644),
                2 => make(dir, "x", FileKind::Regular, 0o4755),
                3 => make(dir, "x", FileKind::CharDevice, 0o666),
                4 => make(dir, "x", FileKind::BlockDevice, 0o600),
                5 => set_capability(file.0),
                _ => {
                    cluster.call(calls::release(file)).unwrap();
                    assert_eq!(cluster.call(chmod(file.0, 0o6755)).err(), REFUSED);
                    continue;
                }
            };
            assert_eq!(cluster.call(call).err(), REFUSED, "{round}");
            cluster.call(calls::fsync(file.0, Some(file.1))).unwrap();
            cluster.call(calls::release(file)).unwrap();
            let attr = stat(&mut cluster, file.0);
            assert_eq!((attr.size, attr.mode & 0o6000), (7, 0));
        }
        cluster.call(calls::fsync(ROOT, None)).unwrap();
    }
}

#[test]
fn a_token_makes_whiteouts_and_set_group_id_directories() {
    for (mut cluster, dir) in volumes() {
        cluster.rights = TOKEN;
        for round in 0..20 {
            let call = make(dir, &format!("d{round}"), FileKind::Directory, 0o755);
            let ino = calls::attr(cluster.call(call)).ino;
            cluster.call(chmod(ino, 0o2775)).unwrap();
            let (name, new) = ("gone".into(), new_inode(FileKind::CharDevice, 0));
            let dir = ino;
            cluster.call(Call::Make { dir, name, new }).unwrap();
        }
        cluster.call(calls::fsync(ROOT, None)).unwrap();
    }
}

#[test]
fn a_token_cannot_use_the_privileges_that_another_mount_has_stored() {
    for (mut cluster, dir) in volumes() {
        let [set_id, capable, device] = [
            ("a", FileKind::Regular, 0o4755),
            ("b", FileKind::Regular, 0o755),
            ("c", FileKind::BlockDevice, 0o600),
        ]
        .map(|(name, kind, mode)| calls::attr(cluster.call(make(dir, name, kind, mode))).ino);
        cluster.call(set_capability(capable)).unwrap();
        cluster.pass(Duration::from_secs(5));
        cluster.rights = TOKEN;
        for call in [
            open_to_write(set_id),
            open_to_write(capable),
            calls::truncate(set_id, 1),
            chmod(device, 0o666),
        ] {
            assert_eq!(cluster.call(call.clone()).err(), REFUSED, "{call:?}");
        }
        cluster.call(chmod(set_id, 0o755)).unwrap();
        cluster.call(open_to_write(set_id)).unwrap();
        cluster.call(calls::unlink(dir, "c")).unwrap();
    }
}

#[test]
fn set_id_bits_outlast_the_writes_before_them() {
    for (mut cluster, dir) in volumes() {
        for round in 0..20 {
            let file = calls::created(cluster.call(calls::create(dir, &format!("f{round}"))));
            let data = Bytes::from_static(b"program");
            cluster.call(calls::write(file, Some(0), data)).unwrap();
            cluster.call(chmod(file.0, 0o4755)).unwrap();
            cluster.call(calls::fsync(file.0, Some(file.1))).unwrap();
            cluster.call(calls::release(file)).unwrap();
            let attr = stat(&mut cluster, file.0);
            assert_eq!((attr.size, attr.mode), (7, 0o4755));
        }
    }
}
