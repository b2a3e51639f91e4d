//! ACLs, temporary files, whiteouts and set-id bits, against real regions.

use bytes::Bytes;
use polyfs_schema::acl::AclKind;
use polyfs_schema::attr::{Attr, FileKind, MODE_ALL, SetAttr};
use polyfs_schema::error::FsError;
use polyfs_schema::level::Level;
use polyfs_schema::place::Ino;
use polyfs_schema::request::{MetaOp, RequestBody};
use polyfs_schema::vfs::{
    Call, CallContext, Handle, OpenFlags, Outcome, RenameMode, Reply, XattrMode,
};

use crate::calls::{self, new_inode};
use crate::cluster::{Cluster, ROOT};

fn setup() -> Cluster {
    Cluster::at(Level::BASE)
}

/// With mode 0o666 and umask 0o077.
fn create(cluster: &mut Cluster, name: &str, exclusive: bool) -> Result<(Attr, Handle), FsError> {
    let new = new_inode(FileKind::Regular, 0o666);
    let flags = OpenFlags {
        exclusive,
        ..OpenFlags::READ_WRITE
    };
    let context = CallContext {
        umask: 0o077,
        temporary: name.is_empty(),
        ..CallContext::default()
    };
    match cluster.with_context(context).call(Call::Create {
        dir: ROOT,
        name: name.into(),
        new,
        flags,
    })? {
        Reply::Created(attr, handle) => Ok((attr, handle)),
        other => panic!("{other:?}"),
    }
}

fn stat(cluster: &mut Cluster, name: &str) -> Attr {
    let (dir, name) = (ROOT, name.into());
    match cluster.call(Call::Lookup { dir, name }) {
        Ok(Reply::Attr(attr)) => attr,
        other => panic!("{other:?}"),
    }
}

fn chmod(cluster: &mut Cluster, ino: Ino, mode: u16) {
    let set = SetAttr {
        mode: Some(mode),
        ..SetAttr::default()
    };
    cluster.call(calls::set_attr(ino, set)).unwrap();
}

fn acl(owner: u8, mask: u8, other: u8) -> Bytes {
    let entries = [(1, owner), (2, 7), (4, 5), (16, mask), (32, other)]
        .map(|(tag, bits)| [tag, 0, bits, 0, 9, 0, 0, 0]);
    [&[2, 0, 0, 0], entries.as_flattened()].concat().into()
}

fn set_acl(cluster: &mut Cluster, ino: Ino, kind: AclKind, value: Bytes) -> Outcome {
    cluster.call(Call::SetXattr {
        ino,
        name: kind.xattr().into(),
        value,
        mode: XattrMode::Set,
    })
}

fn get_acl(cluster: &mut Cluster, ino: Ino) -> Outcome {
    let name = AclKind::Access.xattr().into();
    cluster.call(Call::GetXattr { ino, name })
}

fn whiteout(cluster: &mut Cluster, from: &str, to: &str) -> Outcome {
    let mode = RenameMode::Whiteout {
        replace: false,
        owner: (3, 4),
    };
    cluster.call(Call::Rename {
        dir: ROOT,
        name: from.into(),
        to_dir: ROOT,
        to_name: to.into(),
        mode,
        victim: None,
    })
}

#[test]
fn an_acl_follows_the_mode_and_is_cached() {
    let cluster = &mut setup();
    create(cluster, "f", false).unwrap();
    let ino = stat(cluster, "f").ino;
    cluster.trace.sent.clear();
    assert_eq!(get_acl(cluster, ino), Err(FsError::NoData));
    assert_eq!(cluster.trace.sent, []);
    assert_eq!(
        set_acl(cluster, ino, AclKind::Access, acl(8, 0, 0)),
        Err(FsError::Invalid)
    );
    set_acl(cluster, ino, AclKind::Access, acl(7, 6, 4)).unwrap();
    assert_eq!(stat(cluster, "f").mode & MODE_ALL, 0o764);
    assert_eq!(get_acl(cluster, ino), Ok(Reply::Data(acl(7, 6, 4))));
    chmod(cluster, ino, 0o410);
    cluster.trace.sent.clear();
    for _ in 0..3 {
        assert_eq!(get_acl(cluster, ino), Ok(Reply::Data(acl(4, 1, 0))));
    }
    assert_eq!(cluster.trace.sent.len(), 1);
}

#[test]
fn a_default_acl_overrides_the_umask_in_every_region() {
    let cluster = &mut setup();
    let check = |cluster: &mut Cluster, mode: u16| {
        for number in 0..12 {
            let (file, _) = create(cluster, &format!("{mode}-{number}"), true).unwrap();
            assert_eq!(file.mode & MODE_ALL, mode, "inherited mode");
            assert_eq!(get_acl(cluster, file.ino).is_ok(), mode != 0o600);
        }
    };
    set_acl(cluster, ROOT, AclKind::Default, acl(7, 7, 5)).unwrap();
    cluster.split_root(&[80, 160]);
    cluster.pass(polyfs_schema::limits::LEASE_RENEWAL);
    check(cluster, 0o664);
    set_acl(cluster, ROOT, AclKind::Default, acl(7, 5, 0)).unwrap();
    check(cluster, 0o640);
    let name = AclKind::Default.xattr().into();
    cluster.call(Call::RemoveXattr { ino: ROOT, name }).unwrap();
    check(cluster, 0o600);
}

#[test]
fn a_temporary_file_can_be_linked_once_unless_it_is_exclusive() {
    let cluster = &mut setup();
    let link = |cluster: &mut Cluster, ino| {
        cluster.call(Call::Link {
            ino,
            to_dir: ROOT,
            to_name: "f".into(),
        })
    };
    let [exclusive, file] =
        [true, false].map(|exclusive| create(cluster, "", exclusive).unwrap().0);
    assert_eq!((file.nlink, file.mode), (0, 0o600));
    assert_eq!(link(cluster, exclusive.ino), Err(FsError::NotFound));
    link(cluster, file.ino).unwrap();
    assert_eq!(stat(cluster, "f").nlink, 1);
    cluster.call(calls::unlink(ROOT, "f")).unwrap();
    assert_eq!(link(cluster, file.ino), Err(FsError::NotFound));
}

#[test]
fn a_temporary_file_is_written_back_before_it_is_linked() {
    let cluster = &mut setup();
    let (Attr { ino, .. }, handle) = create(cluster, "", false).unwrap();
    cluster
        .call(calls::write((ino, handle), None, "x".into()))
        .unwrap();
    cluster
        .call(Call::Link {
            ino,
            to_dir: ROOT,
            to_name: "f".into(),
        })
        .unwrap();
    let mut before = cluster
        .trace
        .requests()
        .take_while(|body| !matches!(body, RequestBody::MetaOp(MetaOp::Link { .. })));
    assert!(before.any(|body| matches!(body, RequestBody::MetaOp(MetaOp::TrackedContent { .. }))));
}

#[test]
fn a_whiteout_takes_the_old_name_only_if_the_rename_succeeds() {
    let cluster = &mut setup();
    let [file, _] = ["f", "taken"].map(|name| create(cluster, name, true).unwrap().0);
    assert_eq!(whiteout(cluster, "f", "taken"), Err(FsError::Exists));
    whiteout(cluster, "f", "g").unwrap();
    assert_eq!(stat(cluster, "g").ino, file.ino);
    let left = stat(cluster, "f");
    assert_eq!(
        (left.kind, left.rdev, left.mode, left.uid, left.gid),
        (FileKind::CharDevice, 0, 0, 3, 4)
    );
}

#[test]
fn a_write_that_expects_the_end_replaces_nothing() {
    let cluster = &mut setup();
    let (Attr { ino, .. }, handle) = create(cluster, "f", true).unwrap();
    let context = CallContext {
        expects_end: true,
        ..CallContext::default()
    };
    let mut write = |offset, data: &'static str| {
        let write = calls::write((ino, handle), Some(offset), data.into());
        cluster.with_context(context).call(write).map(drop)
    };
    assert_eq!(write(0, "one"), Ok(()));
    assert_eq!(write(2, "early"), Err(FsError::Exists));
    assert_eq!(write(4, "late"), Err(FsError::Exists));
    assert_eq!(write(3, "two"), Ok(()));
    let content = calls::data(cluster.call(calls::read((ino, handle), 0, 99)));
    assert_eq!(content, "onetwo");
}

#[test]
fn one_unprivileged_write_in_a_batch_clears_set_id_bits() {
    let cluster = &mut setup();
    let (Attr { ino, .. }, handle) = create(cluster, "f", true).unwrap();
    for (writers, mode) in [
        ([false, true], 0o755),
        ([true, true], 0o6755),
        ([true, false], 0o755),
    ] {
        chmod(cluster, ino, 0o6755);
        for keeps_set_id in writers {
            let write = calls::write((ino, handle), None, "x".into());
            cluster
                .with_context(CallContext {
                    keeps_set_id,
                    ..CallContext::default()
                })
                .call(write)
                .unwrap();
        }
        assert_eq!(stat(cluster, "f").mode, mode, "buffered");
        cluster.call(calls::fsync(ino, None)).unwrap();
        assert_eq!(stat(cluster, "f").mode, mode, "committed");
    }
}
