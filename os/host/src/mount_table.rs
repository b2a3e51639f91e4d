//! The kernel's mount table: what is mounted where (`proc_pid_mountinfo(5)`).
//!
//! Paths keep their exact bytes. No function here touches a mounted filesystem, which may hang.

use std::collections::HashMap;
use std::ffi::OsString;
use std::fmt::Display;
use std::fs::{self, File};
use std::io;
use std::os::fd::AsRawFd as _;
use std::os::unix::ffi::OsStringExt as _;
use std::path::{Path, PathBuf};

use procfs::process::{MountInfo, MountOptFields};

/// One line of the table.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Mount {
    /// Unique across all mount namespaces.
    pub id: u32,
    /// The mount that it is mounted on.
    pub parent: u32,
    /// `major:minor`, the same for all mounts of a filesystem.
    pub device: String,
    /// The directory of its filesystem that it shows.
    pub root: PathBuf,
    /// Where it is mounted, as the table's process sees it.
    pub point: PathBuf,
    /// Its peer group (`mount_namespaces(7)`), whose members propagate mounts to each other.
    pub shared: Option<u32>,
    /// The peer group that it follows, without being followed.
    pub master: Option<u32>,
    /// The filesystem's type.
    pub kind: String,
    /// Such as a block device; empty if it has none.
    pub source: String,
    /// The options of the mount, such as `ro` and `nodev`, with their values.
    pub options: HashMap<String, Option<String>>,
    /// The options of its filesystem.
    pub super_options: HashMap<String, Option<String>>,
}

impl Mount {
    /// Whether it is any FUSE filesystem.
    #[must_use]
    pub fn is_fuse(&self) -> bool {
        self.kind.starts_with("fuse")
    }

    /// Whether it is one of PolyFS.
    #[must_use]
    pub fn is_polyfs(&self) -> bool {
        match &*self.kind {
            "fuse.polyfs" | "fuseblk.polyfs" => true,
            "fuse" | "fuseblk" => self.source == "polyfs",
            _ => false,
        }
    }

    /// The user who mounted it, if it is a FUSE filesystem.
    #[must_use]
    pub fn owner(&self) -> Option<u32> {
        self.super_options.get("user_id")?.as_ref()?.parse().ok()
    }

    fn parse(line: &[u8]) -> Option<Self> {
        let info = MountInfo::from_line(&escape_non_ascii(line)).ok()?;
        let (mut shared, mut master) = (None, None);
        for field in info.opt_fields {
            match field {
                MountOptFields::Shared(group) => shared = Some(group),
                MountOptFields::Master(group) => master = Some(group),
                _ => {}
            }
        }
        let source = unescape(info.mount_source.unwrap_or_default());
        Some(Self {
            id: info.mnt_id.try_into().ok()?,
            parent: info.pid.try_into().ok()?,
            device: info.majmin,
            root: unescape(info.root),
            point: unescape(info.mount_point.as_os_str().as_encoded_bytes()),
            shared,
            master,
            kind: info.fs_type,
            source: source.to_string_lossy().into_owned(),
            options: info.mount_options,
            super_options: info.super_options,
        })
    }
}

/// The mounts that one process sees, oldest first.
#[derive(Debug, Default)]
pub struct MountTable(Vec<Mount>);

impl MountTable {
    /// The table of this process.
    ///
    /// # Errors
    /// If `/proc` is missing.
    pub fn read() -> io::Result<Self> {
        Self::of("self")
    }

    /// The table of the process with this name in `/proc`.
    ///
    /// # Errors
    /// If it has exited, or is hidden.
    pub fn of(process: impl Display) -> io::Result<Self> {
        Self::in_directory(format!("/proc/{process}").as_ref())
    }

    /// The table of the process with this directory.
    ///
    /// # Errors
    /// As [`Self::of`].
    pub fn in_directory(process: &Path) -> io::Result<Self> {
        let table = fs::read(process.join("mountinfo"));
        table.map(Self::parse).map_err(|error| {
            io::Error::new(
                error.kind(),
                format!("cannot read the mount table: {error}"),
            )
        })
    }

    /// Skips the lines that are no mounts.
    #[must_use]
    pub fn parse(table: impl AsRef<[u8]>) -> Self {
        let lines = table.as_ref().split(|byte| *byte == b'\n');
        Self(lines.filter_map(Mount::parse).collect())
    }

    /// All mounts.
    #[must_use]
    pub fn entries(&self) -> &[Mount] {
        &self.0
    }

    /// All mounts.
    #[must_use]
    pub fn into_entries(self) -> Vec<Mount> {
        self.0
    }

    /// The uppermost mount at exactly `path`.
    #[must_use]
    pub fn at(&self, path: &Path) -> Option<&Mount> {
        self.0.iter().rfind(|mount| mount.point == path)
    }

    /// The mount that holds `path`, which has no symbolic links.
    #[must_use]
    pub fn around(&self, path: &Path) -> Option<&Mount> {
        path.ancestors().find_map(|above| self.at(above))
    }

    /// The mount that holds the directory entry of `path`.
    #[must_use]
    pub fn containing(&self, path: &Path) -> Option<&Mount> {
        self.around(path.parent()?)
    }
}

/// This process's uppermost mount at exactly `path`.
#[must_use]
pub fn mount_at(path: &Path) -> Option<Mount> {
    MountTable::read().ok()?.at(path).cloned()
}

/// The ID of the mount through which `file` was opened, if the kernel reports it.
///
/// # Errors
/// If `/proc` is missing.
pub fn mount_id(file: &File) -> io::Result<Option<u32>> {
    let info = fs::read_to_string(format!("/proc/self/fdinfo/{}", file.as_raw_fd()))?;
    let id = info.lines().find_map(|line| line.strip_prefix("mnt_id:"));
    Ok(id.and_then(|id| id.trim().parse().ok()))
}

/// The parser takes only UTF-8 and leaves escapes alone, so other bytes pass through it in the kernel's octal form.
fn escape_non_ascii(line: &[u8]) -> String {
    let mut text = String::with_capacity(line.len());
    for &byte in line {
        if byte.is_ascii() {
            text.push(char::from(byte));
        } else {
            text.push_str(&format!("\\{byte:03o}"));
        }
    }
    text
}

/// Decodes a path of the mount table or of fstab(5), which have blanks, tabs, newlines and backslashes in octal.
#[must_use]
pub fn unescape(written: impl AsRef<[u8]>) -> PathBuf {
    let mut rest = written.as_ref();
    let mut path = Vec::with_capacity(rest.len());
    while let Some((&byte, after)) = rest.split_first() {
        let octal = after.get(..3).filter(|_| byte == b'\\');
        let octal = octal.and_then(|digits| std::str::from_utf8(digits).ok());
        if let Some(escaped) = octal.and_then(|digits| u8::from_str_radix(digits, 8).ok()) {
            path.push(escaped);
            rest = &after[3..];
        } else {
            path.push(byte);
            rest = after;
        }
    }
    OsString::from_vec(path).into()
}

#[cfg(test)]
mod tests {
    use super::*;

    const TABLE: &[u8] = b"28 1 254:0 / / rw,relatime shared:1 - ext4 /dev/root rw\n\
        36 28 0:53 /a\\040b /mnt/a\\040b\\134c\\012 rw shared:7 master:3 propagate_from:2 - fuse.polyfs polyfs user_id=1000\n\
        no mount\n\
        37 28 0:54 / /mnt/\xff rw - tmpfs - rw\n";
    const POINT: &str = "/mnt/a b\\c\n";

    #[test]
    fn a_path_is_found_by_its_real_name() {
        let (table, point) = (MountTable::parse(TABLE), Path::new(POINT));
        let id = |mount: Option<&Mount>| mount.map(|it| it.id);
        assert_eq!(id(table.at(point)), Some(36));
        assert_eq!(id(table.containing(point)), Some(28));
        assert_eq!(id(table.around(&point.join("x/y"))), Some(36));
        assert_eq!(id(table.around(Path::new("/mnt/a"))), Some(28));
    }

    #[test]
    fn a_table_is_read() {
        let mounts = MountTable::parse(TABLE).into_entries();
        assert_eq!(mounts.len(), 3);
        assert_eq!((mounts[0].shared, mounts[0].master), (Some(1), None));
        assert!(!mounts[0].is_fuse());
        let ours = Mount {
            id: 36,
            parent: 28,
            device: "0:53".into(),
            root: "/a b".into(),
            point: POINT.into(),
            shared: Some(7),
            master: Some(3),
            kind: "fuse.polyfs".into(),
            source: "polyfs".into(),
            options: [("rw".into(), None)].into(),
            super_options: [("user_id".into(), Some("1000".into()))].into(),
        };
        assert!(ours.is_polyfs());
        assert_eq!(ours.owner(), Some(1000));
        assert_eq!(mounts[1], ours);
        assert_eq!(mounts[2].point.as_os_str().len(), 6);
        assert_eq!((mounts[2].shared, mounts[2].owner()), (None, None));
    }

    #[test]
    fn only_three_octal_digits_are_an_escape() {
        assert_eq!(unescape("\\04\\999\\"), Path::new("\\04\\999\\"));
        assert_eq!(unescape("\\0401"), Path::new(" 1"));
    }

    #[test]
    fn the_root_is_in_the_table_and_is_not_ours() {
        let root = mount_at(Path::new("/")).expect("something is mounted there");
        assert!(!root.is_polyfs());
    }
}
