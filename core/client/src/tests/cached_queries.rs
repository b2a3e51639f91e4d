//! Extended attributes and listings that views answer, against real regions.

use alloc::format;
use alloc::vec::Vec;

use bytes::Bytes;
use polyfs_schema::attr::{FileKind, NewInode, SetAttr};
use polyfs_schema::error::FsError;
use polyfs_schema::ids::{GroupId, NodeId};
use polyfs_schema::level::Level;
use polyfs_schema::place::{Cookie, Ino};
use polyfs_schema::request::{LeaseKind, LeaseSerial, Recall, RecallKind, RequestBody};
use polyfs_schema::vfs::{Call, DirEntry, Handle, OpenFlags, Outcome, Reply, XattrMode};

use super::real::{ROOT, Real};
use crate::port::Input;

fn cluster(level: Level) -> Real {
    let mut real = Real::new();
    real.set_level(level);
    create(&mut real, "first");
    real
}

fn create(real: &mut Real, name: &str) -> Ino {
    let new = NewInode {
        kind: FileKind::Regular,
        mode: 0o644,
        uid: 0,
        gid: 0,
        rdev: 0,
        target: Bytes::new(),
    };
    let (dir, name, flags) = (ROOT, name.into(), OpenFlags::READ_WRITE);
    match real.call(Call::Create {
        dir,
        name,
        new,
        flags,
    }) {
        Ok(Reply::Created(attr, _)) => attr.ino,
        other => panic!("{other:?}"),
    }
}

/// The number of queries since this was last called.
fn queries(real: &mut Real) -> usize {
    real.asked
        .drain(..)
        .filter(|body| matches!(body, RequestBody::MetaQuery(_)))
        .count()
}

fn get(real: &mut Real, ino: Ino, name: &str) -> Outcome {
    real.call(Call::GetXattr {
        ino,
        name: name.into(),
    })
}

fn recall_view(real: &mut Real, ino: Ino) {
    let recall = Recall {
        group: GroupId(1),
        ino,
        serial: LeaseSerial { term: 1, number: 0 },
        round: 0,
        want: RecallKind::View,
        counted: LeaseKind::Shared,
    };
    real.input(Input::Recall {
        node: NodeId(1),
        recall,
    });
}

fn list(real: &mut Real) -> Vec<DirEntry> {
    let mut all = Vec::<DirEntry>::new();
    loop {
        let cookie = all.last().map_or(Cookie(0), |entry| entry.cookie);
        match real.call(Call::ReadDir {
            ino: ROOT,
            handle: Handle(0),
            cookie,
            limit: 256,
            plus: false,
        }) {
            Ok(Reply::Entries(entries)) if entries.is_empty() => return all,
            Ok(Reply::Entries(entries)) => all.extend(entries),
            other => panic!("{other:?}"),
        }
    }
}

#[test]
fn a_new_file_needs_no_xattr_query_even_during_a_chmod() {
    let real = &mut cluster(Level::BATCHES);
    let ino = create(real, "f");
    assert_eq!(real.client.cached_attr(ino).unwrap().mode, 0o644);
    queries(real);
    real.held_back = Some(Vec::new());
    for mode in [0o600, 0o400] {
        for name in [
            "security.capability",
            "system.posix_acl_access",
            "system.posix_acl_default",
            "user.a",
        ] {
            assert_eq!(get(real, ino, name), Err(FsError::NoData));
        }
        assert_eq!(
            real.call(Call::ListXattr { ino }),
            Ok(Reply::Names(Vec::new()))
        );
        assert_eq!(queries(real), 0);
        let set = SetAttr {
            mode: Some(mode),
            ..SetAttr::default()
        };
        real.start(Call::SetAttr {
            ino,
            set,
            size: None,
            handle: None,
        });
    }
}

#[test]
fn the_absence_of_xattrs_ends_with_the_view_although_the_content_lease_stays() {
    let real = &mut cluster(Level::BATCHES);
    let ino = create(real, "f");
    assert_eq!(get(real, ino, "security.capability"), Err(FsError::NoData));
    recall_view(real, ino);
    queries(real);
    assert_eq!(get(real, ino, "security.capability"), Err(FsError::NoData));
    assert_eq!(queries(real), 1);
}

#[test]
fn a_local_setxattr_ends_the_absence() {
    let real = &mut cluster(Level::BATCHES);
    let (ino, value) = (create(real, "f"), Bytes::from_static(b"v"));
    real.held_back = Some(Vec::new());
    real.start(Call::SetXattr {
        ino,
        name: "user.a".into(),
        value: value.clone(),
        mode: XattrMode::Set,
    });
    let responses = real.held_back.take().unwrap();
    let expected = Ok(Reply::Data(value));
    assert_eq!(
        get(real, ino, "user.a"),
        expected,
        "a running setxattr may have been applied"
    );
    for response in responses {
        real.input(response);
    }
    assert_eq!(get(real, ino, "user.a"), expected);
}

#[test]
fn views_say_nothing_of_xattrs_below_level_5() {
    let real = &mut cluster(Level::VOLUMES);
    let ino = create(real, "f");
    queries(real);
    assert_eq!(get(real, ino, "user.a"), Err(FsError::NoData));
    assert_eq!(queries(real), 1);
}

#[test]
fn a_listed_directory_needs_no_query_until_another_mount_changes_it() {
    let real = &mut cluster(Level::BATCHES);
    for number in 0..300 {
        create(real, &format!("f{number}"));
    }
    for name in ["x", "y"] {
        create(real, &format!("before {name}"));
        recall_view(real, ROOT);
        queries(real);
        let fetched = list(real);
        assert!(queries(real) >= 3);
        assert_eq!(
            real.call(Call::Lookup {
                dir: ROOT,
                name: name.into()
            }),
            Err(FsError::NotFound)
        );
        assert_eq!(list(real), fetched);
        create(real, name);
        assert_eq!(list(real).len(), fetched.len() + 1);
        assert_eq!(queries(real), 0);
    }
}
