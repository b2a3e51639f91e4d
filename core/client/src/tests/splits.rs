//! How a mount handles region splits, and directories that span several regions.

use alloc::format;
use alloc::vec::Vec;

use bytes::Bytes;
use polyfs_schema::attr::{Attr, FileKind, MODE_SGID, NewInode, SetAttr, SetTime};
use polyfs_schema::error::FsError;
use polyfs_schema::ids::GroupId;
use polyfs_schema::limits::{ATTR_KEPT, LEASE_RENEWAL};
use polyfs_schema::place::{Cookie, NameHash, Place};
use polyfs_schema::request::{MetaOp, MetaQuery, RequestBody};
use polyfs_schema::time::Timestamp;
use polyfs_schema::vfs::{Call, Handle, OpenFlags, Reply};

use super::real::{ROOT, Real, SALT};

/// Creates a file and closes it.
fn create(real: &mut Real, number: u32) -> Attr {
    let new = NewInode {
        kind: FileKind::Regular,
        mode: 0o644,
        uid: 0,
        gid: 0,
        rdev: 0,
        target: Bytes::new(),
    };
    let flags = OpenFlags {
        write: true,
        exclusive: true,
        ..OpenFlags::default()
    };
    let name = format!("f{number}").into_bytes();
    let Ok(Reply::Created(attr, handle)) = real.call(Call::Create {
        dir: ROOT,
        name,
        new,
        flags,
    }) else {
        panic!("file {number} is made");
    };
    let (ino, owner) = (attr.ino, None);
    real.call(Call::Release { ino, handle, owner }).unwrap();
    attr
}

fn attr(real: &mut Real, call: Call) -> Attr {
    match real.call(call) {
        Ok(Reply::Attr(attr)) => attr,
        other => panic!("no attributes: {other:?}"),
    }
}

fn stat(real: &mut Real) -> Attr {
    attr(real, Call::GetAttr { ino: ROOT })
}

fn set(real: &mut Real, set: SetAttr) -> Attr {
    attr(
        real,
        Call::SetAttr {
            ino: ROOT,
            set,
            size: None,
            handle: None,
        },
    )
}

/// A root with 21 files, split across three regions.
fn split_root() -> Real {
    let mut real = Real::new();
    for number in 0..20 {
        create(&mut real, number);
    }
    real.split(1, &[80, 160]);
    create(&mut real, 20);
    real
}

#[test]
fn a_split_directory_merges_its_parts_before_the_master_knows_of_the_split() {
    let mut real = split_root();
    for number in 21..40 {
        if number == 30 {
            // The mount learns of this split while it gathers the parts.
            real.split(3, &[200]);
            real.pass(LEASE_RENEWAL);
            assert_eq!(stat(&mut real).size, 30);
        }
        let made = create(&mut real, number);
        let dir = stat(&mut real);
        assert_eq!(
            (dir.size, dir.mtime, dir.ctime),
            (u64::from(number) + 1, made.btime, made.btime)
        );
    }
    let list = Call::ReadDir {
        ino: ROOT,
        handle: Handle(0),
        cookie: Cookie::DOT_DOT,
        limit: 99,
        plus: true,
    };
    let Ok(Reply::Entries(entries)) = real.call(list) else {
        panic!("it can be listed");
    };
    assert_eq!(entries.len(), 40);
    assert!(entries.is_sorted_by_key(|entry| entry.cookie));
}

#[test]
fn lease_frames_name_only_active_regions_when_there_are_many() {
    let idle = |real: &mut Real| (0..50).for_each(|_| real.pass(LEASE_RENEWAL));
    let mut real = split_root();
    idle(&mut real);
    assert_eq!(real.named.len(), 3, "with so few regions, all are named");
    real.split(1, &[10, 20, 30, 40, 50, 60, 70]);
    let ino = create(&mut real, 21).ino;
    let flags = OpenFlags::default();
    let Ok(Reply::Opened(handle)) = real.call(Call::Open { ino, flags }) else {
        panic!("it can be opened");
    };
    idle(&mut real);
    assert_eq!(real.named.len(), 1, "that of the open file");
    let owner = None;
    real.call(Call::Release { ino, handle, owner }).unwrap();
    idle(&mut real);
    assert_eq!(real.named.len(), 0);
    create(&mut real, 22);
    real.pass(LEASE_RENEWAL);
    assert!(!real.named.is_empty());
}

/// The kernel requests a directory's attributes after each create.
#[test]
fn a_create_and_a_stat_of_its_directory_are_one_round_trip() {
    let mut real = split_root();
    stat(&mut real);
    for number in 21..60 {
        real.asked.clear();
        create(&mut real, number);
        let dir = stat(&mut real);
        assert!(
            matches!(real.asked[..], [RequestBody::MetaOp(MetaOp::Make { .. })]),
            "{:?}",
            real.asked
        );
        assert_eq!(dir.size, u64::from(number) + 1);
        assert_eq!(real.client.keep_attr(real.now, &dir), ATTR_KEPT);
    }
}

#[test]
fn setattr_applies_to_every_part_of_a_split_directory() {
    let mut real = split_root();
    let (mode, gid) = (Some(0o755 | MODE_SGID), Some(9));
    let dir = set(
        &mut real,
        SetAttr {
            mode,
            gid,
            ..SetAttr::default()
        },
    );
    assert_eq!((dir.gid, dir.size), (9, 21));
    for (number, seconds) in (21..41).zip([5, 5000].into_iter().cycle()) {
        let time = Timestamp { seconds, nanos: 0 };
        let mtime = Some(SetTime::To(time));
        assert_eq!(
            set(
                &mut real,
                SetAttr {
                    mtime,
                    ..SetAttr::default()
                }
            )
            .mtime,
            time
        );
        assert_eq!(stat(&mut real).mtime, time);
        let made = create(&mut real, number);
        assert_eq!((made.gid, stat(&mut real).mtime), (9, made.btime));
    }
}

#[test]
fn a_lease_survives_a_split() {
    let mut real = Real::new();
    // The first create admits the session.
    create(&mut real, 0);
    let ino = create(&mut real, 1).ino;
    assert!(ino.place() > ROOT.place(), "it moves to the child");
    real.split(1, &[1]);
    real.asked.clear();
    for _ in 0..8 {
        real.pass(LEASE_RENEWAL);
    }
    let flags = OpenFlags {
        read: true,
        ..OpenFlags::default()
    };
    real.call(Call::Open { ino, flags }).unwrap();
    let opens = |body: &RequestBody| matches!(body, RequestBody::MetaQuery(MetaQuery::Open { ino: it, .. }) if *it == ino);
    assert!(!real.asked.iter().any(opens), "{:?}", real.asked);
}

/// Leases outlive close. A mount that fills a directory could hold more than one assertion can list, and would then
/// stall for a lease term at each split.
#[test]
fn a_mount_with_many_leases_does_not_stall_after_a_split() {
    let mut real = Real::new();
    for number in 0..10_200 {
        create(&mut real, number);
    }
    real.split(1, &[1]);
    assert!(create(&mut real, 10_200).ino.place() > ROOT.place());
}

/// A lookup of an absent name in this cell of the root's bucket.
fn lookup_in_cell(cell: u8) -> Call {
    let mut names = (0_u32..).map(|number| format!("n{number}").into_bytes());
    let place = Place::new(ROOT.bucket(), cell);
    let name = names.find(|name| NameHash::of(SALT, name).place(ROOT) == place);
    Call::Lookup {
        dir: ROOT,
        name: name.unwrap(),
    }
}

/// Whether such a lookup reaches a region.
fn sends_lookup(real: &mut Real, cell: u8) -> bool {
    real.asked.clear();
    assert_eq!(real.call(lookup_in_cell(cell)), Err(FsError::NotFound));
    !real.asked.is_empty()
}

/// P8: a mount that asserts to the child has invalidated the parent's views, even without a response from the parent.
#[test]
fn no_view_of_the_parent_outlives_an_assertion_to_its_child() {
    let mut real = Real::new();
    assert!(sends_lookup(&mut real, 200));
    assert!(!sends_lookup(&mut real, 200));
    real.split(1, &[192]);
    real.mute = Some(GroupId(1));
    real.pass(LEASE_RENEWAL);
    assert!(sends_lookup(&mut real, 200));
}

/// P8: the child has received this mount's complete assertion, and the mount had no earlier grant from the parent.
#[test]
fn a_first_grant_that_a_split_has_overtaken_is_not_used() {
    let mut real = Real::new();
    real.split(1, &[128]);
    assert!(sends_lookup(&mut real, 5));
    real.held_back = Some(Vec::new());
    // The first query admits the session, and the second is granted a view.
    real.start(lookup_in_cell(200));
    real.start(lookup_in_cell(200));
    let late = real.held_back.replace(Vec::new()).unwrap();
    real.split(2, &[192]);
    real.mute = Some(GroupId(2));
    real.pass(LEASE_RENEWAL);
    real.held_back = None;
    for answer in late {
        real.input(answer);
    }
    assert!(sends_lookup(&mut real, 200));
}

/// Otherwise a mount that has only reserved inode numbers stalls changes for a lease term after a split (growing seed
/// 382).
#[test]
fn a_session_is_admitted_only_with_its_first_view() {
    let mut real = Real::new();
    real.call(Call::ListXattr { ino: ROOT }).unwrap();
    assert!(!real.is_admitted());
    stat(&mut real);
    assert!(real.is_admitted());
}
