//! The rules of extraction, and the local reader and writer.

use std::fs;
use std::io::Read;
use std::os::unix::ffi::OsStrExt as _;
use std::os::unix::fs::{MetadataExt as _, PermissionsExt as _};
use std::path::{Path, PathBuf};

use polyfs_schema::acl::AclKind;

use super::{entry, file, path};
use crate::recording::Recording;
use crate::{Entry, Error, Kind, Layout, Sink, copy, directory};

fn extract(entries: Vec<(Entry, Vec<u8>)>, to: &Path) -> Result<(), Error> {
    let mut sink = directory::writer(to).unwrap();
    copy(&mut Recording(entries), &mut *sink, &|_| {}).map(drop)
}

#[test]
fn a_tree_reads_back_as_it_was_written() {
    let scratch = tempfile::tempdir().unwrap();
    let layout = Layout::new(9 << 20, [0..65536, 1 << 21..1 << 22]).unwrap();
    let data = vec![7; 65536 + (1 << 21)];
    let mut entries = vec![
        entry("", Kind::Directory),
        entry("d", Kind::Directory),
        file("d/set-id", b"#!"),
        file(b"d/\xff\n", b""),
        entry("fifo", Kind::Fifo),
        entry("hard", Kind::HardLink(path("d/set-id"))),
        entry("link", Kind::Symlink(b"/nowhere".into())),
        entry("socket", Kind::Socket),
        (entry("sparse", Kind::File(layout)).0, data),
    ];
    entries[1].0.metadata.mode = 0o3550;
    entries[2].0.metadata.mode = 0o6755;
    entries[5].0.metadata.mode = 0o6755;
    // An ACL is the one attribute that every common filesystem stores, and for any user.
    let acl = [(1, 7), (2, 4), (4, 5), (16, 5), (32, 0)].map(|(tag, permissions)| {
        let id = if tag == 2 {
            entries[0].0.metadata.uid
        } else {
            u32::MAX
        };
        [[tag, 0, permissions, 0], id.to_le_bytes()].concat()
    });
    let acl = [vec![2, 0, 0, 0], acl.concat()].concat();
    for (index, kind) in [
        (0, AclKind::Default),
        (3, AclKind::Access),
        (4, AclKind::Access),
    ] {
        let xattrs = &mut entries[index].0.metadata.xattrs;
        xattrs.insert(kind.xattr().into(), acl.clone());
    }
    extract(entries.clone(), scratch.path()).unwrap();
    let read = Recording::of(&mut *directory::reader(scratch.path()).unwrap()).unwrap();
    assert_eq!(read.0.len(), entries.len());
    for (mut found, wanted) in read.0.into_iter().zip(entries) {
        found.0.metadata.xattrs.remove(&b"security.selinux"[..]);
        assert_eq!(found.0, wanted.0);
        assert!(found.1 == wanted.1, "{}", found.0.path);
    }
    fs::set_permissions(scratch.path().join("d"), fs::Permissions::from_mode(0o700)).unwrap();
}

#[test]
fn no_entry_writes_through_a_symbolic_link() {
    let scratch = tempfile::tempdir().unwrap();
    let (outside, victim) = (scratch.path().join("out"), scratch.path().join("out/f"));
    fs::create_dir(&outside).unwrap();
    fs::write(&victim, "intact").unwrap();
    let stamp = || [&outside, &victim].map(|it| fs::metadata(it).unwrap());
    let stamp = || stamp().map(|it| (it.ctime(), it.ctime_nsec(), it.mode(), it.nlink()));
    let before = stamp();
    let link = |to: &Path| entry("l", Kind::Symlink(to.as_os_str().as_bytes().into()));
    let cases = [
        (false, vec![link(&outside), file("l/f", b"bad")]),
        (false, vec![link(&outside), entry("l/d", Kind::Directory)]),
        (
            false,
            vec![link(&outside), entry("h", Kind::HardLink(path("l/f")))],
        ),
        (false, vec![entry("l", Kind::Directory), link(&outside)]),
        (false, vec![entry("", Kind::Symlink(b"x".into()))]),
        (true, vec![link(&victim), file("l", b"bad")]),
        (true, vec![link(&victim), entry("l", Kind::Fifo)]),
        (
            true,
            vec![
                link(&victim),
                entry("h", Kind::HardLink(path("l"))),
                file("h", b"bad"),
            ],
        ),
        (
            true,
            vec![
                link(&outside),
                entry("l", Kind::Directory),
                file("l/f", b"bad"),
            ],
        ),
    ];
    for (number, (succeeds, entries)) in cases.into_iter().enumerate() {
        let result = extract(entries, &scratch.path().join(number.to_string()));
        assert_eq!(result.is_ok(), succeeds, "case {number}: {result:?}");
        assert_eq!(stamp(), before, "case {number}");
    }
    assert_eq!(fs::read(&victim).unwrap(), b"intact");
}

#[test]
fn later_entries_win_and_missing_directories_are_implied() {
    let scratch = tempfile::tempdir().unwrap();
    let mut entries = vec![
        file("a/b/f", b"first"),
        entry("kept", Kind::HardLink(path("a/b/f"))),
        entry("kept", Kind::HardLink(path("kept"))),
    ];
    entries.extend((0..50).map(|version| file("a/b/f", &[version])));
    entries.push(entry("a", Kind::Directory));
    entries.push(file("a/late", b""));
    extract(entries, scratch.path()).unwrap();
    let at = |name| scratch.path().join(name);
    assert_eq!(fs::read(at("kept")).unwrap(), b"first");
    assert_eq!(fs::read(at("a/b/f")).unwrap(), [49]);
    assert_eq!(fs::metadata(at("a")).unwrap().mtime(), 2_000_000);
}

#[test]
fn incomplete_entries_are_refused() {
    let scratch = tempfile::tempdir().unwrap();
    let cases = [
        entry("dangling", Kind::HardLink(path("missing"))),
        entry("itself", Kind::HardLink(path("itself"))),
        entry("empty", Kind::Symlink(Vec::new())),
        (file("short", b"four").0, b"two".to_vec()),
    ];
    for (number, case) in cases.into_iter().enumerate() {
        let name = case.0.path.to_string();
        let error = extract(vec![case], &scratch.path().join(number.to_string())).unwrap_err();
        assert!(error.to_string().contains(&name), "{error}");
    }
}

#[test]
fn a_directory_with_content_is_refused_unchanged() {
    let scratch = tempfile::tempdir().unwrap();
    fs::write(scratch.path().join("f"), "").unwrap();
    fs::set_permissions(scratch.path(), fs::Permissions::from_mode(0o755)).unwrap();
    let error = directory::writer(scratch.path()).err().unwrap();
    assert_eq!(error.kind(), std::io::ErrorKind::DirectoryNotEmpty);
    assert_eq!(fs::metadata(scratch.path()).unwrap().mode() & 0o777, 0o755);
}

#[test]
fn a_file_that_changes_while_it_is_read_fails_the_copy() {
    struct Modifier(PathBuf);
    impl Sink for Modifier {
        fn add(&mut self, entry: &Entry, data: &mut dyn Read) -> Result<(), Error> {
            if !entry.path.is_root() {
                fs::write(&self.0, "a longer version").unwrap();
            }
            Recording::default().add(entry, data)
        }
        fn finish(&mut self) -> Result<(), Error> {
            Ok(())
        }
    }
    let scratch = tempfile::tempdir().unwrap();
    let mut sink = Modifier(scratch.path().join("db"));
    fs::write(&sink.0, "old").unwrap();
    let mut source = directory::reader(scratch.path()).unwrap();
    let error = copy(&mut *source, &mut sink, &|_| {}).unwrap_err();
    assert!(error.to_string().contains("./db: it changed"), "{error}");
}

#[test]
fn only_the_same_stream_continues_an_interrupted_copy() {
    let scratch = tempfile::tempdir().unwrap();
    let root = scratch.path().join("out");
    let entries = [file("a", b"1"), file("b", b"2"), entry("", Kind::Directory)];
    let add = |sink: &mut dyn Sink, index: usize| {
        let (entry, data) = &entries[index];
        sink.add(entry, &mut &data[..]).unwrap();
    };
    let mut sink = directory::resumable_writer(&root, 7).unwrap();
    add(&mut *sink, 0);
    sink.checkpoint(1).unwrap();
    add(&mut *sink, 1);
    drop(sink);
    let refusal = |id| {
        directory::resumable_writer(&root, id)
            .err()
            .map(|it| it.kind())
    };
    assert_eq!(refusal(8), Some(std::io::ErrorKind::DirectoryNotEmpty));
    // Another user could have replaced anything in it.
    fs::set_permissions(&root, fs::Permissions::from_mode(0o777)).unwrap();
    assert_eq!(refusal(7), Some(std::io::ErrorKind::DirectoryNotEmpty));
    fs::set_permissions(&root, fs::Permissions::from_mode(0o700)).unwrap();

    let mut sink = directory::resumable_writer(&root, 7).unwrap();
    assert_eq!(sink.position(), 1);
    add(&mut *sink, 1);
    add(&mut *sink, 2);
    sink.checkpoint(3).unwrap();
    sink.finish().unwrap();
    assert_eq!(fs::read_dir(&root).unwrap().count(), 2);
    assert_eq!(fs::read(root.join("b")).unwrap(), b"2");
    assert_eq!(root.metadata().unwrap().mtime(), 2_000_000);
}

#[test]
fn a_deep_tree_passes_through_an_archive_unless_it_omits_its_directories() {
    let level = format!("{}/", "d".repeat(250));
    let mut entries = Vec::from_iter((0..=270).map(|it| entry(level.repeat(it), Kind::Directory)));
    let deepest = file(level.repeat(270) + "file", b"deep");
    entries.push(deepest.clone());
    let (scratch, archive) = (
        tempfile::tempdir().unwrap(),
        super::encode(&Recording(entries)),
    );
    extract(super::decode(&archive).unwrap().0, scratch.path()).unwrap();
    let read = Recording::of(&mut *directory::reader(scratch.path()).unwrap()).unwrap();
    let (last, data) = read.0.last().unwrap();
    assert!((read.0.len(), &last.path, data) == (272, &deepest.0.path, &deepest.1));
    let error = extract(vec![deepest], tempfile::tempdir().unwrap().path()).unwrap_err();
    assert!(
        error
            .to_string()
            .ends_with("its directories have no entries")
    );
}
