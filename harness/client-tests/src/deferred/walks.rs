//! What stat, rm and git cost in a tree that the mount has not cached.

use alloc::format;
use alloc::vec::Vec;

use polyfs_schema::attr::{FileKind, SetAttr};
use polyfs_schema::error::FsError;
use polyfs_schema::level::Level;
use polyfs_schema::place::{Cookie, Ino};
use polyfs_schema::request::RequestBody;
use polyfs_schema::vfs::{Call, DirEntry, Reply};

use super::world::World;
use super::{attr, lookup, make, put, sync};
use crate::ROOT;

/// A directory with `dirs` subdirectories of `files` files each. Nothing of it is cached.
fn cold_tree(level: Level, dirs: usize, files: usize) -> (World, Ino, Vec<Ino>) {
    let mut world = World::at(level);
    let top = make(&mut world, ROOT, "top", FileKind::Directory);
    let mut subdirs = Vec::new();
    for number in 0..dirs {
        let dir = make(&mut world, top, &format!("d{number}"), FileKind::Directory);
        for number in 0..files {
            put(&mut world, dir, &format!("f{number}"), 10);
        }
        subdirs.push(dir);
    }
    // Views end after a minute.
    world.pass(130_000);
    (world.entries, world.queries, world.waits) = (0, 0, 0);
    (world, top, subdirs)
}

#[test]
fn a_cold_stat_of_many_files_needs_few_queries() {
    const FILES: usize = 1000;
    let [before, after] = [Level::ERASURE, Level::INTEGRITY].map(|level| {
        let (mut world, _, dirs) = cold_tree(level, 1, FILES);
        for number in 0..FILES {
            assert_eq!(
                attr(lookup(&mut world, 1, dirs[0], &format!("f{number}"))).size,
                10
            );
        }
        world.queries
    });
    assert!(
        before >= FILES && after <= FILES / 20,
        "{before} and {after} queries"
    );
}

#[test]
fn a_few_lookups_prefetch_nothing() {
    let (mut world, _, dirs) = cold_tree(Level::INTEGRITY, 1, 20);
    for name in ["f1", "f2", "f3"] {
        lookup(&mut world, 1, dirs[0], name).unwrap();
    }
    world.pass(10);
    assert_eq!(
        world.queries, 4,
        "the directory's attributes and three names"
    );
}

/// Mount 1 prefetches a directory that it has changed itself, with a hard link to a file that mount 0 has changed.
#[test]
fn prefetched_entries_hide_no_queued_change() {
    let (mut world, _, dirs) = cold_tree(Level::INTEGRITY, 2, 20);
    let (dir, linked) = (dirs[0], attr(lookup(&mut world, 0, dirs[1], "f0")).ino);
    world
        .call(
            0,
            Call::Link {
                ino: linked,
                to_dir: dir,
                to_name: "link".into(),
            },
        )
        .unwrap();
    world.pass(130_000);
    make(&mut world, dirs[1], "new", FileKind::Fifo);
    lookup(&mut world, 0, dirs[1], "f0").unwrap();
    world.drops = |body| matches!(body, RequestBody::MetaOp(_));
    let set = SetAttr {
        mode: Some(0o444),
        ..SetAttr::default()
    };
    world
        .call(
            0,
            Call::SetAttr {
                ino: linked,
                set,
                size: None,
                handle: None,
            },
        )
        .unwrap();
    world
        .call(
            1,
            Call::Unlink {
                dir,
                name: "f19".into(),
            },
        )
        .unwrap();
    world.queries = 0;
    for number in 0..19 {
        lookup(&mut world, 1, dir, &format!("f{number}")).unwrap();
    }
    assert!(world.queries <= 10, "{} queries", world.queries);
    world.drops = |_| false;
    assert_eq!(lookup(&mut world, 1, dir, "f19"), Err(FsError::NotFound));
    assert_eq!(attr(lookup(&mut world, 1, dir, "link")).mode, 0o444);
}

/// Lists a directory as the kernel does: only the first page has attributes.
fn list(world: &mut World, mount: usize, ino: Ino) -> Vec<DirEntry> {
    let Ok(Reply::Opened(handle)) = world.call(mount, Call::OpenDir { ino }) else {
        panic!("cannot open {ino:?}");
    };
    let mut all: Vec<DirEntry> = Vec::new();
    loop {
        let cookie = all.last().map_or(Cookie::START, |last| last.cookie);
        let page = Call::ReadDir {
            ino,
            handle,
            cookie,
            limit: 256,
            plus: all.is_empty(),
        };
        let Ok(Reply::Entries(entries)) = world.call(mount, page) else {
            panic!("cannot list {ino:?}");
        };
        let is_last = entries.len() < 256;
        all.extend(entries);
        if is_last {
            world.call(mount, Call::ReleaseDir { handle }).unwrap();
            return all.split_off(2);
        }
    }
}

/// `rm -r` of a directory's content.
fn empty(world: &mut World, dir: Ino) {
    for DirEntry {
        name, ino, kind, ..
    } in list(world, 0, dir)
    {
        world
            .call(
                0,
                Call::Lookup {
                    dir,
                    name: name.clone(),
                },
            )
            .unwrap();
        let call = if kind == FileKind::Directory {
            empty(world, ino);
            Call::RemoveDir {
                dir,
                name,
                victim: Some(ino),
            }
        } else {
            Call::Unlink { dir, name }
        };
        world.call(0, call).unwrap();
    }
}

#[test]
fn removing_a_tree_waits_less_than_once_in_ten_files() {
    for (dirs, files) in [(200, 3), (30, 20), (1, 1000)] {
        let (mut world, top, _) = cold_tree(Level::INTEGRITY, dirs, files);
        empty(&mut world, top);
        let (waits, queries, limit) = (world.waits, world.queries, dirs * files / 10);
        sync(&mut world, top).unwrap();
        let entries = world.entries;
        assert!(
            waits.max(queries).max(entries) < limit,
            "{dirs} directories: {waits} waits, {queries} queries, {entries} entries"
        );
        assert_eq!(list(&mut world, 1, top), []);
    }
}

/// As `git clone --local` links the loose objects.
#[test]
fn linking_a_tree_needs_few_entries_and_queries() {
    const DIRS: usize = 200;
    let [before, after] = [Level::ERASURE, Level::INTEGRITY].map(|level| {
        let (mut world, top, _) = cold_tree(level, DIRS, 1);
        let copy = make(&mut world, ROOT, "copy", FileKind::Directory);
        let mut linked = Vec::new();
        for source in list(&mut world, 0, top) {
            let name = str::from_utf8(&source.name).unwrap();
            let to_dir = make(&mut world, copy, name, FileKind::Directory);
            for DirEntry { name, ino, .. } in list(&mut world, 0, source.ino) {
                lookup(&mut world, 0, source.ino, "f0").unwrap();
                world
                    .call(
                        0,
                        Call::Link {
                            ino,
                            to_dir,
                            to_name: name,
                        },
                    )
                    .unwrap();
                linked.push(to_dir);
            }
        }
        sync(&mut world, top).unwrap();
        let cost = (world.entries, world.queries);
        for dir in linked {
            assert_eq!(attr(lookup(&mut world, 1, dir, "f0")).nlink, 2);
        }
        cost
    });
    assert!(
        before.0.min(before.1) >= DIRS && after.0.max(after.1) <= DIRS / 5,
        "{before:?} and {after:?}"
    );
}

#[test]
fn only_a_walk_that_changes_directories_leases_ahead_and_it_recalls_nothing() {
    let (mut world, top, _) = cold_tree(Level::INTEGRITY, 40, 2);
    let dirs = list(&mut world, 0, top);
    for dir in &dirs[30..] {
        list(&mut world, 1, dir.ino);
    }
    (world.entries, world.recalls) = (0, Vec::new());
    for dir in &dirs[..5] {
        list(&mut world, 0, dir.ino);
    }
    empty(&mut world, dirs[5].ino);
    world.pass(20);
    assert_eq!(world.entries, 2, "one lease and one batch");
    for dir in &dirs[6..25] {
        empty(&mut world, dir.ino);
    }
    world.pass(100);
    assert_eq!(world.recalls, []);
    world.waits = 0;
    empty(&mut world, dirs[25].ino);
    assert_eq!(world.waits, 0, "it was leased ahead");
    let (name, new) = ("theirs".into(), super::new(FileKind::Fifo));
    world
        .call(
            1,
            Call::Make {
                dir: dirs[26].ino,
                name,
                new,
            },
        )
        .unwrap();
    assert_eq!(list(&mut world, 0, dirs[26].ino).len(), 3);
    empty(&mut world, dirs[30].ino);
    assert_eq!(list(&mut world, 1, dirs[30].ino), []);
}
