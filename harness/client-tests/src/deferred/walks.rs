//! What stat, rm and git cost in a tree that the mount has not cached.

use alloc::format;
use alloc::vec::Vec;

use polyfs_schema::attr::{FileKind, SetAttr};
use polyfs_schema::error::FsError;
use polyfs_schema::level::Level;
use polyfs_schema::place::Ino;
use polyfs_schema::request::RequestBody;
use polyfs_schema::vfs::Call;

use super::world::World;
use super::{attr, lookup, make, put};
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
