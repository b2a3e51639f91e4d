//! Deferred metadata: what it costs, what another mount sees, and what survives.

mod losses;
mod walks;
pub(crate) mod world;

use alloc::format;
use alloc::vec;
use alloc::vec::Vec;
use core::time::Duration;

use bytes::Bytes;
use polyfs_client::DEFERRED_QUEUE;
use polyfs_client::port::Input;
use polyfs_schema::acl::AclKind;
use polyfs_schema::attr::{Attr, FileKind, NewInode, SetAttr, SetTime};
use polyfs_schema::error::FsError;
use polyfs_schema::level::Level;
use polyfs_schema::place::Ino;
use polyfs_schema::request::RequestBody;
use polyfs_schema::time::Timestamp;
use polyfs_schema::vfs::{
    Call, Handle, LockKind, LockOwner, LockRange, OpenFlags, Outcome, RenameMode, Reply, XattrMode,
};
use polyfs_schema::volume::{Setting, VolumeSettings};

use self::world::World;
use crate::ROOT;

const OWNER: LockOwner = LockOwner(1);

fn new(kind: FileKind) -> NewInode {
    let target = if kind == FileKind::Symlink {
        "target"
    } else {
        ""
    };
    NewInode {
        kind,
        mode: 0o700,
        uid: 0,
        gid: 0,
        rdev: 0,
        target: target.into(),
    }
}

fn attr(outcome: Outcome) -> Attr {
    match outcome {
        Ok(Reply::Attr(attr)) => attr,
        other => panic!("{other:?}"),
    }
}

fn make(world: &mut World, dir: Ino, name: &str, kind: FileKind) -> Ino {
    attr(world.call(
        0,
        Call::Make {
            dir,
            name: name.into(),
            new: new(kind),
        },
    ))
    .ino
}

fn start() -> (World, Ino) {
    let mut world = World::new();
    let top = make(&mut world, ROOT, "top", FileKind::Directory);
    let dir = make(&mut world, top, "work", FileKind::Directory);
    sync(&mut world, dir).unwrap();
    (world.entries, world.waits) = (0, 0);
    (world, dir)
}

fn lookup(world: &mut World, mount: usize, dir: Ino, name: &str) -> Outcome {
    world.call(
        mount,
        Call::Lookup {
            dir,
            name: name.into(),
        },
    )
}

fn create(world: &mut World, dir: Ino, name: &str, flags: OpenFlags) -> (Ino, Handle) {
    assert_eq!(lookup(world, 0, dir, name), Err(FsError::NotFound));
    match world.call(
        0,
        Call::Create {
            dir,
            name: name.into(),
            new: new(FileKind::Regular),
            flags,
        },
    ) {
        Ok(Reply::Created(attr, handle)) => (attr.ino, handle),
        other => panic!("{other:?}"),
    }
}

fn append(world: &mut World, (ino, handle): (Ino, Handle), size: usize) -> Outcome {
    world.call(
        0,
        Call::Write {
            ino,
            handle,
            offset: None,
            data: vec![7; size].into(),
            mapped: false,
        },
    )
}

fn close(world: &mut World, (ino, handle): (Ino, Handle)) {
    world
        .call(
            0,
            Call::Flush {
                ino,
                handle,
                owner: OWNER,
            },
        )
        .unwrap();
    world
        .call(
            0,
            Call::Release {
                ino,
                handle,
                owner: None,
            },
        )
        .unwrap();
}

fn put(world: &mut World, dir: Ino, name: &str, size: usize) -> Ino {
    let file = create(world, dir, name, OpenFlags::READ_WRITE);
    append(world, file, size).unwrap();
    close(world, file);
    file.0
}

fn assert_content(world: &mut World, mount: usize, ino: Ino, size: usize) {
    let flags = OpenFlags {
        read: true,
        ..OpenFlags::default()
    };
    let Ok(Reply::Opened(handle)) = world.call(mount, Call::Open { ino, flags }) else {
        panic!("cannot open {ino:?}");
    };
    let read = world.call(
        mount,
        Call::Read {
            ino,
            handle,
            offset: 0,
            size: 1 << 20,
        },
    );
    assert!(
        read == Ok(Reply::Data(vec![7; size].into())),
        "{ino:?} should have {size} bytes"
    );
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
}

fn rename(world: &mut World, dir: Ino, from: &str, to: &str, mode: RenameMode) {
    let (name, to_name) = (from.into(), to.into());
    world
        .call(
            0,
            Call::Rename {
                dir,
                name,
                to_dir: dir,
                to_name,
                mode,
                victim: None,
            },
        )
        .unwrap();
}

fn sync(world: &mut World, ino: Ino) -> Outcome {
    world.call(
        0,
        Call::Sync {
            ino,
            handle: None,
            data_only: false,
        },
    )
}

fn queued(world: &World) -> u64 {
    world.clients[0].deferred_stats().queued
}

/// Checks that the region ends up with the attributes that mount 0 shows now.
fn assert_same_attrs(world: &mut World, inos: &[Ino]) {
    let [shown, stored] = [0, 1].map(|mount| -> Vec<_> {
        inos.iter()
            .map(|&ino| attr(world.call(mount, Call::GetAttr { ino })))
            .collect()
    });
    for (shown, stored) in shown.iter().zip(&stored) {
        assert_eq!(shown, stored);
    }
    assert_eq!(world.clients[0].deferred_stats().losses, 0);
}

#[test]
fn untar_costs_at_most_one_entry_per_file_and_never_waits() {
    let (mut world, mut dir) = start();
    let (mut files, mut dirs) = (Vec::new(), vec![dir]);
    let sizes = [300, 20_000];
    for number in 0..200 {
        if number % 5 == 0 {
            dir = make(&mut world, dir, "sub", FileKind::Directory);
            dirs.push(dir);
        }
        let file @ (ino, handle) = create(
            &mut world,
            dir,
            &format!("f{number}"),
            OpenFlags::READ_WRITE,
        );
        let name = "security.capability".into();
        assert_eq!(
            world.call(0, Call::GetXattr { ino, name }),
            Err(FsError::NoData)
        );
        for _ in 0..2 {
            append(&mut world, file, sizes[number % 2] / 2).unwrap();
        }
        let mtime = Some(SetTime::To(Timestamp {
            seconds: [5, 5, 1 << 33][number % 3],
            nanos: 0,
        }));
        for set in [
            SetAttr {
                mtime,
                ..SetAttr::default()
            },
            SetAttr {
                uid: Some(3),
                gid: Some(4),
                ..SetAttr::default()
            },
            SetAttr {
                mode: Some(0o4755),
                ..SetAttr::default()
            },
        ] {
            world
                .call(
                    0,
                    Call::SetAttr {
                        ino,
                        set,
                        size: None,
                        handle: Some(handle),
                    },
                )
                .unwrap();
        }
        close(&mut world, file);
        files.push(ino);
        world.pass(1);
    }
    assert_eq!(world.waits, 0);
    let shown: Vec<_> = dirs
        .iter()
        .chain(&files)
        .map(|&ino| attr(world.call(0, Call::GetAttr { ino })))
        .collect();
    world.pass(3000);
    assert!(world.entries <= files.len(), "{} entries", world.entries);
    for shown in shown {
        assert_eq!(attr(world.call(1, Call::GetAttr { ino: shown.ino })), shown);
    }
    for (number, ino) in files.into_iter().enumerate() {
        assert_content(&mut world, 1, ino, sizes[number % 2]);
    }
}

#[test]
fn the_calls_of_cp_git_and_rm_do_not_wait() {
    let (mut world, dir) = start();
    let set = SetAttr {
        mode: Some(0o2775),
        gid: Some(9),
        ..SetAttr::default()
    };
    world
        .call(
            0,
            Call::SetAttr {
                ino: dir,
                set,
                size: None,
                handle: None,
            },
        )
        .unwrap();
    put(&mut world, dir, "config", 10);
    let ino = put(&mut world, dir, "config.lock", 9000);
    let entries = [[1, 6], [4, 4], [0x20, 0]].map(|[tag, bits]| [tag, 0, bits, 0, 0, 0, 0, 0]);
    let value = Bytes::from([&[2_u8, 0, 0, 0][..], entries.as_flattened()].concat());
    let name = AclKind::Access.xattr().into();
    world
        .call(
            0,
            Call::SetXattr {
                ino,
                name,
                value,
                mode: XattrMode::Set,
            },
        )
        .unwrap();
    rename(
        &mut world,
        dir,
        "config.lock",
        "config",
        RenameMode::Replace,
    );
    assert_content(&mut world, 0, ino, 9000);
    let sub = make(&mut world, dir, "sub", FileKind::Directory);
    world
        .call(
            0,
            Call::RemoveXattr {
                ino: sub,
                name: AclKind::Default.xattr().into(),
            },
        )
        .unwrap();
    let linked = attr(world.call(
        0,
        Call::Link {
            ino,
            to_dir: sub,
            to_name: "hard".into(),
        },
    ));
    assert_eq!((linked.nlink, linked.mode, linked.gid), (2, 0o640, 9));
    let symlink = make(&mut world, sub, "soft", FileKind::Symlink);
    rename(&mut world, dir, "sub", "moved", RenameMode::NoReplace);
    make(&mut world, dir, "empty", FileKind::Directory);
    for (name, outcome) in [
        ("moved", Err(FsError::NotEmpty)),
        ("empty", Ok(Reply::Done)),
    ] {
        assert_eq!(
            world.call(
                0,
                Call::RemoveDir {
                    dir,
                    name: name.into(),
                    victim: None
                }
            ),
            outcome
        );
    }
    world
        .call(
            0,
            Call::Unlink {
                dir,
                name: "config".into(),
            },
        )
        .unwrap();
    assert_eq!(world.waits, 0);
    assert_same_attrs(&mut world, &[dir, sub, ino, symlink]);
}

#[test]
fn committed_changes_stay_cached_after_their_lease_and_follow_other_mounts() {
    let (mut world, dir) = start();
    let files = [("small", 10), ("large", 9000)];
    let inos = files.map(|(name, size)| put(&mut world, dir, name, size));
    rename(&mut world, dir, "small", "moved", RenameMode::Replace);
    world.pass(5000);
    world.queries = 0;
    for (name, size) in [("moved", 10), ("large", 9000)] {
        assert_eq!(attr(lookup(&mut world, 0, dir, name)).size, size);
    }
    assert_eq!(lookup(&mut world, 0, dir, "small"), Err(FsError::NotFound));
    assert_eq!(world.queries, 0);
    let name = "large".into();
    world.call(1, Call::Unlink { dir, name }).unwrap();
    assert_eq!(lookup(&mut world, 0, dir, "large"), Err(FsError::NotFound));
    assert_same_attrs(&mut world, &[dir, inos[0]]);
}

#[test]
fn every_durability_point_commits_the_whole_queue() {
    let (mut world, dir) = start();
    let (ino, handle) = create(
        &mut world,
        dir,
        "db",
        OpenFlags {
            sync: true,
            ..OpenFlags::READ_WRITE
        },
    );
    let lock = LockRange {
        start: 0,
        end: 9,
        kind: LockKind::Exclusive,
        pid: 1,
    };
    for call in [
        Call::Sync {
            ino,
            handle: Some(handle),
            data_only: true,
        },
        Call::Sync {
            ino: ROOT,
            handle: None,
            data_only: false,
        },
        Call::SYNC_MOUNT,
        Call::Write {
            ino,
            handle,
            offset: Some(0),
            data: "x".into(),
            mapped: false,
        },
        Call::SetLock {
            ino,
            owner: OWNER,
            lock,
            wait: false,
        },
        Call::Unlock {
            ino,
            owner: OWNER,
            start: 0,
            end: 0,
        },
        Call::Flush {
            ino,
            handle,
            owner: OWNER,
        },
        Call::SetAttr {
            ino,
            set: SetAttr::default(),
            size: Some(0),
            handle: None,
        },
    ] {
        // SQLite commits by removing its journal.
        put(&mut world, dir, "journal", 9000);
        world
            .call(
                0,
                Call::Unlink {
                    dir,
                    name: "journal".into(),
                },
            )
            .unwrap();
        assert!(queued(&world) > 0, "{call:?}");
        world.call(0, call.clone()).unwrap();
        assert_eq!(queued(&world), 0, "{call:?}");
    }
}

#[test]
fn unmount_and_handover_commit_the_queue_and_return_the_leases() {
    for unmounts in [false, true] {
        let (mut world, dir) = start();
        let ino = put(&mut world, dir, "file", 9000);
        if unmounts {
            world.input(0, Input::Unmount);
        } else {
            world.clients[0]
                .suspend(world.now, Duration::from_secs(1))
                .unwrap();
        }
        world.pass(100);
        assert!(world.is_unmounted || matches!(world.clients[0].poll_suspended(), Some(Ok(_))));
        world.drops = |_| true;
        assert_content(&mut world, 1, ino, 9000);
    }
}

#[test]
fn a_lost_tail_keeps_the_old_file_and_is_reported() {
    for error in [FsError::Io, FsError::NoSpace] {
        let (mut world, dir) = start();
        let old = put(&mut world, dir, "file", 10);
        put(&mut world, dir, "temporary", 9000);
        rename(&mut world, dir, "temporary", "file", RenameMode::Replace);
        let later = create(&mut world, dir, "later", OpenFlags::READ_WRITE);
        if error == FsError::Io {
            world.drops = |body| matches!(body, RequestBody::DataOp(_));
            world.pass(100);
            world.expire_session();
        } else {
            world.write_error = Some(error);
        }
        assert_eq!(sync(&mut world, ROOT), Err(error));
        assert_eq!(sync(&mut world, ROOT), Ok(Reply::Done));
        assert_eq!(sync(&mut world, later.0), Err(FsError::Io));
        assert_eq!(append(&mut world, later, 1), Err(FsError::Io));
        for mount in 0..2 {
            assert_eq!(attr(lookup(&mut world, mount, dir, "file")).ino, old);
            assert_eq!(
                lookup(&mut world, mount, dir, "later"),
                Err(FsError::NotFound)
            );
        }
        assert_eq!(world.clients[0].deferred_stats().losses, 1);
    }
}

#[test]
fn an_exclusive_writer_keeps_its_locks_only_with_its_deferred_changes() {
    for is_lost in [false, true] {
        let (mut world, dir) = start();
        let settings = world.clients[0].volume_settings();
        world.clients[0].set_volume_settings(settings.with(Setting::Exclusive, true));
        world.clients[0].set_level(Level::INTEGRITY);
        world.pass(3000);
        let database = create(&mut world, dir, "database", OpenFlags::READ_WRITE);
        let lock = Call::SetLock {
            ino: database.0,
            owner: OWNER,
            lock: LockRange {
                start: 0,
                end: 9,
                kind: LockKind::Exclusive,
                pid: 1,
            },
            wait: false,
        };
        world.call(0, lock.clone()).unwrap();
        put(&mut world, dir, "journal", 9000);
        if is_lost {
            world.drops = |body| matches!(body, RequestBody::DataOp(_));
        }
        world.pass(500);
        world.expire_session();
        assert_eq!(append(&mut world, database, 1).is_err(), is_lost);
        assert_eq!(world.call(1, lock).is_ok(), is_lost);
    }
}

#[test]
fn an_open_file_stays_coherent_when_its_directory_is_recalled() {
    let (mut world, dir) = start();
    let file = create(&mut world, dir, "log", OpenFlags::READ_WRITE);
    for size in [5000, 10_000] {
        append(&mut world, file, 5000).unwrap();
        assert_content(&mut world, 1, file.0, size);
    }
}

#[test]
fn an_unusual_call_follows_the_queue() {
    let (mut world, dir) = start();
    let inos = ["a", "b"].map(|name| put(&mut world, dir, name, 9000));
    rename(&mut world, dir, "a", "b", RenameMode::Exchange);
    assert_eq!(queued(&world), 0);
    assert_eq!(attr(lookup(&mut world, 0, dir, "a")).ino, inos[1]);
    let large = create(&mut world, dir, "large", OpenFlags::READ_WRITE);
    for _ in 0..3 {
        append(&mut world, large, 500_000).unwrap();
    }
    assert_content(&mut world, 1, large.0, 1 << 20);
    assert_same_attrs(&mut world, &[dir, inos[0], inos[1], large.0]);
}

#[test]
fn two_mounts_in_one_directory_fall_back_to_ordinary_operations() {
    let (mut world, dir) = start();
    for number in 0..100 {
        let name = format!("f{number}").into();
        world
            .call(
                number % 2,
                Call::Make {
                    dir,
                    name,
                    new: new(FileKind::Fifo),
                },
            )
            .unwrap();
    }
    assert!(world.entries <= 110, "{} entries", world.entries);
    assert_eq!(attr(world.call(0, Call::GetAttr { ino: dir })).size, 100);
}

#[test]
fn a_slow_link_bounds_the_queue_and_causes_no_timeout() {
    let (mut world, dir) = start();
    world.spacing = Duration::from_millis(200);
    world.clients[0].set_timeout(Some(Duration::from_secs(1)));
    for number in 0..1200 {
        make(&mut world, dir, &format!("f{number}"), FileKind::Fifo);
        assert!(queued(&world) <= 1024);
    }
    sync(&mut world, dir).unwrap();
    // The next lease comes without the names, since there are too many.
    world.spacing = Duration::ZERO;
    world.pass(3000);
    rename(&mut world, dir, "f1", "f2", RenameMode::Replace);
    assert_eq!(queued(&world), 1);
    assert_same_attrs(&mut world, &[dir]);
}

#[test]
fn a_directory_that_was_open_during_a_worker_crash_reports_its_loss() {
    let (mut world, dir) = start();
    world.clients[0].start_handles_at(1000);
    world.clients[0].mark_lost(dir);
    let fsync = Call::Sync {
        ino: dir,
        handle: Some(Handle(999)),
        data_only: false,
    };
    assert_eq!(world.call(0, fsync.clone()), Err(FsError::Io));
    assert_eq!(world.call(0, fsync), Ok(Reply::Done));
}

#[test]
fn any_fsync_reports_the_queue_of_a_crashed_worker_once() {
    let (mut world, dir) = start();
    world.clients[0].mark_lost(DEFERRED_QUEUE);
    let marker = put(&mut world, dir, "done", 10);
    assert_eq!(sync(&mut world, marker), Err(FsError::Io));
    assert_eq!(sync(&mut world, marker), Ok(Reply::Done));
}

#[test]
fn an_fsync_that_times_out_discards_nothing() {
    let (mut world, dir) = start();
    world.clients[0].set_timeout(Some(Duration::from_secs(1)));
    world.clients[0].track_unsaved();
    world.drops = |_| true;
    let ino = put(&mut world, dir, "file", 10);
    let unsaved = |world: &mut World| -> Vec<_> {
        core::iter::from_fn(|| world.clients[0].poll_unsaved()).collect()
    };
    assert_eq!(sync(&mut world, dir), Err(FsError::Io));
    assert_eq!(
        unsaved(&mut world),
        [(DEFERRED_QUEUE, true), (dir, true), (ino, true)]
    );
    world.drops = |_| false;
    sync(&mut world, dir).unwrap();
    assert_eq!(
        unsaved(&mut world),
        [(DEFERRED_QUEUE, false), (dir, false), (ino, false)]
    );
    assert_content(&mut world, 1, ino, 10);
}

#[test]
fn nothing_is_deferred_without_the_setting_or_when_space_is_low() {
    for is_low in [false, true] {
        let (mut world, dir) = start();
        world.low_on_space = is_low;
        if is_low {
            world.pass(3000);
        } else {
            world.clients[0].set_volume_settings(VolumeSettings::default());
        }
        let before = world.clients[0].deferred_stats();
        put(&mut world, dir, "file", 10);
        assert_eq!(world.clients[0].deferred_stats(), before);
    }
}

#[test]
fn a_file_keeps_its_size_while_it_passes_to_the_content_cache() {
    let (mut world, dir) = start();
    let (ino, handle) = create(&mut world, dir, "file", OpenFlags::READ_WRITE);
    append(&mut world, (ino, handle), 10).unwrap();
    assert_eq!(attr(world.call(0, Call::GetAttr { ino })).size, 10);
    append(&mut world, (ino, handle), 90).unwrap();
    world.spacing = Duration::from_millis(5);
    let overwrite = Call::Write {
        ino,
        handle,
        offset: Some(0),
        data: "x".into(),
        mapped: false,
    };
    let call = world.start(0, overwrite);
    assert!(!world.has_finished(call));
    for _ in 0..200 {
        let version = world.clients[0].file_version(world.now, ino).unwrap();
        assert_eq!(version.attr.size, 100);
        world.pass(1);
    }
    assert_eq!(world.finish(call), Ok(Reply::Written(1)));
}
