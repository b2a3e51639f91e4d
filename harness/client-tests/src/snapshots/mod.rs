//! Snapshots from the mounts to the regions: what they contain, and each race of P13.

mod disk_cache;
mod world;

use alloc::collections::BTreeMap;
use alloc::string::String;
use alloc::vec::Vec;
use alloc::{format, vec};
use core::time::Duration;

use bytes::Bytes;
use polyfs_client::Client;
use polyfs_client::port::Input;
use polyfs_master::snapshot::OldSweep;
use polyfs_region::old::{SnapshotView, is_old};
use polyfs_region::{self as region, audit};
use polyfs_schema::attr::{FileKind, NewInode};
use polyfs_schema::error::FsError;
use polyfs_schema::ids::VolumeId;
use polyfs_schema::kv::KvRead;
use polyfs_schema::place::{Cookie, Ino, Place};
use polyfs_schema::request::{Answer, MetaOp, MetaQuery, RequestBody, Space};
use polyfs_schema::snapshot::{Era, EraNotice, SnapshotEntry, SnapshotError, VolumeEra};
use polyfs_schema::txn::TxnRequest;
use polyfs_schema::vfs::{
    Call, Handle, LockKind, LockOwner, LockRange, OpenFlags, RenameMode, Reply,
};
use polyfs_schema::volume::{Setting, VolumeSettings};

use self::world::{Packet, VOLUME, World, config};
use crate::ROOT;

type Tree = BTreeMap<String, Bytes>;

fn make_call(dir: Ino, name: &str, kind: FileKind) -> Call {
    Call::Make {
        dir,
        name: name.into(),
        new: NewInode {
            kind,
            mode: 0o700,
            uid: 0,
            gid: 0,
            rdev: 0,
            target: Bytes::new(),
        },
    }
}

fn make(world: &mut World, mount: usize, dir: Ino, name: &str, kind: FileKind) -> Ino {
    match world.call(mount, make_call(dir, name, kind)) {
        Ok(Reply::Attr(attr)) => attr.ino,
        other => panic!("{other:?}"),
    }
}

fn open(world: &mut World, mount: usize, call: Call) -> Handle {
    match world.call(mount, call) {
        Ok(Reply::Opened(handle)) => handle,
        other => panic!("{other:?}"),
    }
}

/// Leaves the bytes in the mount's buffer.
fn write(world: &mut World, mount: usize, ino: Ino, data: Vec<u8>) {
    let handle = open(
        world,
        mount,
        Call::Open {
            ino,
            flags: OpenFlags::READ_WRITE,
        },
    );
    world
        .call(
            mount,
            Call::Write {
                ino,
                handle,
                offset: Some(0),
                data: data.into(),
                mapped: false,
            },
        )
        .unwrap();
}

fn tree(world: &mut World, mount: usize, ino: Ino) -> Tree {
    let handle = open(world, mount, Call::OpenDir { ino });
    let (mut found, mut cookie) = (Tree::new(), Cookie::DOT_DOT);
    loop {
        let Ok(Reply::Entries(entries)) = world.call(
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
                    tree(world, mount, ino)
                        .into_iter()
                        .map(|(path, data)| (format!("{name}/{path}"), data)),
                );
                continue;
            }
            let handle = open(
                world,
                mount,
                Call::Open {
                    ino,
                    flags: OpenFlags {
                        read: true,
                        ..OpenFlags::default()
                    },
                },
            );
            let Ok(Reply::Data(data)) = world.call(
                mount,
                Call::Read {
                    ino,
                    handle,
                    offset: 0,
                    size: 1 << 16,
                },
            ) else {
                panic!("cannot read {name}")
            };
            world
                .call(
                    mount,
                    Call::Release {
                        ino,
                        handle,
                        owner: None,
                    },
                )
                .unwrap();
            found.insert(name, data);
        }
    }
}

/// The files below `dir` in a snapshot, which must pass the audit.
fn read(world: &mut World, name: &str, dir: Ino) -> Tree {
    let mount = world.mount(Some(name));
    let files = tree(world, mount, dir);
    let id = world.catalog.table(VOLUME).named(name).unwrap().id;
    let meta = world
        .states
        .iter()
        .filter(|it| region::descriptor(*it).unwrap().space == Space::Meta);
    let views: Vec<_> = meta.map(|it| SnapshotView::new(it, id)).collect();
    let views: Vec<_> = views.iter().map(|it| it as &dyn KvRead).collect();
    assert_eq!(audit::meta(&views).unwrap(), [""; 0]);
    files
}

fn stat_at(world: &mut World, id: VolumeEra, ino: Ino) -> Answer {
    world.ask(
        Space::Meta,
        ino.place(),
        RequestBody::AtSnapshot(
            id,
            RequestBody::MetaQuery(MetaQuery::GetAttr { ino }).into(),
        ),
    )
}

fn sweep(world: &mut World, mut sweep: OldSweep) {
    while let Some((space, op)) = sweep.operation() {
        let held = world.region_at(space, op.place).1.places;
        if let Answer::Meta(reply) =
            world.ask(space, op.place, RequestBody::MetaOp(MetaOp::Volume(op)))
        {
            sweep.advance(&reply.unwrap(), held);
        }
    }
}

fn remove(world: &mut World, id: VolumeEra) -> OldSweep {
    world
        .catalog
        .apply(SnapshotEntry::Remove(id), world.now.wall)
        .unwrap();
    OldSweep::new(&world.catalog, [VOLUME])
}

/// A world with a directory in each metadata region.
fn start() -> (World, Ino, Ino) {
    let (mut world, mut dirs) = (World::new(), BTreeMap::new());
    while dirs.len() < 2 {
        let name = format!("{}", world.now.mono.0);
        let dir = make(&mut world, 0, ROOT, &name, FileKind::Directory);
        dirs.insert(world.region_at(Space::Meta, dir.place()).0, dir);
    }
    (world, dirs[&0], dirs[&2])
}

fn rename(dir: Ino, to_dir: Ino) -> Call {
    Call::Rename {
        dir,
        name: "f".into(),
        to_dir,
        to_name: "f".into(),
        mode: RenameMode::Replace,
        victim: None,
    }
}

#[test]
fn a_snapshot_has_buffered_writes_and_no_later_change() {
    for is_deferred in [false, true] {
        let (mut world, a, b) = start();
        world.clients[0].set_volume_settings(
            VolumeSettings::default().with(Setting::DeferredMetadata, is_deferred),
        );
        let small = make(&mut world, 1, b, "small", FileKind::Regular);
        write(&mut world, 1, small, vec![1; 10]);
        let large = make(&mut world, 0, a, "f", FileKind::Regular);
        write(&mut world, 0, large, vec![2; 20_000]);
        assert!(world.sent.iter().all(|it| it.stamp().is_none()));
        let started = world.now.mono;
        world.snapshot("s");
        assert!(world.now.mono.since(started) < Duration::from_millis(100));

        write(&mut world, 0, large, vec![3; 30_000]);
        world.call(0, rename(a, b)).unwrap();
        let late = world.mount(None);
        write(&mut world, late, small, vec![4; 10]);
        world.snapshot("t");
        assert_eq!(
            read(&mut world, "s", a),
            [("f".into(), vec![2; 20_000].into())].into()
        );
        assert_eq!(
            read(&mut world, "s", b),
            [("small".into(), vec![1; 10].into())].into()
        );
        assert_eq!(read(&mut world, "t", ROOT), tree(&mut world, 0, ROOT));
    }
}

#[test]
fn a_mount_sends_no_change_until_all_have_entered_the_era() {
    let (mut world, a, b) = start();
    world.delays = |it| it.is_hold_for(1);
    world.begin_snapshot("s");
    world.pass(50);
    let held = world.start(0, make_call(a, "held", FileKind::Regular));
    make(&mut world, 1, b, "early", FileKind::Regular);
    world.pass(500);
    assert!(!world.outcomes.contains_key(&held));
    world.delays = |_| false;
    world.await_snapshot().unwrap();
    world.until(|world| world.outcomes.remove(&held)).unwrap();
    assert_eq!(
        (
            read(&mut world, "s", a).len(),
            read(&mut world, "s", b).len()
        ),
        (0, 1)
    );
}

#[test]
fn writers_outlast_a_master_that_fails_during_the_hold() {
    let (mut world, a, b) = start();
    world.delays = |it| it.is_hold_for(1);
    world.begin_snapshot("s");
    world.pass(50);
    world.lose_master();
    make(&mut world, 0, a, "later", FileKind::Regular);
    // Mount 1 and its region stay an era behind.
    make(&mut world, 1, b, "f", FileKind::Regular);
    world.call(1, rename(b, a)).unwrap();
    world.delays = |_| false;
    assert_eq!(world.snapshot("s").era, Era(1));
    assert_eq!(read(&mut world, "s", a).len(), 2);
}

#[test]
fn a_mount_that_opens_during_the_hold_repeats_the_attempt() {
    let (mut world, a, _) = start();
    world.delays = |it| it.is_hold_for(1);
    world.begin_snapshot("s");
    world.pass(50);
    let late = world.mount(None);
    world.delays = |_| false;
    world.await_snapshot().unwrap();
    make(&mut world, late, a, "after", FileKind::Regular);
    assert_eq!(read(&mut world, "s", a), Tree::new());
}

fn upgrade(world: &mut World, mount: usize) {
    world.clients[mount]
        .suspend(world.now, Duration::from_secs(1))
        .unwrap();
    world.feed(mount, Input::Tick);
    let record = world
        .until(|world| world.clients[mount].poll_suspended())
        .unwrap();
    world.clients[mount] = Client::import(config(), 9, world.now, &record).unwrap().0;
    world.clients[mount].resume(world.now);
    world.feed(mount, Input::Tick);
}

#[test]
fn a_hold_that_ends_early_repeats_the_attempt() {
    let (mut world, a, b) = start();
    world.delays = |it| it.is_hold_for(1);
    world.begin_snapshot("s");
    world.pass(50);
    upgrade(&mut world, 0);
    make(&mut world, 0, a, "cause", FileKind::Regular);
    make(&mut world, 1, b, "effect", FileKind::Regular);
    world.delays = |_| false;
    world.await_snapshot().unwrap();
    assert_eq!(read(&mut world, "s", ROOT).len(), 2);
}

#[test]
fn an_upgrade_keeps_the_era_and_the_mounted_snapshot() {
    let (mut world, a, _) = start();
    world.snapshot("s");
    let reader = world.mount(Some("s"));
    upgrade(&mut world, 0);
    upgrade(&mut world, reader);
    make(&mut world, 0, a, "after", FileKind::Regular);
    assert_eq!(tree(&mut world, reader, a), Tree::new());
}

#[test]
fn a_mount_that_never_responds_fails_the_snapshot_and_holds_no_writer() {
    let (mut world, ..) = start();
    world.delays = |it| {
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
    };
    world.begin_snapshot("s");
    assert!(matches!(
        world.await_snapshot(),
        Err(SnapshotError::Unresponsive(_))
    ));
    assert_eq!(world.catalog.table(VOLUME).era, Era(0));
}

#[test]
fn a_delayed_change_does_not_alter_a_snapshot_that_was_read() {
    let (mut world, a, _) = start();
    world.delays = |it| matches!(it.body(), Some(RequestBody::MetaOp(_)));
    let delayed = world.start(0, make_call(a, "f", FileKind::Regular));
    world.pass(20);
    world.snapshot("s");
    assert_eq!(read(&mut world, "s", a), Tree::new());
    world.delays = |_| false;
    world
        .until(|world| world.outcomes.remove(&delayed))
        .unwrap();
    assert_eq!(read(&mut world, "s", a), Tree::new());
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
        let (mut world, a, b) = start();
        make(&mut world, 0, a, "f", FileKind::Regular);
        world.delays = delays;
        let moving = world.start(0, rename(a, b));
        world.pass(30);
        let id = world.snapshot("s");
        assert!(matches!(stat_at(&mut world, id, b), Answer::Meta(Ok(_))));
        world.delays = |_| false;
        world.until(|world| world.outcomes.remove(&moving)).unwrap();
        world.pass(30);
        assert_eq!(
            (
                read(&mut world, "s", a).len(),
                read(&mut world, "s", b).len()
            ),
            counts
        );
    }
}

#[test]
fn a_split_divides_the_old_fragments_of_a_removed_directory() {
    let (mut world, a, _) = start();
    let dir = make(&mut world, 0, a, "gone", FileKind::Directory);
    let names: Vec<_> = (0..30).map(|n| format!("{n}")).collect();
    for name in &names {
        make(&mut world, 0, dir, name, FileKind::Regular);
    }
    for (snapshot, half) in ["s", "t"].into_iter().zip(names.chunks(15)) {
        world.snapshot(snapshot);
        for name in half {
            world
                .call(
                    0,
                    Call::Unlink {
                        dir,
                        name: name.as_str().into(),
                    },
                )
                .unwrap();
        }
    }
    world
        .call(
            0,
            Call::RemoveDir {
                dir: a,
                name: "gone".into(),
                victim: None,
            },
        )
        .unwrap();
    world.split(Place::new(dir.bucket(), 128));
    assert_eq!(
        region::era::of(&world.states[3], VOLUME).unwrap().era,
        Era(2)
    );
    assert_eq!(
        (
            read(&mut world, "s", a).len(),
            read(&mut world, "t", a).len()
        ),
        (30, 15)
    );
}

#[test]
fn a_sweep_spares_later_snapshots_and_the_last_leaves_nothing() {
    let (mut world, a, _) = start();
    let file = make(&mut world, 0, a, "f", FileKind::Regular);
    let save = |world: &mut World, byte| {
        write(world, 0, file, vec![byte; 9000]);
        world.call(0, Call::SYNC_MOUNT).unwrap();
    };
    let first = world.snapshot("s");
    save(&mut world, 1);
    let delayed = remove(&mut world, first);
    let second = world.snapshot("t");
    save(&mut world, 2);
    sweep(&mut world, delayed);
    assert_eq!(
        stat_at(&mut world, first, file),
        Answer::Meta(Err(FsError::Stale))
    );
    assert_eq!(read(&mut world, "t", a)["f"], vec![1; 9000]);

    let last = remove(&mut world, second);
    sweep(&mut world, last);
    save(&mut world, 3);
    for state in &world.states {
        assert!(!state.pairs().keys().any(|key| is_old(key)) && state.old_chunk_count() == 0);
    }
}

#[test]
fn a_snapshot_mount_caches_and_never_disturbs_the_volume() {
    let (mut world, a, _) = start();
    let ino = make(&mut world, 0, a, "f", FileKind::Regular);
    write(&mut world, 0, ino, vec![1; 10]);
    let id = world.snapshot("s");
    let lock = |owner| Call::SetLock {
        ino,
        owner: LockOwner(owner),
        lock: LockRange {
            start: 0,
            end: 9,
            kind: LockKind::Exclusive,
            pid: 1,
        },
        wait: false,
    };
    world.call(0, lock(1)).unwrap();
    let reader = world.mount(Some("s"));
    world.sent.clear();
    let files = tree(&mut world, reader, a);
    assert!(world.sent.drain(..).all(|it| it.snapshot() == Some(id)));
    assert_eq!(tree(&mut world, reader, a), files);
    assert_eq!(world.call(reader, lock(2)), Ok(Reply::Done));
    assert_eq!(world.call(reader, lock(3)), Err(FsError::WouldBlock));
    assert_eq!(
        world.call(reader, make_call(a, "g", FileKind::Regular)),
        Err(FsError::ReadOnly)
    );
    assert!(
        world.sent.iter().all(|it| matches!(
            it.plain(),
            RequestBody::MetaQuery(MetaQuery::ReadDir { .. })
        )),
        "{:?}",
        world.sent
    );

    let foreign = VolumeEra {
        volume: VolumeId(2),
        ..id
    };
    assert_eq!(
        stat_at(&mut world, foreign, ino),
        Answer::Meta(Err(FsError::Access))
    );
    world.mount(Some("missing"));
    assert_eq!(world.refused, [b"v@missing"]);
}
