//! How a mount handles region splits, and directories that span several regions.

use polyfs_schema::attr::{Attr, FileKind, MODE_SGID, SetAttr, SetTime};
use polyfs_schema::error::FsError;
use polyfs_schema::ids::{GroupId, SessionId};
use polyfs_schema::level::Level;
use polyfs_schema::limits::{ATTR_KEPT, LEASE_RENEWAL};
use polyfs_schema::place::{Cookie, NameHash, Place};
use polyfs_schema::records::key;
use polyfs_schema::request::{MetaOp, MetaQuery, RequestBody, Space};
use polyfs_schema::time::Timestamp;
use polyfs_schema::vfs::{Call, OpenFlags, Reply};

use crate::calls::{self, new_inode};
use crate::cluster::{Cluster, Packet, ROOT, SALT, Sent};

/// Creates a file and closes it.
fn create(cluster: &mut Cluster, number: u32) -> Attr {
    let new = new_inode(FileKind::Regular, 0o644);
    let flags = OpenFlags {
        write: true,
        exclusive: true,
        ..OpenFlags::default()
    };
    let name = format!("f{number}").into_bytes();
    let Ok(Reply::Created(attr, handle)) = cluster.call(Call::Create {
        dir: ROOT,
        name,
        new,
        flags,
    }) else {
        panic!("file {number} is made");
    };
    let (ino, owner) = (attr.ino, None);
    cluster.call(Call::Release { ino, handle, owner }).unwrap();
    attr
}

fn attr(cluster: &mut Cluster, call: Call) -> Attr {
    calls::attr(cluster.call(call))
}

fn stat(cluster: &mut Cluster) -> Attr {
    attr(cluster, Call::GetAttr { ino: ROOT })
}

fn set(cluster: &mut Cluster, set: SetAttr) -> Attr {
    attr(cluster, calls::set_attr(ROOT, set))
}

/// A root with 21 files, split across three regions.
fn split_root() -> Cluster {
    let mut cluster = Cluster::at(Level::BASE);
    for number in 0..20 {
        create(&mut cluster, number);
    }
    cluster.split_root(&[80, 160]);
    create(&mut cluster, 20);
    cluster
}

#[test]
fn a_split_directory_merges_its_parts_before_the_master_knows_of_the_split() {
    let mut cluster = split_root();
    for number in 21..40 {
        if number == 30 {
            // The mount learns of this split while it gathers the parts.
            cluster.split_root(&[200]);
            cluster.pass(LEASE_RENEWAL);
            assert_eq!(stat(&mut cluster).size, 30);
        }
        let made = create(&mut cluster, number);
        let dir = stat(&mut cluster);
        assert_eq!(
            (dir.size, dir.mtime, dir.ctime),
            (u64::from(number) + 1, made.btime, made.btime)
        );
    }
    let list = calls::read_dir_plus(ROOT, Cookie::DOT_DOT, 99);
    let Ok(Reply::Entries(entries)) = cluster.call(list) else {
        panic!("it can be listed");
    };
    assert_eq!(entries.len(), 40);
    assert!(entries.is_sorted_by_key(|entry| entry.cookie));
}

#[test]
fn lease_frames_name_only_active_regions_when_there_are_many() {
    let idle = |cluster: &mut Cluster| (0..50).for_each(|_| cluster.pass(LEASE_RENEWAL));
    let mut cluster = split_root();
    idle(&mut cluster);
    assert_eq!(
        cluster.trace.frame_regions.len(),
        3,
        "with so few regions, all are named"
    );
    cluster.split_root(&[10, 20, 30, 40, 50, 60, 70]);
    let ino = create(&mut cluster, 21).ino;
    let flags = OpenFlags::default();
    let Ok(Reply::Opened(handle)) = cluster.call(Call::Open { ino, flags }) else {
        panic!("it can be opened");
    };
    idle(&mut cluster);
    assert_eq!(
        cluster.trace.frame_regions.len(),
        1,
        "that of the open file"
    );
    let owner = None;
    cluster.call(Call::Release { ino, handle, owner }).unwrap();
    idle(&mut cluster);
    assert_eq!(cluster.trace.frame_regions.len(), 0);
    create(&mut cluster, 22);
    cluster.pass(LEASE_RENEWAL);
    assert!(!cluster.trace.frame_regions.is_empty());
}

/// The kernel requests a directory's attributes after each create.
#[test]
fn a_create_and_a_stat_of_its_directory_are_one_round_trip() {
    let mut cluster = split_root();
    stat(&mut cluster);
    for number in 21..60 {
        cluster.trace.sent.clear();
        create(&mut cluster, number);
        let dir = stat(&mut cluster);
        assert!(
            matches!(
                cluster.trace.sent[..],
                [Sent {
                    body: RequestBody::MetaOp(MetaOp::Make { .. }),
                    ..
                }]
            ),
            "{:?}",
            cluster.trace.sent
        );
        assert_eq!(dir.size, u64::from(number) + 1);
        assert_eq!(cluster.clients[0].keep_attr(cluster.now, &dir), ATTR_KEPT);
    }
}

#[test]
fn setattr_applies_to_every_part_of_a_split_directory() {
    let mut cluster = split_root();
    let (mode, gid) = (Some(0o755 | MODE_SGID), Some(9));
    let dir = set(
        &mut cluster,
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
                &mut cluster,
                SetAttr {
                    mtime,
                    ..SetAttr::default()
                }
            )
            .mtime,
            time
        );
        assert_eq!(stat(&mut cluster).mtime, time);
        let made = create(&mut cluster, number);
        assert_eq!((made.gid, stat(&mut cluster).mtime), (9, made.btime));
    }
}

#[test]
fn a_lease_survives_a_split() {
    let mut cluster = Cluster::at(Level::BASE);
    // The first create admits the session.
    create(&mut cluster, 0);
    let ino = create(&mut cluster, 1).ino;
    assert!(ino.place() > ROOT.place(), "it moves to the child");
    cluster.split_root(&[1]);
    cluster.trace.sent.clear();
    for _ in 0..8 {
        cluster.pass(LEASE_RENEWAL);
    }
    let flags = OpenFlags {
        read: true,
        ..OpenFlags::default()
    };
    cluster.call(Call::Open { ino, flags }).unwrap();
    let opens = |body: &RequestBody| matches!(body, RequestBody::MetaQuery(MetaQuery::Open { ino: it, .. }) if *it == ino);
    assert!(
        !cluster.trace.requests().any(opens),
        "{:?}",
        cluster.trace.sent
    );
}

/// Leases outlive close. A mount that fills a directory could hold more than one assertion can list, and would then
/// stall for a lease term at each split.
#[test]
fn a_mount_with_many_leases_does_not_stall_after_a_split() {
    let mut cluster = Cluster::at(Level::BASE);
    for number in 0..10_200 {
        create(&mut cluster, number);
    }
    cluster.split_root(&[1]);
    assert!(create(&mut cluster, 10_200).ino.place() > ROOT.place());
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
fn sends_lookup(cluster: &mut Cluster, cell: u8) -> bool {
    cluster.trace.sent.clear();
    assert_eq!(cluster.call(lookup_in_cell(cell)), Err(FsError::NotFound));
    !cluster.trace.sent.is_empty()
}

/// P8: a mount that asserts to the child has invalidated the parent's views, even without a response from the parent.
#[test]
fn no_view_of_the_parent_outlives_an_assertion_to_its_child() {
    let mut cluster = Cluster::at(Level::BASE);
    assert!(sends_lookup(&mut cluster, 200));
    assert!(!sends_lookup(&mut cluster, 200));
    cluster.split_root(&[192]);
    cluster.faults.lost_frames = Some(GroupId(1));
    cluster.pass(LEASE_RENEWAL);
    assert!(sends_lookup(&mut cluster, 200));
}

/// P8: the child has received this mount's complete assertion, and the mount had no earlier grant from the parent.
#[test]
fn a_first_grant_that_a_split_has_overtaken_is_not_used() {
    let mut cluster = Cluster::at(Level::BASE);
    cluster.split_root(&[128]);
    assert!(sends_lookup(&mut cluster, 5));
    cluster.network.hold(Packet::is_response);
    // The first query admits the session, and the second is granted a view.
    cluster.start(lookup_in_cell(200));
    cluster.start(lookup_in_cell(200));
    let late = cluster.network.take_held();
    cluster.network.hold(Packet::is_response);
    cluster.split_root(&[192]);
    cluster.faults.lost_frames = Some(GroupId(2));
    cluster.pass(LEASE_RENEWAL);
    cluster.network.take_held();
    for answer in late {
        cluster.input(answer);
    }
    assert!(sends_lookup(&mut cluster, 200));
}

/// Whether the next leader of some region would wait for the mount.
fn is_admitted(cluster: &mut Cluster) -> bool {
    let key = key::admitted(SessionId(1));
    cluster
        .states(Space::Meta)
        .any(|it| it.pairs().contains_key(&key))
}

/// Otherwise a mount that has only reserved inode numbers stalls changes for a lease term after a split (growing seed
/// 382).
#[test]
fn a_session_is_admitted_only_with_its_first_view() {
    let mut cluster = Cluster::at(Level::BASE);
    cluster.call(Call::ListXattr { ino: ROOT }).unwrap();
    assert!(!is_admitted(&mut cluster));
    stat(&mut cluster);
    assert!(is_admitted(&mut cluster));
}
