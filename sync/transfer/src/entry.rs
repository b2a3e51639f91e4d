//! The items of a stream: one name in a tree, with its type and metadata.

use std::collections::BTreeMap;
use std::fmt;
use std::ops::Range;

use polyfs_schema::time::Timestamp;
use thiserror::Error;

/// A path that stays inside its tree: it is relative, and has no empty, `.` or `..` component. The default is the root.
///
/// Its length has no limit, since the depth of a volume has none.
#[derive(Clone, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct EntryPath(Vec<u8>);

/// Why bytes are not an [`EntryPath`].
#[derive(Clone, Copy, Debug, PartialEq, Eq, Error)]
pub enum PathError {
    /// It has the component `..`.
    #[error("the path contains `..`")]
    Parent,
    /// A name is empty or `.`, or contains a slash or NUL.
    #[error("the path contains an invalid name")]
    InvalidName,
}

impl EntryPath {
    /// Parses a path as tar does: leading and repeated slashes, and `.` components, are dropped.
    pub fn parse(bytes: &[u8]) -> Result<Self, PathError> {
        let mut names = bytes
            .split(|byte| *byte == b'/')
            .filter(|name| !matches!(name, [] | [b'.']));
        names.try_fold(Self::default(), Self::join)
    }

    /// Appends one name.
    pub fn join(mut self, name: &[u8]) -> Result<Self, PathError> {
        if name == b".." {
            return Err(PathError::Parent);
        }
        if matches!(name, [] | [b'.']) || name.contains(&b'/') || name.contains(&0) {
            return Err(PathError::InvalidName);
        }
        if !self.is_root() {
            self.0.push(b'/');
        }
        self.0.extend_from_slice(name);
        Ok(self)
    }

    /// Whether it names the tree itself.
    pub const fn is_root(&self) -> bool {
        self.0.is_empty()
    }

    /// The names joined by slashes; empty for the root.
    pub fn as_bytes(&self) -> &[u8] {
        &self.0
    }

    /// The ancestor that consists of the first `bytes`, which end with a name.
    pub(crate) fn prefix(&self, bytes: usize) -> Self {
        assert!(self.0.get(bytes).is_none_or(|next| *next == b'/'));
        Self(self.0[..bytes].to_vec())
    }

    /// The names, outermost first.
    pub(crate) fn names(&self) -> Vec<&[u8]> {
        let names = self.0.split(|byte| *byte == b'/');
        names.filter(|name| !name.is_empty()).collect()
    }
}

impl fmt::Display for EntryPath {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "./{}", String::from_utf8_lossy(&self.0))
    }
}

/// A file's size, and the ranges of it that hold data. The rest is holes.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Layout {
    size: u64,
    extents: Vec<Range<u64>>,
}

impl Layout {
    /// Drops empty extents and merges adjacent ones. `None` if they overlap, are out of order or exceed the size, or
    /// if the size is not a valid `off_t`.
    pub fn new(size: u64, extents: impl IntoIterator<Item = Range<u64>>) -> Option<Self> {
        i64::try_from(size).ok()?;
        let mut merged: Vec<Range<u64>> = Vec::new();
        for extent in extents.into_iter().filter(|it| !it.is_empty()) {
            match merged.last_mut() {
                _ if extent.end > size => return None,
                Some(last) if extent.start < last.end => return None,
                Some(last) if extent.start == last.end => last.end = extent.end,
                _ => merged.push(extent),
            }
        }
        let extents = merged;
        Some(Self { size, extents })
    }

    /// A file without holes. `None` if the size is not a valid `off_t`.
    pub fn dense(size: u64) -> Option<Self> {
        Self::new(size, std::iter::once(0..size))
    }

    /// The file's size in bytes.
    pub const fn size(&self) -> u64 {
        self.size
    }

    /// The ranges with data, in ascending order.
    pub fn extents(&self) -> &[Range<u64>] {
        &self.extents
    }

    /// The total length of the extents.
    pub fn data_bytes(&self) -> u64 {
        self.extents.iter().map(|it| it.end - it.start).sum()
    }

    /// The extents as offsets and lengths, split at the multiples of `unit` bytes.
    pub(crate) fn pieces(&self, unit: u32) -> impl Iterator<Item = (u64, u32)> + Send + use<> {
        self.extents.clone().into_iter().flat_map(move |mut left| {
            std::iter::from_fn(move || {
                let (offset, unit) = (left.start, u64::from(unit));
                let length = (left.end - offset).min(unit - offset % unit);
                left.start += length;
                (length > 0).then(|| (offset, u32::try_from(length).expect("at most a unit")))
            })
        })
    }
}

/// A device number.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Device {
    /// Identifies the driver.
    pub major: u32,
    /// Identifies the device.
    pub minor: u32,
}

impl Device {
    /// The encoding of mknod(2) and FUSE, which has 12 bits for the major number and 20 for the minor.
    pub(crate) fn encode(self) -> std::io::Result<u32> {
        u32::try_from(rustix::fs::makedev(self.major, self.minor))
            .map_err(|_| std::io::Error::other("the device number is too large for Linux"))
    }
}

/// A file type, with the data that only this type has.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Kind {
    /// A directory.
    Directory,
    /// A regular file.
    File(Layout),
    /// A symbolic link, and its target.
    Symlink(Vec<u8>),
    /// Another name for an earlier entry, whose metadata it shares.
    HardLink(EntryPath),
    /// A named pipe.
    Fifo,
    /// A Unix socket.
    Socket,
    /// A character device.
    CharDevice(Device),
    /// A block device.
    BlockDevice(Device),
}

/// The attributes of an inode that a copy keeps.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Metadata {
    /// Permission, set-ID and sticky bits.
    pub mode: u16,
    /// The numeric owner.
    pub uid: u32,
    /// The numeric group.
    pub gid: u32,
    /// The last access.
    pub atime: Timestamp,
    /// The last change of content.
    pub mtime: Timestamp,
    /// Extended attributes by name. They include ACLs, in Linux's encoding.
    pub xattrs: BTreeMap<Vec<u8>, Vec<u8>>,
}

/// One name in a tree.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Entry {
    /// Its position.
    pub path: EntryPath,
    /// Its type.
    pub kind: Kind,
    /// Its attributes.
    pub metadata: Metadata,
}
