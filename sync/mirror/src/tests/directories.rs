//! Mirrors between real directories.

use std::{
    ffi::OsStr,
    fs::{self, File, Permissions},
    os::unix::{
        ffi::OsStrExt,
        fs::{MetadataExt, PermissionsExt, symlink},
    },
    path::{Path, PathBuf},
    sync::Arc,
    time::SystemTime,
};

use nix::{sys::stat::Mode, unistd::mkfifo};
use tempfile::TempDir;

use super::path;
use crate::{
    CONTROL_DIR, Directory, Engine, Error, FileJournal, Options, Remote, Report, Scope, Upload,
    conformance,
};

fn set_up() -> (TempDir, [PathBuf; 3]) {
    let top = TempDir::new().unwrap();
    let dirs = ["left", "right", "outside"].map(|name| top.path().join(name));
    dirs.iter().for_each(|dir| fs::create_dir(dir).unwrap());
    (top, dirs)
}

fn sync(top: &TempDir, two_way: bool) -> Result<Report, Error> {
    let [left, right] =
        ["left", "right"].map(|name| Arc::new(Directory::new(top.path().join(name))));
    let (journal, base) = FileJournal::open(&top.path().join("state")).unwrap();
    let options = Options {
        two_way,
        segment_bytes: 1 << 17,
        ..Options::new("test")
    };
    Engine::new(left, right, base, Box::new(journal), options)?.round(Scope::Full, &())
}

#[test]
fn a_directory_conforms() {
    conformance::check(&Directory::new(TempDir::new().unwrap().path()));
}

#[test]
fn odd_names_links_holes_and_modes_are_carried() {
    let (top, [left, right, _]) = set_up();
    fs::remove_dir(&right).unwrap();
    let names = [
        &b"new\nline"[..],
        b"\xff\xfe",
        b"-rf",
        b"Case",
        b"case",
        &[b'x'; 255],
    ]
    .map(OsStr::from_bytes);
    names
        .iter()
        .for_each(|name| fs::write(left.join(name), name.as_bytes()).unwrap());
    let sparse = File::create(left.join("sparse")).unwrap();
    sparse.set_len(500_000).unwrap();
    sparse
        .set_permissions(Permissions::from_mode(0o550))
        .unwrap();
    sparse.set_modified(SystemTime::UNIX_EPOCH).unwrap();
    symlink("../nowhere", left.join("link")).unwrap();
    mkfifo(&left.join("fifo"), Mode::S_IRWXU).unwrap();

    let report = sync(&top, false).unwrap();
    assert_eq!(
        (report.copied, &report.skipped[0].path),
        ([0, 8], &path("fifo"))
    );
    names
        .iter()
        .for_each(|name| assert_eq!(fs::read(right.join(name)).unwrap(), name.as_bytes()));
    assert_eq!(
        fs::read_link(right.join("link")).unwrap(),
        Path::new("../nowhere")
    );
    assert!(fs::read(right.join("sparse")).unwrap() == [0; 500_000]);
    let copy = fs::metadata(right.join("sparse")).unwrap();
    assert!(copy.mode() & 0o7777 == 0o550 && copy.mtime() > 0);
    assert_eq!(sync(&top, false).unwrap().changes(), 0);
    assert!(!left.join(CONTROL_DIR).exists());
}

#[test]
fn quick_edits_of_equal_size_travel_both_ways() {
    let (top, dirs) = set_up();
    for n in 0..6 {
        fs::write(dirs[n % 2].join("f"), n.to_string()).unwrap();
        assert_eq!(sync(&top, true).unwrap().changes(), 1);
        assert_eq!(
            fs::read_to_string(dirs[1 - n % 2].join("f")).unwrap(),
            n.to_string()
        );
    }
}

#[test]
fn nothing_is_written_through_a_link() {
    let (top, [left, right, outside]) = set_up();
    fs::create_dir(left.join("d")).unwrap();
    fs::write(left.join("d/f"), "x").unwrap();
    fs::write(left.join("g"), "x").unwrap();
    symlink(&outside, right.join("d")).unwrap();
    symlink(outside.join("g"), right.join("g")).unwrap();
    symlink(&outside, right.join(CONTROL_DIR)).unwrap();
    assert!(
        Directory::new(&right)
            .write(&path("d/f"), &Upload::file(0), &mut std::io::empty())
            .is_err()
    );
    assert!(
        sync(&top, false)
            .unwrap_err()
            .to_string()
            .contains("is not a directory")
    );
    fs::remove_file(right.join(CONTROL_DIR)).unwrap();
    assert_eq!(sync(&top, false).unwrap().preserved.len(), 2);
    assert_eq!(fs::read(right.join("d/f")).unwrap(), b"x");
    assert_eq!(fs::read_dir(&outside).unwrap().count(), 0);
}
