//! Extended attributes and listings that views answer, against real regions.

use bytes::Bytes;
use polyfs_client::port::Input;
use polyfs_schema::attr::SetAttr;
use polyfs_schema::error::FsError;
use polyfs_schema::ids::{GroupId, NodeId};
use polyfs_schema::level::Level;
use polyfs_schema::place::{Cookie, Ino};
use polyfs_schema::request::{LeaseKind, LeaseSerial, Recall, RecallKind};
use polyfs_schema::vfs::{Call, DirEntry, Outcome, Reply, XattrMode};

use crate::calls;
use crate::cluster::{Cluster, Packet, ROOT};

fn setup() -> Cluster {
    let mut cluster = Cluster::at(Level::BASE);
    create(&mut cluster, "first");
    cluster
}

fn create(cluster: &mut Cluster, name: &str) -> Ino {
    calls::created(cluster.call(calls::create(ROOT, name))).0
}

/// The number of queries since this was last called.
fn queries(cluster: &mut Cluster) -> usize {
    std::mem::take(&mut cluster.trace).queries()
}

fn get(cluster: &mut Cluster, ino: Ino, name: &str) -> Outcome {
    cluster.call(Call::GetXattr {
        ino,
        name: name.into(),
    })
}

fn recall_view(cluster: &mut Cluster, ino: Ino) {
    let recall = Recall {
        group: GroupId(1),
        ino,
        serial: LeaseSerial { term: 1, number: 0 },
        round: 0,
        want: RecallKind::View,
        counted: LeaseKind::Shared,
    };
    cluster.input(Input::Recall {
        node: NodeId(1),
        recall,
    });
}

fn list(cluster: &mut Cluster) -> Vec<DirEntry> {
    let mut all = Vec::<DirEntry>::new();
    loop {
        let cookie = all.last().map_or(Cookie(0), |entry| entry.cookie);
        match cluster.call(calls::read_dir(ROOT, cookie, 256)) {
            Ok(Reply::Entries(entries)) if entries.is_empty() => return all,
            Ok(Reply::Entries(entries)) => all.extend(entries),
            other => panic!("{other:?}"),
        }
    }
}

#[test]
fn a_new_file_needs_no_xattr_query_even_during_a_chmod() {
    let cluster = &mut setup();
    let ino = create(cluster, "f");
    assert_eq!(cluster.clients[0].cached_attr(ino).unwrap().mode, 0o644);
    queries(cluster);
    cluster.network.hold(Packet::is_response);
    for mode in [0o600, 0o400] {
        for name in [
            "security.capability",
            "system.posix_acl_access",
            "system.posix_acl_default",
            "user.a",
        ] {
            assert_eq!(get(cluster, ino, name), Err(FsError::NoData));
        }
        assert_eq!(
            cluster.call(Call::ListXattr { ino }),
            Ok(Reply::Names(Vec::new()))
        );
        assert_eq!(queries(cluster), 0);
        let set = SetAttr {
            mode: Some(mode),
            ..SetAttr::default()
        };
        cluster.start(calls::set_attr(ino, set));
    }
}

#[test]
fn the_absence_of_xattrs_ends_with_the_view_although_the_content_lease_stays() {
    let cluster = &mut setup();
    let ino = create(cluster, "f");
    assert_eq!(
        get(cluster, ino, "security.capability"),
        Err(FsError::NoData)
    );
    recall_view(cluster, ino);
    queries(cluster);
    assert_eq!(
        get(cluster, ino, "security.capability"),
        Err(FsError::NoData)
    );
    assert_eq!(queries(cluster), 1);
}

#[test]
fn a_local_setxattr_ends_the_absence() {
    let cluster = &mut setup();
    let (ino, value) = (create(cluster, "f"), Bytes::from_static(b"v"));
    cluster.network.hold(Packet::is_response);
    cluster.start(Call::SetXattr {
        ino,
        name: "user.a".into(),
        value: value.clone(),
        mode: XattrMode::Set,
    });
    let responses = cluster.network.take_held();
    let expected = Ok(Reply::Data(value));
    assert_eq!(
        get(cluster, ino, "user.a"),
        expected,
        "a running setxattr may have been applied"
    );
    for response in responses {
        cluster.input(response);
    }
    assert_eq!(get(cluster, ino, "user.a"), expected);
}

#[test]
fn a_listed_directory_needs_no_query_until_another_mount_changes_it() {
    let cluster = &mut setup();
    for number in 0..300 {
        create(cluster, &format!("f{number}"));
    }
    for name in ["x", "y"] {
        create(cluster, &format!("before {name}"));
        recall_view(cluster, ROOT);
        queries(cluster);
        let fetched = list(cluster);
        assert!(queries(cluster) >= 3);
        assert_eq!(
            cluster.call(Call::Lookup {
                dir: ROOT,
                name: name.into()
            }),
            Err(FsError::NotFound)
        );
        assert_eq!(list(cluster), fetched);
        create(cluster, name);
        assert_eq!(list(cluster).len(), fetched.len() + 1);
        assert_eq!(queries(cluster), 0);
    }
}
