//! ACLs, temporary files, whiteouts and set-id bits, against real regions.

use alloc::format;

use bytes::Bytes;
use polyfs_schema::acl::AclKind;
use polyfs_schema::attr::{Attr, FileKind, MODE_ALL, NewInode, SetAttr};
use polyfs_schema::error::FsError;
use polyfs_schema::level::Level;
use polyfs_schema::place::Ino;
use polyfs_schema::request::{MetaOp, RequestBody};
use polyfs_schema::vfs::{
    Call, CallContext, Handle, OpenFlags, Outcome, RenameMode, Reply, XattrMode,
};

use super::real::{ROOT, Real};

fn cluster() -> Real {
    let mut real = Real::new();
    real.set_level(Level::VOLUMES);
    real
}

/// With mode 0o666 and umask 0o077.
fn create(real: &mut Real, name: &str, exclusive: bool) -> Result<(Attr, Handle), FsError> {
    let new = NewInode {
        kind: FileKind::Regular,
        mode: 0o666,
        uid: 0,
        gid: 0,
        rdev: 0,
        target: Bytes::new(),
    };
    let flags = OpenFlags {
        exclusive,
        ..OpenFlags::READ_WRITE
    };
    let context = CallContext {
        umask: 0o077,
        temporary: name.is_empty(),
        ..CallContext::default()
    };
    match real.call_with(
        context,
        Call::Create {
            dir: ROOT,
            name: name.into(),
            new,
            flags,
        },
    )? {
        Reply::Created(attr, handle) => Ok((attr, handle)),
        other => panic!("{other:?}"),
    }
}

fn stat(real: &mut Real, name: &str) -> Attr {
    let (dir, name) = (ROOT, name.into());
    match real.call(Call::Lookup { dir, name }) {
        Ok(Reply::Attr(attr)) => attr,
        other => panic!("{other:?}"),
    }
}

fn chmod(real: &mut Real, ino: Ino, mode: u16) {
    let set = SetAttr {
        mode: Some(mode),
        ..SetAttr::default()
    };
    real.call(Call::SetAttr {
        ino,
        set,
        size: None,
        handle: None,
    })
    .unwrap();
}

fn acl(owner: u8, mask: u8, other: u8) -> Bytes {
    let entries = [(1, owner), (2, 7), (4, 5), (16, mask), (32, other)]
        .map(|(tag, bits)| [tag, 0, bits, 0, 9, 0, 0, 0]);
    [&[2, 0, 0, 0], entries.as_flattened()].concat().into()
}

fn set_acl(real: &mut Real, ino: Ino, kind: AclKind, value: Bytes) -> Outcome {
    real.call(Call::SetXattr {
        ino,
        name: kind.xattr().into(),
        value,
        mode: XattrMode::Set,
    })
}

fn get_acl(real: &mut Real, ino: Ino) -> Outcome {
    let name = AclKind::Access.xattr().into();
    real.call(Call::GetXattr { ino, name })
}

fn whiteout(real: &mut Real, from: &str, to: &str) -> Outcome {
    let mode = RenameMode::Whiteout {
        replace: false,
        owner: (3, 4),
    };
    real.call(Call::Rename {
        dir: ROOT,
        name: from.into(),
        to_dir: ROOT,
        to_name: to.into(),
        mode,
        victim: None,
    })
}

#[test]
fn below_level_4_the_new_operations_fail_cleanly() {
    let real = &mut Real::new();
    let (file, _) = create(real, "f", false).unwrap();
    assert_eq!(file.mode, 0o600);
    assert_eq!(create(real, "", false), Err(FsError::Unsupported));
    assert_eq!(whiteout(real, "f", "g"), Err(FsError::Invalid));
    assert_eq!(
        set_acl(real, file.ino, AclKind::Access, acl(7, 7, 7)),
        Err(FsError::Unsupported)
    );
    assert_eq!(get_acl(real, file.ino), Err(FsError::NoData));
}

#[test]
fn an_acl_follows_the_mode_and_is_cached() {
    let real = &mut cluster();
    create(real, "f", false).unwrap();
    let ino = stat(real, "f").ino;
    real.asked.clear();
    assert_eq!(get_acl(real, ino), Err(FsError::NoData));
    assert_eq!(real.asked, []);
    assert_eq!(
        set_acl(real, ino, AclKind::Access, acl(8, 0, 0)),
        Err(FsError::Invalid)
    );
    set_acl(real, ino, AclKind::Access, acl(7, 6, 4)).unwrap();
    assert_eq!(stat(real, "f").mode & MODE_ALL, 0o764);
    assert_eq!(get_acl(real, ino), Ok(Reply::Data(acl(7, 6, 4))));
    chmod(real, ino, 0o410);
    real.asked.clear();
    for _ in 0..3 {
        assert_eq!(get_acl(real, ino), Ok(Reply::Data(acl(4, 1, 0))));
    }
    assert_eq!(real.asked.len(), 1);
}

#[test]
fn a_default_acl_overrides_the_umask_in_every_region() {
    let real = &mut cluster();
    let check = |real: &mut Real, mode: u16| {
        for number in 0..12 {
            let (file, _) = create(real, &format!("{mode}-{number}"), true).unwrap();
            assert_eq!(file.mode & MODE_ALL, mode, "inherited mode");
            assert_eq!(get_acl(real, file.ino).is_ok(), mode != 0o600);
        }
    };
    set_acl(real, ROOT, AclKind::Default, acl(7, 7, 5)).unwrap();
    real.split(1, &[80, 160]);
    real.set_level(Level::VOLUMES);
    real.pass(polyfs_schema::limits::LEASE_RENEWAL);
    check(real, 0o664);
    set_acl(real, ROOT, AclKind::Default, acl(7, 5, 0)).unwrap();
    check(real, 0o640);
    let name = AclKind::Default.xattr().into();
    real.call(Call::RemoveXattr { ino: ROOT, name }).unwrap();
    check(real, 0o600);
}

#[test]
fn a_temporary_file_can_be_linked_once_unless_it_is_exclusive() {
    let real = &mut cluster();
    let link = |real: &mut Real, ino| {
        real.call(Call::Link {
            ino,
            to_dir: ROOT,
            to_name: "f".into(),
        })
    };
    let [exclusive, file] = [true, false].map(|exclusive| create(real, "", exclusive).unwrap().0);
    assert_eq!((file.nlink, file.mode), (0, 0o600));
    assert_eq!(link(real, exclusive.ino), Err(FsError::NotFound));
    link(real, file.ino).unwrap();
    assert_eq!(stat(real, "f").nlink, 1);
    real.call(Call::Unlink {
        dir: ROOT,
        name: "f".into(),
    })
    .unwrap();
    assert_eq!(link(real, file.ino), Err(FsError::NotFound));
}

#[test]
fn a_temporary_file_is_written_back_before_it_is_linked() {
    let real = &mut cluster();
    let (Attr { ino, .. }, handle) = create(real, "", false).unwrap();
    real.call(Call::Write {
        ino,
        handle,
        offset: None,
        data: "x".into(),
        mapped: false,
    })
    .unwrap();
    real.call(Call::Link {
        ino,
        to_dir: ROOT,
        to_name: "f".into(),
    })
    .unwrap();
    let mut before = real
        .asked
        .iter()
        .take_while(|body| !matches!(body, RequestBody::MetaOp(MetaOp::Link { .. })));
    assert!(before.any(|body| matches!(body, RequestBody::MetaOp(MetaOp::TrackedContent { .. }))));
}

#[test]
fn a_whiteout_takes_the_old_name_only_if_the_rename_succeeds() {
    let real = &mut cluster();
    let [file, _] = ["f", "taken"].map(|name| create(real, name, true).unwrap().0);
    assert_eq!(whiteout(real, "f", "taken"), Err(FsError::Exists));
    whiteout(real, "f", "g").unwrap();
    assert_eq!(stat(real, "g").ino, file.ino);
    let left = stat(real, "f");
    assert_eq!(
        (left.kind, left.rdev, left.mode, left.uid, left.gid),
        (FileKind::CharDevice, 0, 0, 3, 4)
    );
}

#[test]
fn one_unprivileged_write_in_a_batch_clears_set_id_bits() {
    let real = &mut cluster();
    let (Attr { ino, .. }, handle) = create(real, "f", true).unwrap();
    for (writers, mode) in [
        ([false, true], 0o755),
        ([true, true], 0o6755),
        ([true, false], 0o755),
    ] {
        chmod(real, ino, 0o6755);
        for keeps_set_id in writers {
            let write = Call::Write {
                ino,
                handle,
                offset: None,
                data: "x".into(),
                mapped: false,
            };
            real.call_with(
                CallContext {
                    copy_from: None,
                    umask: 0,
                    temporary: false,
                    keeps_set_id,
                },
                write,
            )
            .unwrap();
        }
        assert_eq!(stat(real, "f").mode, mode, "buffered");
        real.call(Call::Sync {
            ino,
            handle: None,
            data_only: false,
        })
        .unwrap();
        assert_eq!(stat(real, "f").mode, mode, "committed");
    }
}
