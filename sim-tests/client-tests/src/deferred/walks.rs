//! What stat, rm and git cost in a tree that the mount has not cached.

use polyfs_schema::attr::{FileKind, SetAttr};
use polyfs_schema::error::FsError;
use polyfs_schema::level::Level;
use polyfs_schema::place::{Cookie, Ino};
use polyfs_schema::request::RequestBody;
use polyfs_schema::vfs::{Call, DirEntry, Reply};

use super::{deferring, lookup, make, put, sync};
use crate::calls::{self, attr};
use crate::cluster::{Cluster, ROOT};

/// A directory with `dirs` subdirectories of `files` files each. Nothing of it is cached.
fn cold_tree(dirs: usize, files: usize) -> (Cluster, Ino, Vec<Ino>) {
    let mut cluster = deferring(Level::BASE);
    let top = make(&mut cluster, ROOT, "top", FileKind::Directory);
    let mut subdirs = Vec::new();
    for number in 0..dirs {
        let dir = make(
            &mut cluster,
            top,
            &format!("d{number}"),
            FileKind::Directory,
        );
        for number in 0..files {
            put(&mut cluster, dir, &format!("f{number}"), 10);
        }
        subdirs.push(dir);
    }
    // Views end after a minute.
    cluster.pass_millis(130_000);
    cluster.trace.clear();
    (cluster, top, subdirs)
}

#[test]
fn a_cold_stat_of_many_files_needs_few_queries() {
    const FILES: usize = 1000;
    let (mut cluster, _, dirs) = cold_tree(1, FILES);
    for number in 0..FILES {
        assert_eq!(
            attr(lookup(&mut cluster, 1, dirs[0], &format!("f{number}"))).size,
            10
        );
    }
    let queries = cluster.trace.queries();
    assert!(queries <= FILES / 20, "{queries} queries");
}

#[test]
fn a_few_lookups_prefetch_nothing() {
    let (mut cluster, _, dirs) = cold_tree(1, 20);
    for name in ["f1", "f2", "f3"] {
        lookup(&mut cluster, 1, dirs[0], name).unwrap();
    }
    cluster.pass_millis(10);
    assert_eq!(
        cluster.trace.queries(),
        4,
        "the directory's attributes and three names"
    );
}

/// Mount 1 prefetches a directory that it has changed itself, with a hard link to a file that mount 0 has changed.
#[test]
fn prefetched_entries_hide_no_queued_change() {
    let (mut cluster, _, dirs) = cold_tree(2, 20);
    let (dir, linked) = (dirs[0], attr(lookup(&mut cluster, 0, dirs[1], "f0")).ino);
    cluster
        .call(Call::Link {
            ino: linked,
            to_dir: dir,
            to_name: "link".into(),
        })
        .unwrap();
    cluster.pass_millis(130_000);
    make(&mut cluster, dirs[1], "new", FileKind::Fifo);
    lookup(&mut cluster, 0, dirs[1], "f0").unwrap();
    cluster.faults.drops = Some(|body| matches!(body, RequestBody::MetaOp(_)));
    let set = SetAttr {
        mode: Some(0o444),
        ..SetAttr::default()
    };
    cluster.call(calls::set_attr(linked, set)).unwrap();
    cluster.call_on(1, calls::unlink(dir, "f19")).unwrap();
    cluster.trace.clear();
    for number in 0..19 {
        lookup(&mut cluster, 1, dir, &format!("f{number}")).unwrap();
    }
    assert!(
        cluster.trace.queries() <= 10,
        "{} queries",
        cluster.trace.queries()
    );
    cluster.faults.drops = None;
    assert_eq!(lookup(&mut cluster, 1, dir, "f19"), Err(FsError::NotFound));
    assert_eq!(attr(lookup(&mut cluster, 1, dir, "link")).mode, 0o444);
}

/// Lists a directory as the kernel does: only the first page has attributes.
fn list(cluster: &mut Cluster, mount: usize, ino: Ino) -> Vec<DirEntry> {
    let Ok(Reply::Opened(handle)) = cluster.call_on(mount, Call::OpenDir { ino }) else {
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
        let Ok(Reply::Entries(entries)) = cluster.call_on(mount, page) else {
            panic!("cannot list {ino:?}");
        };
        let is_last = entries.len() < 256;
        all.extend(entries);
        if is_last {
            cluster.call_on(mount, Call::ReleaseDir { handle }).unwrap();
            return all.split_off(2);
        }
    }
}

/// `rm -r` of a directory's content.
fn empty(cluster: &mut Cluster, dir: Ino) {
    for DirEntry {
        name, ino, kind, ..
    } in list(cluster, 0, dir)
    {
        cluster
            .call(Call::Lookup {
                dir,
                name: name.clone(),
            })
            .unwrap();
        let call = if kind == FileKind::Directory {
            empty(cluster, ino);
            Call::RemoveDir {
                dir,
                name,
                victim: Some(ino),
            }
        } else {
            Call::Unlink { dir, name }
        };
        cluster.call(call).unwrap();
    }
}

#[test]
fn removing_a_tree_waits_less_than_once_in_ten_files() {
    for (dirs, files) in [(200, 3), (30, 20), (1, 1000)] {
        let (mut cluster, top, _) = cold_tree(dirs, files);
        empty(&mut cluster, top);
        let (waits, queries, limit) = (
            cluster.trace.waits,
            cluster.trace.queries(),
            dirs * files / 10,
        );
        sync(&mut cluster, top).unwrap();
        let entries = cluster.trace.entries.len();
        assert!(
            waits.max(queries).max(entries) < limit,
            "{dirs} directories: {waits} waits, {queries} queries, {entries} entries"
        );
        assert_eq!(list(&mut cluster, 1, top), []);
    }
}

/// As `git clone --local` links the loose objects.
#[test]
fn linking_a_tree_needs_few_entries_and_queries() {
    const DIRS: usize = 200;
    let (mut cluster, top, _) = cold_tree(DIRS, 1);
    let copy = make(&mut cluster, ROOT, "copy", FileKind::Directory);
    let mut linked = Vec::new();
    for source in list(&mut cluster, 0, top) {
        let name = str::from_utf8(&source.name).unwrap();
        let to_dir = make(&mut cluster, copy, name, FileKind::Directory);
        for DirEntry { name, ino, .. } in list(&mut cluster, 0, source.ino) {
            lookup(&mut cluster, 0, source.ino, "f0").unwrap();
            cluster
                .call(Call::Link {
                    ino,
                    to_dir,
                    to_name: name,
                })
                .unwrap();
            linked.push(to_dir);
        }
    }
    sync(&mut cluster, top).unwrap();
    let cost = (cluster.trace.entries.len(), cluster.trace.queries());
    for dir in linked {
        assert_eq!(attr(lookup(&mut cluster, 1, dir, "f0")).nlink, 2);
    }
    assert!(cost.0.max(cost.1) <= DIRS / 5, "{cost:?}");
}

#[test]
fn only_a_walk_that_changes_directories_leases_ahead_and_it_recalls_nothing() {
    let (mut cluster, top, _) = cold_tree(40, 2);
    let dirs = list(&mut cluster, 0, top);
    for dir in &dirs[30..] {
        list(&mut cluster, 1, dir.ino);
    }
    cluster.trace.clear();
    for dir in &dirs[..5] {
        list(&mut cluster, 0, dir.ino);
    }
    empty(&mut cluster, dirs[5].ino);
    cluster.pass_millis(20);
    assert_eq!(cluster.trace.entries.len(), 2, "one lease and one batch");
    for dir in &dirs[6..25] {
        empty(&mut cluster, dir.ino);
    }
    cluster.pass_millis(100);
    assert_eq!(cluster.trace.recalls, []);
    cluster.trace.waits = 0;
    empty(&mut cluster, dirs[25].ino);
    assert_eq!(cluster.trace.waits, 0, "it was leased ahead");
    let (name, new) = ("theirs".into(), super::new(FileKind::Fifo));
    cluster
        .call_on(
            1,
            Call::Make {
                dir: dirs[26].ino,
                name,
                new,
            },
        )
        .unwrap();
    assert_eq!(list(&mut cluster, 0, dirs[26].ino).len(), 3);
    empty(&mut cluster, dirs[30].ino);
    assert_eq!(list(&mut cluster, 1, dirs[30].ino), []);
}

/// `chown -R`. Returns the inodes.
fn chown(cluster: &mut Cluster, dir: Ino) -> Vec<Ino> {
    let set = SetAttr {
        uid: Some(7),
        ..SetAttr::default()
    };
    let mut all = Vec::new();
    for entry in list(cluster, 0, dir) {
        let name = entry.name;
        cluster.call(Call::Lookup { dir, name }).unwrap();
        if entry.kind == FileKind::Directory {
            all.extend(chown(cluster, entry.ino));
        }
        let call = calls::set_attr(entry.ino, set.clone());
        all.push(attr(cluster.call(call)).ino);
    }
    all
}

#[test]
fn changing_the_owner_of_a_tree_waits_less_than_once_in_ten_files() {
    for (dirs, files) in [(200, 3), (30, 20), (1, 1000)] {
        let (mut cluster, top, _) = cold_tree(dirs, files);
        let changed = chown(&mut cluster, top);
        let waits = cluster.trace.waits;
        sync(&mut cluster, top).unwrap();
        let entries = cluster.trace.entries.len();
        assert!(
            waits.max(entries) < dirs * files / 10,
            "{dirs} directories: {waits} waits, {entries} entries"
        );
        for ino in changed {
            assert_eq!(attr(cluster.call_on(1, Call::GetAttr { ino })).uid, 7);
        }
    }
}
