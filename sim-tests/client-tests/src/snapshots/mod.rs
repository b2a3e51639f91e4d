//! Snapshots from the mounts to the regions: what they contain, and each race of P13.

mod disk_cache;

use std::collections::BTreeMap;
use std::time::Duration;

use bytes::Bytes;
use polyfs_client::port::Input;
use polyfs_master::snapshot::OldSweep;
use polyfs_region::snapshot::old_records::{SnapshotView, is_old};
use polyfs_region::{self as region, audit};
use polyfs_schema::attr::FileKind;
use polyfs_schema::error::FsError;
use polyfs_schema::ids::{GroupId, VolumeId};
use polyfs_schema::kv::KvRead;
use polyfs_schema::level::Level;
use polyfs_schema::place::{Cookie, Ino, Place, Places};
use polyfs_schema::request::{Answer, MetaOp, MetaQuery, RequestBody, Space};
use polyfs_schema::snapshot::{Era, EraNotice, SnapshotEntry, SnapshotError, VolumeEra};
use polyfs_schema::txn::TxnRequest;
use polyfs_schema::vfs::{Call, Handle, LockKind, LockOwner, OpenFlags, RenameMode, Reply};
use polyfs_schema::volume::{Setting, VolumeSettings};

use crate::calls::{self, new_inode};
use crate::cluster::{Cluster, Config, META, MILLISECOND, Packet, ROOT, VOLUME};

type Tree = BTreeMap<String, Bytes>;

fn make_call(dir: Ino, name: &str, kind: FileKind) -> Call {
    Call::Make {
        dir,
        name: name.into(),
        new: new_inode(kind, 0o700),
    }
}

fn make(cluster: &mut Cluster, mount: usize, dir: Ino, name: &str, kind: FileKind) -> Ino {
    match cluster.call_on(mount, make_call(dir, name, kind)) {
        Ok(Reply::Attr(attr)) => attr.ino,
        other => panic!("{other:?}"),
    }
}

fn open(cluster: &mut Cluster, mount: usize, call: Call) -> Handle {
    calls::opened(cluster.call_on(mount, call))
}

/// Leaves the bytes in the mount's buffer.
fn write(cluster: &mut Cluster, mount: usize, ino: Ino, data: Vec<u8>) {
    let handle = open(
        cluster,
        mount,
        Call::Open {
            ino,
            flags: OpenFlags::READ_WRITE,
        },
    );
    cluster
        .call_on(mount, calls::write((ino, handle), Some(0), data.into()))
        .unwrap();
}

fn tree(cluster: &mut Cluster, mount: usize, ino: Ino) -> Tree {
    let handle = open(cluster, mount, Call::OpenDir { ino });
    let (mut found, mut cookie) = (Tree::new(), Cookie::DOT_DOT);
    loop {
        let Ok(Reply::Entries(entries)) = cluster.call_on(
            mount,
            Call::ReadDir {
                ino,
                handle,
                cookie,
                limit: 7,
                plus: true,
            },
        ) else {
            panic!("cannot list {ino:?}")
        };
        let Some(last) = entries.last() else {
            return found;
        };
        cookie = last.cookie;
        for entry in entries {
            let (ino, name) = (entry.ino, String::from_utf8(entry.name).unwrap());
            if entry.kind == FileKind::Directory {
                found.extend(
                    tree(cluster, mount, ino)
                        .into_iter()
                        .map(|(path, data)| (format!("{name}/{path}"), data)),
                );
                continue;
            }
            let handle = open(
                cluster,
                mount,
                Call::Open {
                    ino,
                    flags: OpenFlags {
                        read: true,
                        ..OpenFlags::default()
                    },
                },
            );
            let Ok(Reply::Data(data)) =
                cluster.call_on(mount, calls::read((ino, handle), 0, 1 << 16))
            else {
                panic!("cannot read {name}")
            };
            cluster
                .call_on(mount, calls::release((ino, handle)))
                .unwrap();
            found.insert(name, data);
        }
    }
}

/// The files below `dir` in a snapshot, which must pass the audit.
fn read(cluster: &mut Cluster, name: &str, dir: Ino) -> Tree {
    let mount = cluster.mount(Some(name));
    let files = tree(cluster, mount, dir);
    let id = cluster.master.catalog.table(VOLUME).named(name).unwrap().id;
    let meta = cluster.states(Space::Meta);
    let views: Vec<_> = meta.map(|it| SnapshotView::new(it, id)).collect();
    let views: Vec<_> = views.iter().map(|it| it as &dyn KvRead).collect();
    assert_eq!(audit::meta(&views).unwrap(), [""; 0]);
    files
}

fn stat_at(cluster: &mut Cluster, id: VolumeEra, ino: Ino) -> Answer {
    let query = RequestBody::MetaQuery(MetaQuery::GetAttr { ino });
    let body = RequestBody::AtSnapshot(id, query.into());
    cluster.request(Space::Meta, ino.place(), body, None).0
}

fn sweep(cluster: &mut Cluster, mut sweep: OldSweep) {
    while let Some((space, op)) = sweep.operation() {
        let (place, body) = (op.place, RequestBody::MetaOp(MetaOp::Volume(op)));
        if let (Answer::Meta(reply), held) = cluster.request(space, place, body, None) {
            sweep.advance(&reply.unwrap(), held);
        }
    }
}

fn remove(cluster: &mut Cluster, id: VolumeEra) -> OldSweep {
    cluster
        .master
        .catalog
        .apply(SnapshotEntry::Remove(id), cluster.now.wall)
        .unwrap();
    OldSweep::new(&cluster.master.catalog, [VOLUME])
}

fn split(cluster: &mut Cluster, at: Place) {
    cluster.split(&[at]);
    cluster.publish_map();
    cluster.pass_millis(3000);
}

/// Two mounts and two metadata regions. Each message takes a millisecond.
fn two_regions() -> Cluster {
    let mut cluster = Cluster::new(Config {
        mounts: 0,
        response_latency: MILLISECOND,
        ..Config::two_mounts(Level::BASE)
    });
    split(&mut cluster, Place(Places::ALL.end / 2));
    cluster.mount(None);
    cluster.mount(None);
    cluster
}

/// A cluster with a directory in each metadata region.
fn start() -> (Cluster, Ino, Ino) {
    let (mut cluster, mut dirs) = (two_regions(), BTreeMap::new());
    while dirs.len() < 2 {
        let name = format!("{}", cluster.now.mono.0);
        let dir = make(&mut cluster, 0, ROOT, &name, FileKind::Directory);
        dirs.insert(cluster.group_at(Space::Meta, dir.place()), dir);
    }
    (cluster, dirs[&META], dirs[&GroupId(2)])
}

fn rename(dir: Ino, to_dir: Ino) -> Call {
    calls::rename((dir, "f"), (to_dir, "f"), RenameMode::Replace)
}

#[test]
fn a_snapshot_has_buffered_writes_and_no_later_change() {
    for is_deferred in [false, true] {
        let (mut cluster, a, b) = start();
        cluster.clients[0].set_volume_settings(
            VolumeSettings::default().with(Setting::DeferredMetadata, is_deferred),
        );
        let small = make(&mut cluster, 1, b, "small", FileKind::Regular);
        write(&mut cluster, 1, small, vec![1; 10]);
        let large = make(&mut cluster, 0, a, "f", FileKind::Regular);
        write(&mut cluster, 0, large, vec![2; 20_000]);
        assert!(cluster.trace.requests().all(|it| it.stamp().is_none()));
        let started = cluster.now.mono;
        cluster.snapshot("s");
        assert!(cluster.now.mono.since(started) < Duration::from_millis(100));

        write(&mut cluster, 0, large, vec![3; 30_000]);
        cluster.call(rename(a, b)).unwrap();
        let late = cluster.mount(None);
        write(&mut cluster, late, small, vec![4; 10]);
        cluster.snapshot("t");
        assert_eq!(
            read(&mut cluster, "s", a),
            [("f".into(), vec![2; 20_000].into())].into()
        );
        assert_eq!(
            read(&mut cluster, "s", b),
            [("small".into(), vec![1; 10].into())].into()
        );
        assert_eq!(read(&mut cluster, "t", ROOT), tree(&mut cluster, 0, ROOT));
    }
}

#[test]
fn a_mount_sends_no_change_until_all_have_entered_the_era() {
    let (mut cluster, a, b) = start();
    cluster.network.hold(|it| it.is_hold_for(1));
    cluster.begin_snapshot("s");
    cluster.pass_millis(50);
    let held = cluster.start(make_call(a, "held", FileKind::Regular));
    make(&mut cluster, 1, b, "early", FileKind::Regular);
    cluster.pass_millis(500);
    assert!(!cluster.has_finished(held));
    cluster.release_held();
    cluster.await_snapshot().unwrap();
    cluster.finish(held).unwrap();
    assert_eq!(
        (
            read(&mut cluster, "s", a).len(),
            read(&mut cluster, "s", b).len()
        ),
        (0, 1)
    );
}

#[test]
fn writers_outlast_a_master_that_fails_during_the_hold() {
    let (mut cluster, a, b) = start();
    cluster.network.hold(|it| it.is_hold_for(1));
    cluster.begin_snapshot("s");
    cluster.pass_millis(50);
    cluster.master.fail_over();
    make(&mut cluster, 0, a, "later", FileKind::Regular);
    // Mount 1 and its region stay an era behind.
    make(&mut cluster, 1, b, "f", FileKind::Regular);
    cluster.call_on(1, rename(b, a)).unwrap();
    cluster.release_held();
    assert_eq!(cluster.snapshot("s").era, Era(1));
    assert_eq!(read(&mut cluster, "s", a).len(), 2);
}

#[test]
fn a_mount_that_opens_during_the_hold_repeats_the_attempt() {
    let (mut cluster, a, _) = start();
    cluster.network.hold(|it| it.is_hold_for(1));
    cluster.begin_snapshot("s");
    cluster.pass_millis(50);
    let late = cluster.mount(None);
    cluster.release_held();
    cluster.await_snapshot().unwrap();
    make(&mut cluster, late, a, "after", FileKind::Regular);
    assert_eq!(read(&mut cluster, "s", a), Tree::new());
}

#[test]
fn a_hold_that_ends_early_repeats_the_attempt() {
    let (mut cluster, a, b) = start();
    cluster.network.hold(|it| it.is_hold_for(1));
    cluster.begin_snapshot("s");
    cluster.pass_millis(50);
    cluster.reload(0);
    make(&mut cluster, 0, a, "cause", FileKind::Regular);
    make(&mut cluster, 1, b, "effect", FileKind::Regular);
    cluster.release_held();
    cluster.await_snapshot().unwrap();
    assert_eq!(read(&mut cluster, "s", ROOT).len(), 2);
}

#[test]
fn an_upgrade_keeps_the_era_and_the_mounted_snapshot() {
    let (mut cluster, a, _) = start();
    cluster.snapshot("s");
    let reader = cluster.mount(Some("s"));
    cluster.reload(0);
    cluster.reload(reader);
    make(&mut cluster, 0, a, "after", FileKind::Regular);
    assert_eq!(tree(&mut cluster, reader, a), Tree::new());
}

#[test]
fn a_mount_that_never_responds_fails_the_snapshot_and_holds_no_writer() {
    let (mut cluster, ..) = start();
    cluster.network.hold(|it| {
        matches!(
            it,
            Packet::ToMount(
                1,
                Input::Era {
                    notice: EraNotice::Flush(_),
                    ..
                }
            )
        )
    });
    cluster.begin_snapshot("s");
    assert!(matches!(
        cluster.await_snapshot(),
        Err(SnapshotError::Unresponsive(_))
    ));
    assert_eq!(cluster.master.catalog.table(VOLUME).era, Era(0));
}

#[test]
fn a_delayed_change_does_not_alter_a_snapshot_that_was_read() {
    let (mut cluster, a, _) = start();
    cluster
        .network
        .hold(|it| matches!(it.body(), Some(RequestBody::MetaOp(_))));
    let delayed = cluster.start(make_call(a, "f", FileKind::Regular));
    cluster.pass_millis(20);
    cluster.snapshot("s");
    assert_eq!(read(&mut cluster, "s", a), Tree::new());
    cluster.release_held();
    cluster.finish(delayed).unwrap();
    assert_eq!(read(&mut cluster, "s", a), Tree::new());
}

#[test]
fn a_transaction_stays_in_one_era() {
    let late_prepare: fn(&Packet) -> bool = |it| {
        matches!(
            it.body(),
            Some(RequestBody::Txn(TxnRequest::Prepare { .. }))
        )
    };
    let late_finish: fn(&Packet) -> bool =
        |it| matches!(it.body(), Some(RequestBody::Txn(TxnRequest::Finish { .. })));
    for (delays, counts) in [(late_prepare, (1, 0)), (late_finish, (0, 1))] {
        let (mut cluster, a, b) = start();
        make(&mut cluster, 0, a, "f", FileKind::Regular);
        cluster.network.hold(delays);
        let moving = cluster.start(rename(a, b));
        cluster.pass_millis(30);
        let id = cluster.snapshot("s");
        assert!(matches!(stat_at(&mut cluster, id, b), Answer::Meta(Ok(_))));
        cluster.release_held();
        cluster.finish(moving).unwrap();
        cluster.pass_millis(30);
        assert_eq!(
            (
                read(&mut cluster, "s", a).len(),
                read(&mut cluster, "s", b).len()
            ),
            counts
        );
    }
}

#[test]
fn a_split_divides_the_old_fragments_of_a_removed_directory() {
    let (mut cluster, a, _) = start();
    let dir = make(&mut cluster, 0, a, "gone", FileKind::Directory);
    let names: Vec<_> = (0..30).map(|n| format!("{n}")).collect();
    for name in &names {
        make(&mut cluster, 0, dir, name, FileKind::Regular);
    }
    for (snapshot, half) in ["s", "t"].into_iter().zip(names.chunks(15)) {
        cluster.snapshot(snapshot);
        for name in half {
            cluster.call(calls::unlink(dir, name.as_str())).unwrap();
        }
    }
    cluster
        .call(Call::RemoveDir {
            dir: a,
            name: "gone".into(),
            victim: None,
        })
        .unwrap();
    split(&mut cluster, Place::new(dir.bucket(), 128));
    assert_eq!(
        region::snapshot::era::of(&cluster.region(GroupId(3)).state, VOLUME)
            .unwrap()
            .era,
        Era(2)
    );
    assert_eq!(
        (
            read(&mut cluster, "s", a).len(),
            read(&mut cluster, "t", a).len()
        ),
        (30, 15)
    );
}

#[test]
fn a_sweep_spares_later_snapshots_and_the_last_leaves_nothing() {
    let (mut cluster, a, _) = start();
    let file = make(&mut cluster, 0, a, "f", FileKind::Regular);
    let save = |cluster: &mut Cluster, byte| {
        write(cluster, 0, file, vec![byte; 9000]);
        cluster.call(Call::SYNC_MOUNT).unwrap();
    };
    let first = cluster.snapshot("s");
    save(&mut cluster, 1);
    let delayed = remove(&mut cluster, first);
    let second = cluster.snapshot("t");
    save(&mut cluster, 2);
    sweep(&mut cluster, delayed);
    assert_eq!(
        stat_at(&mut cluster, first, file),
        Answer::Meta(Err(FsError::Stale))
    );
    assert_eq!(read(&mut cluster, "t", a)["f"], vec![1; 9000]);

    let last = remove(&mut cluster, second);
    sweep(&mut cluster, last);
    save(&mut cluster, 3);
    for space in [Space::Meta, Space::Data] {
        for state in cluster.states(space) {
            assert!(!state.pairs().keys().any(|key| is_old(key)) && state.old_chunk_count() == 0);
        }
    }
}

#[test]
fn a_snapshot_mount_caches_and_never_disturbs_the_volume() {
    let (mut cluster, a, _) = start();
    let ino = make(&mut cluster, 0, a, "f", FileKind::Regular);
    write(&mut cluster, 0, ino, vec![1; 10]);
    let id = cluster.snapshot("s");
    let lock = |owner| {
        calls::set_lock(
            ino,
            LockOwner(owner),
            calls::range(0, 9, LockKind::Exclusive),
            false,
        )
    };
    cluster.call(lock(1)).unwrap();
    let reader = cluster.mount(Some("s"));
    cluster.trace.sent.clear();
    let files = tree(&mut cluster, reader, a);
    assert!(cluster.trace.requests().all(|it| it.snapshot() == Some(id)));
    cluster.trace.sent.clear();
    assert_eq!(tree(&mut cluster, reader, a), files);
    assert_eq!(cluster.call_on(reader, lock(2)), Ok(Reply::Done));
    assert_eq!(cluster.call_on(reader, lock(3)), Err(FsError::WouldBlock));
    assert_eq!(
        cluster.call_on(reader, make_call(a, "g", FileKind::Regular)),
        Err(FsError::ReadOnly)
    );
    assert!(
        cluster.trace.requests().all(|it| matches!(
            it.plain(),
            RequestBody::MetaQuery(MetaQuery::ReadDir { .. })
        )),
        "{:?}",
        cluster.trace.sent
    );

    let foreign = VolumeEra {
        volume: VolumeId(2),
        ..id
    };
    assert_eq!(
        stat_at(&mut cluster, foreign, ino),
        Answer::Meta(Err(FsError::Access))
    );
    cluster.mount(Some("missing"));
    assert_eq!(cluster.trace.refused, [b"v@missing"]);
}
