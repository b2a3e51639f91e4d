//! The kernel's mount table: what is mounted where (proc_pid_mountinfo(5)).
//!
//! Paths keep their exact bytes. No function here touches a mounted filesystem.

use std::ffi::OsString;
use std::fs;
use std::os::unix::ffi::OsStringExt as _;
use std::path::{Path, PathBuf};

use procfs::process::{MountInfo, MountOptFields};

/// What a mount of ours names as its source.
const SOURCE: &str = "polyfs";

/// One mount.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Mount {
    /// No other mount of this machine has it, in no mount namespace.
    pub(crate) id: u32,
    /// The mount that it is mounted on.
    pub(crate) parent: u32,
    /// `major:minor`, the same for all mounts of a filesystem.
    pub(crate) device: String,
    /// The directory of its filesystem that is to be seen here.
    pub(crate) root: PathBuf,
    /// Where it is mounted, as the process sees it whose table this is.
    pub(crate) point: PathBuf,
    /// Its peer group (mount_namespaces(7)): what is mounted and unmounted in one of these is in all.
    pub(crate) shared: Option<u32>,
    /// The peer group that it follows, without being followed.
    pub(crate) master: Option<u32>,
    /// The filesystem's type.
    kind: String,
    source: String,
    /// The id of the user who mounted it, if it is a FUSE filesystem.
    pub(crate) owner: Option<u32>,
}

impl Mount {
    /// Whether it is any FUSE filesystem.
    pub(crate) fn is_fuse(&self) -> bool {
        self.kind.starts_with("fuse")
    }

    /// Whether it is one of PolyFS.
    pub(crate) fn is_ours(&self) -> bool {
        matches!(&*self.kind, "fuse.polyfs" | "fuseblk.polyfs")
            || self.is_fuse() && self.source == SOURCE
    }
}

/// Whether a filesystem with this `major:minor` number is on a block device.
pub(crate) fn is_block_device(device: &str) -> bool {
    !device.starts_with("0:")
}

/// What a process sees mounted, in the order in which it was; `process` is its directory in /proc.
pub(crate) fn read(process: &Path) -> std::io::Result<Vec<Mount>> {
    fs::read(process.join("mountinfo")).map(|table| parse(&table))
}

/// The last mount at exactly `path`.
pub(crate) fn mount_at(path: &Path) -> Option<Mount> {
    let mounts = read(Path::new("/proc/self")).ok()?;
    mounts.into_iter().rfind(|mount| mount.point == path)
}

/// What is mounted on the last mount at exactly `path`.
pub(crate) fn mount_inside(path: &Path) -> Option<PathBuf> {
    let mut mounts = read(Path::new("/proc/self")).ok()?;
    let holder = mounts.iter().rfind(|mount| mount.point == path)?.id;
    mounts.retain(|mount| mount.parent == holder);
    mounts.pop().map(|mount| mount.point)
}

/// Where the filesystem is mounted that holds `path`, a real one, if it is one of PolyFS.
#[must_use]
pub fn polyfs_around(path: &Path) -> Option<PathBuf> {
    let mounts = read(Path::new("/proc/self")).ok()?;
    around(mounts, path)
        .filter(Mount::is_ours)
        .map(|mount| mount.point)
}

/// The deepest mount above `path`; of several at one place the last.
pub(crate) fn around(mounts: Vec<Mount>, path: &Path) -> Option<Mount> {
    let above = mounts
        .into_iter()
        .filter(|mount| path.starts_with(&mount.point));
    above.max_by_key(|mount| mount.point.components().count())
}

/// The mounts of a table; a line that is none is passed over.
pub(crate) fn parse(table: &[u8]) -> Vec<Mount> {
    let lines = table.split(|byte| *byte == b'\n');
    lines.filter_map(parse_line).collect()
}

fn parse_line(line: &[u8]) -> Option<Mount> {
    let info = MountInfo::from_line(&escape_non_ascii(line)).ok()?;
    let (mut shared, mut master) = (None, None);
    for field in info.opt_fields {
        match field {
            MountOptFields::Shared(group) => shared = Some(group),
            MountOptFields::Master(group) => master = Some(group),
            _ => {}
        }
    }
    let owner = info.super_options.get("user_id");
    Some(Mount {
        id: info.mnt_id.try_into().ok()?,
        parent: info.pid.try_into().ok()?,
        device: info.majmin,
        root: unescape(info.root.as_bytes()).into(),
        point: unescape(info.mount_point.as_os_str().as_encoded_bytes()).into(),
        shared,
        master,
        kind: info.fs_type,
        source: info.mount_source.unwrap_or_default(),
        owner: owner.and_then(|id| id.as_ref()?.parse().ok()),
    })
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

/// A path as it is: the table has blanks, tabs, newlines and backslashes in octal.
fn unescape(written: &[u8]) -> OsString {
    let mut path = Vec::with_capacity(written.len());
    let mut rest = written;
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
    OsString::from_vec(path)
}

#[cfg(test)]
mod tests {
    use super::*;

    const TABLE: &[u8] = b"28 1 254:0 / / rw,relatime shared:1 - ext4 /dev/root rw\n\
        36 28 0:53 /a\\040b /mnt/a\\040b\\134c\\012 rw shared:7 master:3 propagate_from:2 - fuse.polyfs polyfs rw,user_id=1000,group_id=5\n\
        no mount\n\
        37 28 0:54 / /mnt/\xff rw - tmpfs - rw\n";

    #[test]
    fn the_deepest_mount_holds_a_path() {
        let around = |path: &str| around(parse(TABLE), Path::new(path)).map(|mount| mount.id);
        assert_eq!(around("/mnt/a b\\c\n/x/y"), Some(36));
        assert_eq!(around("/mnt/a"), Some(28));
    }

    #[test]
    fn a_table_is_read() {
        let mounts = parse(TABLE);
        assert_eq!(mounts.len(), 3);
        assert_eq!((mounts[0].shared, mounts[0].master), (Some(1), None));
        assert!(!mounts[0].is_fuse());
        let ours = Mount {
            id: 36,
            parent: 28,
            device: "0:53".into(),
            root: "/a b".into(),
            point: "/mnt/a b\\c\n".into(),
            shared: Some(7),
            master: Some(3),
            kind: "fuse.polyfs".into(),
            source: "polyfs".into(),
            owner: Some(1000),
        };
        assert!(ours.is_ours());
        assert_eq!(mounts[1], ours);
        assert_eq!(mounts[2].point.as_os_str().len(), 6);
        assert_eq!((mounts[2].shared, mounts[2].owner), (None, None));
    }

    #[test]
    fn only_three_octal_digits_are_an_escape() {
        assert_eq!(unescape(b"\\04\\999\\"), "\\04\\999\\");
        assert_eq!(unescape(b"\\0401"), " 1");
    }

    #[test]
    fn the_root_is_in_the_table_and_is_not_ours() {
        let root = mount_at(Path::new("/")).expect("something is mounted there");
        assert!(!root.is_ours());
    }
}
