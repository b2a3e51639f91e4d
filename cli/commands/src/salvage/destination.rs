//! Writes salvaged files below one local directory, and nowhere else.
//!
//! Every call names one validated component relative to an open directory, creates it exclusively and follows no
//! symlink. A directory is private until its content is complete, so other users cannot swap its entries.

use std::fs::File;
use std::io;
use std::os::fd::{AsFd as _, OwnedFd};
use std::os::unix::fs::{DirBuilderExt as _, FileExt as _};
use std::path::{Path, PathBuf};

use indicatif::ProgressBar;
use nix::fcntl::{AtFlags, OFlag, openat};
use nix::sys::stat::{self, Mode, SFlag};
use nix::unistd;
use polyfs_cli_support::progress;
use polyfs_daemon::offline::Sink;
use polyfs_region::offline::InodeRecord;
use polyfs_region::spill::Scratch;
use polyfs_schema::attr::{Attr, FileKind};
use polyfs_schema::escape::escaped;
use polyfs_schema::place::Ino;
use polyfs_transfer::Metadata;
use polyfs_transfer::directory::Inode;
use serde_json::{Value, json};

use crate::terminal::reporter::Reporter;

/// Holds one more link to each file with several names until the end, so that no table of paths is needed.
const LINKS: &str = ".salvage-in-progress";

#[derive(Default)]
pub(super) struct Totals {
    pub(super) files: u64,
    pub(super) directories: u64,
    pub(super) bytes: u64,
    pub(super) missing: usize,
    pub(super) owners_changed: u64,
}

pub(super) struct Destination<'a> {
    path: PathBuf,
    current: OwnedFd,
    ancestors: Vec<OwnedFd>,
    /// The directory that was just left, until its attributes are set.
    left: Option<OwnedFd>,
    links: OwnedFd,
    file: Option<File>,
    totals: Totals,
    bar: ProgressBar,
    /// The [`work`] of the finished inodes.
    work_done: u64,
    reporter: &'a Reporter,
    /// The problems so far, collected only for `--json`.
    missing: Vec<Value>,
    /// Likewise, the ranges that may be holes or lost appends.
    uncertain: Vec<Value>,
}

/// An inode's share of the progress bar, in bytes. Creating it costs about as much as writing 64 KiB.
const fn work(attr: &Attr) -> u64 {
    attr.size.saturating_add(64 << 10)
}

fn component(name: &[u8]) -> io::Result<&[u8]> {
    match matches!(name, b"" | b"." | b"..") || name.contains(&b'/') {
        true => Err(io::Error::other("the stored name is invalid")),
        false => Ok(name),
    }
}

fn make_directory(parent: &OwnedFd, name: &[u8]) -> io::Result<OwnedFd> {
    stat::mkdirat(parent, component(name)?, Mode::S_IRWXU)?;
    Ok(openat(
        parent,
        name,
        OFlag::O_DIRECTORY | OFlag::O_NOFOLLOW,
        Mode::empty(),
    )?)
}

impl<'a> Destination<'a> {
    pub(super) fn open(path: &Path, reporter: &'a Reporter) -> io::Result<Self> {
        std::fs::DirBuilder::new()
            .recursive(true)
            .mode(0o700)
            .create(path)?;
        let current = File::open(path)?.into();
        Ok(Self {
            path: path.to_owned(),
            links: make_directory(&current, LINKS.as_bytes())?,
            current,
            ancestors: Vec::new(),
            left: None,
            file: None,
            totals: Totals::default(),
            bar: progress::start("copying", "{percent}% {eta}", reporter.is_json()),
            work_done: 0,
            reporter,
            missing: Vec::new(),
            uncertain: Vec::new(),
        })
    }

    /// Makes the copy durable.
    pub(super) fn close(self) -> io::Result<Totals> {
        self.reporter.set("missing", self.missing);
        self.reporter.set("uncertain", self.uncertain);
        self.bar.set_message("syncing");
        self.bar.force_draw();
        std::fs::remove_dir_all(self.path.join(LINKS))?;
        unistd::syncfs(&self.current)?;
        Ok(self.totals)
    }
}

impl Sink for Destination<'_> {
    fn scratch(&self) -> Scratch {
        crate::machine::temp_files::scratch()
    }

    fn announce(&mut self, attr: &Attr) -> bool {
        self.bar
            .set_length(self.bar.length().unwrap_or(0).saturating_add(work(attr)));
        !self.bar.is_hidden()
    }

    fn enter(&mut self, name: &[u8]) -> io::Result<()> {
        let child = make_directory(&self.current, name)?;
        self.ancestors
            .push(std::mem::replace(&mut self.current, child));
        self.totals.directories += 1;
        Ok(())
    }

    fn leave(&mut self) -> io::Result<()> {
        let parent = self.ancestors.pop().expect("a directory was entered");
        self.left = Some(std::mem::replace(&mut self.current, parent));
        Ok(())
    }

    fn create(&mut self, name: &[u8], inode: &InodeRecord) -> io::Result<()> {
        let (dir, name, attr) = (&self.current, component(name)?, &inode.attr);
        let private = Mode::S_IRUSR | Mode::S_IWUSR;
        let special = |kind| stat::mknodat(dir, name, kind, private, attr.rdev.into());
        match attr.kind {
            FileKind::Regular => {
                let file = openat(
                    dir,
                    name,
                    OFlag::O_WRONLY | OFlag::O_CREAT | OFlag::O_EXCL,
                    private,
                )?;
                self.file.insert(file.into()).set_len(attr.size)?;
            }
            FileKind::Symlink => unistd::symlinkat(&inode.inline[..], dir, name)?,
            FileKind::Fifo => special(SFlag::S_IFIFO)?,
            FileKind::Socket => special(SFlag::S_IFSOCK)?,
            FileKind::CharDevice => special(SFlag::S_IFCHR)?,
            FileKind::BlockDevice => special(SFlag::S_IFBLK)?,
            FileKind::Directory => unreachable!("directories are entered"),
        }
        if attr.nlink > 1 {
            // If this fails, `link` fails too, and the other names are reported and copied.
            let _ = unistd::linkat(
                dir,
                name,
                &self.links,
                attr.ino.0.to_string().as_bytes(),
                AtFlags::empty(),
            );
        }
        self.totals.files += 1;
        Ok(())
    }

    fn write(&mut self, offset: u64, bytes: &[u8]) -> io::Result<()> {
        self.bar.set_position(self.work_done.saturating_add(offset));
        self.totals.bytes += bytes.len() as u64;
        self.file
            .as_ref()
            .expect("a file was created")
            .write_all_at(bytes, offset)
    }

    fn link(&mut self, name: &[u8], ino: Ino) -> io::Result<()> {
        let first = ino.0.to_string();
        Ok(unistd::linkat(
            &self.links,
            first.as_bytes(),
            &self.current,
            component(name)?,
            AtFlags::empty(),
        )?)
    }

    fn finish(&mut self, name: &[u8], inode: &InodeRecord) -> io::Result<()> {
        let attr = &inode.attr;
        self.work_done = self.work_done.saturating_add(work(attr));
        self.bar.set_position(self.work_done);
        let left = self
            .left
            .take()
            .filter(|_| attr.kind == FileKind::Directory);
        let target = match &left {
            Some(dir) => Inode::Open(dir.as_fd()),
            None => Inode::Named(&self.current, name),
        };
        let metadata = Metadata {
            mode: attr.mode,
            uid: attr.uid,
            gid: attr.gid,
            atime: attr.atime,
            mtime: attr.mtime,
            xattrs: inode.xattrs.iter().cloned().collect(),
        };
        let (is_owner_changed, result) =
            target.apply_as_caller(&metadata, attr.kind != FileKind::Symlink);
        self.totals.owners_changed += u64::from(is_owner_changed);
        result
    }

    fn missing(&mut self, path: &[u8], what: &str) {
        self.totals.missing += 1;
        if self.reporter.is_json() {
            let path = String::from_utf8_lossy(path);
            self.missing.push(json!({ "path": path, "why": what }));
        }
        let separator = if path.is_empty() { "" } else { ": " };
        // The copy matters more than its report, and the exit code still shows the problem.
        let _ = self
            .reporter
            .print(&format!("missing: {}{separator}{what}", escaped(path)));
    }

    fn uncertain_tail(&mut self, path: &[u8], bytes: std::ops::Range<u64>) {
        if self.reporter.is_json() {
            let path = String::from_utf8_lossy(path);
            self.uncertain
                .push(json!({ "path": path, "start": bytes.start, "end": bytes.end }));
        }
        let _ = self.reporter.print(&format!(
            "check: {}: bytes {bytes:?} read as zeros: a hole, or an append that only other nodes had",
            escaped(path)
        ));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn no_stored_name_or_symlink_leads_outside() {
        let home = std::env::temp_dir().join(format!("polyfs-salvage-{}", std::process::id()));
        let reporter = Reporter::text();
        let mut out = Destination::open(&home.join("out"), &reporter).unwrap();
        let inode = |kind, target: &str| InodeRecord {
            attr: Attr::of_removed(Ino(1), kind),
            inline: target.into(),
            xattrs: Vec::new(),
        };
        out.create(b"up", &inode(FileKind::Symlink, "..")).unwrap();
        out.create(b"new", &inode(FileKind::Symlink, "../new"))
            .unwrap();
        for name in ["", ".", "..", "../x", "up", "up/x", "new", "a\0b"].map(str::as_bytes) {
            assert!(out.enter(name).is_err());
            assert!(out.create(name, &inode(FileKind::Regular, "")).is_err());
        }
        assert_eq!(std::fs::read_dir(&home).unwrap().count(), 1);
        std::fs::remove_dir_all(home).unwrap();
    }
}
