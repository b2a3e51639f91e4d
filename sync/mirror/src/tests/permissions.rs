//! Modes, ACLs, extended attributes, links and holes, on real directories.

use std::{
    env,
    fs::{self, File, Permissions},
    os::unix::fs::{FileExt, MetadataExt, PermissionsExt},
    path::{Path, PathBuf},
    sync::Arc,
    time::{Duration, SystemTime},
};

use rustix::fs::{XattrFlags, setxattr};
use tempfile::TempDir;

use super::path;
use crate::{
    Base, Directory, Engine, FileJournal, Options, Remote, Report, Scope, Xattrs,
    acl::{ACCESS, DEFAULT, tests::with_user},
    memory::{Memory, Traits},
    root_attributes,
    undelete::Undeleted,
};

/// A directory as the volume, and a target: either another directory, or memory, which has no extended attributes.
struct Site {
    top: TempDir,
    target: Arc<dyn Remote>,
}

impl Site {
    fn new(memory: Option<Arc<Memory>>) -> Self {
        let top = dir_with_xattrs();
        fs::create_dir(top.path().join("left")).unwrap();
        let directory = Arc::new(Directory::new(top.path().join("right")));
        Self {
            top,
            target: memory.map_or(directory, |it| -> Arc<dyn Remote> { it }),
        }
    }

    fn at(&self, name: &str) -> PathBuf {
        self.top.path().join(name)
    }

    fn put(&self, name: &str, content: &str, mode: u32) {
        fs::create_dir_all(self.at(name).parent().unwrap()).unwrap();
        fs::write(self.at(name), content).unwrap();
        chmod(&self.at(name), mode);
    }

    fn set(&self, name: &str, xattr: &[u8], value: Option<&[u8]>) {
        Directory::new(self.top.path())
            .set_xattr(&path(name), xattr, value)
            .unwrap();
    }

    fn access(&self, name: &str) -> (u32, Xattrs) {
        let mut xattrs = Directory::new(self.top.path()).xattrs(&path(name)).unwrap();
        xattrs.retain(|name, _| !name.starts_with(b"security."));
        (fs::metadata(self.at(name)).unwrap().mode() & 0o7777, xattrs)
    }

    /// Waits until the filesystem's coarse clock gives a write a later time than all earlier events.
    fn await_clock_tick(&self) {
        let (start, probe) = (SystemTime::now(), self.at("clock"));
        let write_time = || {
            fs::write(&probe, "x").unwrap();
            fs::metadata(&probe).unwrap().modified().unwrap()
        };
        while write_time() <= start {
            std::thread::yield_now();
        }
    }

    fn inode(&self, name: &str) -> u64 {
        fs::metadata(self.at(name)).unwrap().ino()
    }

    fn target_mode(&self, name: &str) -> Option<u32> {
        self.target
            .stat(&path(name))
            .unwrap()
            .unwrap()
            .attributes
            .mode
    }

    /// A file that user 7 may edit and its group may not read, with a tag.
    fn put_shared(&self, name: &str) -> (u32, Xattrs) {
        self.put(name, name, 0o600);
        self.set(name, ACCESS, Some(&with_user(0o660, 0, 6)));
        self.set(name, b"user.tag", Some(b"red"));
        self.access(name)
    }

    fn share_dir(&self, name: &str) -> (u32, Xattrs) {
        for acl in [ACCESS, DEFAULT] {
            self.set(name, acl, Some(&with_user(0o770, 0, 7)));
        }
        self.access(name)
    }

    /// Runs a two-way round, and checks that a second one has nothing to do.
    fn sync(&self) -> Report {
        let [first, second] = [(); 2].map(|()| {
            let (journal, base) = FileJournal::open(&self.at("state")).unwrap();
            let options = Options {
                two_way: true,
                ..Options::new("test")
            };
            let left = Arc::new(Directory::new(self.at("left")));
            let mut engine =
                Engine::new(left, self.target.clone(), base, Box::new(journal), options).unwrap();
            engine.round(Scope::Full, &()).unwrap()
        });
        assert!(
            first.is_complete() && second == Report::default(),
            "{first:?} {second:?}"
        );
        first
    }
}

/// A temporary directory with ACLs and user attributes. tmpfs has the latter only from Linux 6.6.
fn dir_with_xattrs() -> TempDir {
    let supports_them = |parent: &PathBuf| {
        TempDir::new_in(parent).is_ok_and(|probe| {
            let acl = with_user(0o770, 0, 7);
            let set = |name| setxattr(probe.path(), name, &acl, XattrFlags::empty()).is_ok();
            set(ACCESS) && set(b"user.probe")
        })
    };
    let build_dir = env::current_exe().unwrap().with_file_name("");
    let parents = [env::temp_dir(), "/var/tmp".into(), build_dir];
    let parent = parents.into_iter().find(supports_them);
    TempDir::new_in(parent.expect("set TMPDIR to a filesystem with ACLs and user xattrs")).unwrap()
}

fn chmod(path: &Path, mode: u32) {
    fs::set_permissions(path, Permissions::from_mode(mode)).unwrap();
}

#[test]
fn a_target_without_acls_gets_no_mask_and_takes_nothing_away() {
    for atomic in [false, true] {
        let memory = Arc::new(Memory::with_traits(Traits {
            atomic,
            ..Traits::default()
        }));
        let site = Site::new(Some(memory.clone()));
        let (file, dir) = (site.put_shared("left/d/f"), site.share_dir("left/d"));
        site.sync();
        assert_eq!(
            ["d", "d/f"].map(|it| site.target_mode(it)),
            [Some(0o700), Some(0o600)],
            "access was widened"
        );
        memory.put("d/f", b"edit");
        site.sync();
        assert_eq!(site.access("left/d/f"), file);
        memory.move_to("d", "e");
        memory.put("e/f", b"renamed and edited");
        site.sync();
        assert_eq!(
            [site.access("left/e"), site.access("left/e/f")],
            [dir, file]
        );
        let mode = Some(0o750);
        memory
            .set_attributes(&path("e/f"), crate::Attributes { mode, owner: None })
            .unwrap();
        site.sync();
        assert_eq!(site.access("left/e/f").1[ACCESS], with_user(0o760, 0, 6));
    }
}

#[test]
fn acls_and_extended_attributes_travel_both_ways() {
    let site = Site::new(None);
    let expected = [
        site.put_shared("left/d/f"),
        site.share_dir("left/d"),
        site.share_dir("left"),
    ];
    site.sync();
    let both = |name: &str| ["left", "right"].map(|side| site.access(&format!("{side}{name}")));
    assert_eq!(["/d/f", "/d", ""].map(|it| both(it)[1].clone()), expected);
    site.set("right/d/f", b"user.tag", None);
    site.set("right/d/f", ACCESS, Some(&with_user(0o640, 0, 4)));
    site.set("right/d", b"user.note", Some(b"new"));
    site.set("left/d", DEFAULT, None);
    site.sync();
    let file = (
        0o640,
        Xattrs::from([(ACCESS.to_vec(), with_user(0o640, 0, 4))]),
    );
    assert_eq!(both("/d/f"), [file.clone(), file]);
    let [left, right] = both("/d");
    assert!(left == right && left.1.keys().eq([ACCESS, b"user.note"]));
}

#[test]
fn an_editor_that_saves_a_new_file_strips_nothing() {
    let site = Site::new(None);
    let file = site.put_shared("left/f");
    site.sync();
    site.put("right/f.new", "edit", 0o644);
    fs::rename(site.at("right/f.new"), site.at("right/f")).unwrap();
    site.sync();
    assert_eq!(fs::read(site.at("left/f")).unwrap(), b"edit");
    assert_eq!(
        [site.access("left/f"), site.access("right/f")],
        [file.clone(), file]
    );
}

#[test]
fn a_copy_that_loses_its_acl_opens_nothing() {
    let site = Site::new(None);
    let file = site.put_shared("left/d/f");
    site.share_dir("left/d");
    site.set("left/d/f", b"user.tag", None);
    site.set("left/d/f", ACCESS, Some(&with_user(0o660, 0, 4)));
    let file = (file.0, site.access("left/d/f").1);
    site.sync();
    // As after `cp -r`, and then as after an editor's save, which inherits the directory's ACL.
    site.set("right/d/f", ACCESS, None);
    site.sync();
    site.put("right/d/f.new", "edit", 0o660);
    fs::rename(site.at("right/d/f.new"), site.at("right/d/f")).unwrap();
    site.sync();
    assert_eq!(
        [site.access("left/d/f"), site.access("right/d/f")],
        [file.clone(), file]
    );
}

#[test]
fn a_rotated_log_keeps_its_acl_under_both_names() {
    let memory = Arc::new(Memory::new());
    let site = Site::new(Some(memory.clone()));
    let file = site.put_shared("left/log");
    site.sync();
    memory.move_to("log", "log.1");
    memory.put("log", b"new");
    let mode = Some(0o600);
    memory
        .set_attributes(&path("log"), crate::Attributes { mode, owner: None })
        .unwrap();
    site.sync();
    assert_eq!(
        [site.access("left/log"), site.access("left/log.1")],
        [file.clone(), file]
    );
}

#[test]
fn edits_and_renames_keep_hard_links() {
    let site = Site::new(None);
    site.put("left/d/a", "old", 0o644);
    site.put("left/equal", "old", 0o644);
    for name in ["left/d/b", "left/c"] {
        fs::hard_link(site.at("left/d/a"), site.at(name)).unwrap();
    }
    site.sync();
    fs::write(site.at("right/d/a"), "edit").unwrap();
    site.sync();
    fs::rename(site.at("right/d"), site.at("right/e")).unwrap();
    site.sync();
    assert_eq!(
        ["left/e/a", "left/e/b"].map(|it| site.inode(it)),
        [site.inode("left/c"); 2]
    );
    assert_eq!(
        ["right/c", "right/e/b", "left/equal"].map(|it| fs::read_to_string(site.at(it)).unwrap()),
        ["edit", "edit", "old"]
    );
}

#[test]
fn new_files_inherit_the_default_acl_of_their_own_directory() {
    let memory = Arc::new(Memory::new());
    let site = Site::new(Some(memory.clone()));
    site.put("left/shared/old", "x", 0o644);
    site.put("left/plain/old", "x", 0o644);
    site.share_dir("left/shared");
    site.set("left", DEFAULT, Some(&with_user(0o777, 7, 1)));
    site.sync();
    for name in ["shared/sub/new", "plain/new", "shared/old"] {
        memory.put(name, name.as_bytes());
    }
    site.sync();
    assert_eq!(
        site.access("left/shared/sub/new"),
        (
            0o750,
            Xattrs::from([(ACCESS.to_vec(), with_user(0o750, 0, 7))])
        )
    );
    assert_eq!(
        site.access("left/shared/sub").1[DEFAULT],
        with_user(0o770, 0, 7)
    );
    for name in ["left/plain/new", "left/shared/old"] {
        assert_eq!(site.access(name).1, Xattrs::new(), "{name}");
    }
}

#[test]
fn a_file_that_is_older_than_a_default_acl_does_not_get_it() {
    let site = Site::new(None);
    site.put("left/d/f", "x", 0o640);
    site.share_dir("left/d");
    site.sync();
    assert_eq!(site.access("right/d/f"), (0o640, Xattrs::new()));
}

#[test]
fn the_root_takes_the_volumes_mode_unless_it_was_private() {
    for (volume, target, expected) in [
        (0o750, 0o755, 0o750),
        (0o2770, 0o755, 0o2770),
        (0o755, 0o700, 0o700),
    ] {
        let site = Site::new(None);
        fs::create_dir(site.at("right")).unwrap();
        chmod(&site.at("left"), volume);
        chmod(&site.at("right"), target);
        site.sync();
        assert_eq!(
            [site.access("left").0, site.access("right").0],
            [volume, expected]
        );
        chmod(&site.at("left"), 0o710);
        site.sync();
        assert_eq!(site.access("right").0, 0o710);
    }
    let bucket = Site::new(Some(Arc::new(Memory::with_traits(Traits {
        atomic: true,
        ..Traits::default()
    }))));
    chmod(&bucket.at("left"), 0o710);
    bucket.sync();
    assert_eq!(root_attributes(&*bucket.target).unwrap().mode, Some(0o710));
}

#[test]
fn an_undeleted_directory_is_as_private_as_it_was() {
    let site = Site::new(None);
    site.put("left/private/f", "x", 0o644);
    chmod(&site.at("left/private"), 0o700);
    let expected = [
        site.put_shared("left/shared/f"),
        site.share_dir("left/shared"),
        site.access("left/private"),
    ];
    site.sync();
    for name in ["left/private", "left/shared"] {
        fs::remove_dir_all(site.at(name)).unwrap();
    }
    site.sync();
    let source = Arc::new(Undeleted::open(site.target.clone(), Duration::from_secs(60)).unwrap());
    let (volume, options) = (
        Arc::new(Directory::new(site.at("new"))),
        Options {
            restore: true,
            ..Options::new("test")
        },
    );
    let mut engine = Engine::new(source, volume, Base::default(), Box::new(()), options).unwrap();
    assert!(engine.round(Scope::Full, &()).unwrap().is_complete());
    assert_eq!(
        ["new/shared/f", "new/shared", "new/private"].map(|it| site.access(it)),
        expected
    );
}

#[test]
fn holes_stay_holes() {
    let site = Site::new(None);
    let image = File::create(site.at("left/image")).unwrap();
    (0..8).for_each(|n| image.write_all_at(&[1; 4096], (n << 20) + 8192).unwrap());
    image.set_len(9 << 20).unwrap();
    site.sync();
    assert!(fs::read(site.at("left/image")).unwrap() == fs::read(site.at("right/image")).unwrap());
    assert!(fs::metadata(site.at("right/image")).unwrap().blocks() * 512 < 1 << 20);
}

#[test]
fn a_backup_without_the_control_directory_reverts_nothing() {
    for (side, other) in [("left", "right"), ("right", "left")] {
        let site = Site::new(None);
        let (report, invoice) = (format!("{side}/report"), format!("{side}/invoice"));
        let read = |name: &str| fs::read_to_string(site.at(&format!("{other}/{name}"))).unwrap();
        // An edit back to an earlier content is no restore.
        for content in ["draft", "second", "draft", "the final"] {
            site.await_clock_tick();
            site.put(&report, content, 0o644);
            assert_eq!(
                (site.sync().conflicts.len(), read("report")),
                (0, content.into())
            );
        }
        site.put(&invoice, "sent", 0o644);
        site.sync();
        site.put(&report, "draft", 0o644);
        let file = File::options().write(true).open(site.at(&report)).unwrap();
        file.set_modified(SystemTime::now() - Duration::from_secs(60))
            .unwrap();
        fs::remove_file(site.at(&invoice)).unwrap();
        let conflicts = site.sync().conflicts;
        assert_eq!(conflicts.len(), 1, "the other side was reverted");
        let mut kept = [
            read("report"),
            read(&conflicts[0].to_string()),
            read("invoice"),
        ];
        kept.sort();
        assert_eq!(kept, ["draft", "sent", "the final"]);
    }
}
