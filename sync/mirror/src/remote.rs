//! The interface to one side of a mirror.

use std::{
    collections::BTreeMap,
    io::{self, ErrorKind, Read},
    ops::Range,
    time::Duration,
};

use crate::TreePath;
use crate::sparse::{Dense, Sparse};

/// The [hash](crate::Hasher) of a file's content or a symbolic link's target.
pub type Hash = [u8; 32];

/// Extended attributes by name. They include POSIX ACLs, in Linux's format.
pub type Xattrs = BTreeMap<Vec<u8>, Vec<u8>>;

/// How a file is stored.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Inode {
    /// Equal for the names of one file.
    pub number: u64,
    /// The number of those names.
    pub links: u64,
    /// The space that it occupies, which excludes holes.
    pub allocated_bytes: u64,
}

impl Inode {
    /// Describes a file.
    #[must_use]
    pub fn new(number: u64, links: u64, allocated_bytes: u64) -> Self {
        Self {
            number,
            links,
            allocated_bytes,
        }
    }
}

/// The capacity of a tree's filesystem or quota.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Space {
    /// What the mirror can still write.
    pub available_bytes: u64,
    /// The whole capacity.
    pub total_bytes: u64,
    /// Under a quota on the number of files: how many more fit, and the quota.
    pub files: Option<(u64, u64)>,
}

impl Space {
    /// Describes a filesystem.
    #[must_use]
    pub fn new(available_bytes: u64, total_bytes: u64) -> Self {
        Self {
            available_bytes,
            total_bytes,
            files: None,
        }
    }
}

/// The type of a directory entry.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Kind {
    /// A regular file.
    File,
    /// A directory. Its size, time and version are ignored.
    Directory,
    /// A symbolic link. It is read and written like a file whose content is the target.
    Symlink,
    /// A socket, FIFO, device or mount point. It is reported and left alone. In a listing, also an entry that cannot be
    /// examined, for which [`Remote::stat`] gives the error.
    Special,
}

/// An opaque value that changes when a file's content does. A needless change only costs a read.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Version(pub [u8; 16]);

impl Version {
    /// Derives a version from an ETag or other bytes.
    #[must_use]
    pub fn of(bytes: &[u8]) -> Self {
        let mut version = [0; 16];
        version.copy_from_slice(&blake3::hash(bytes).as_bytes()[..16]);
        Self(version)
    }

    /// Derives a version from inode numbers, sizes, times or counters.
    #[must_use]
    pub fn of_numbers(numbers: &[u64]) -> Self {
        Self::of(
            &numbers
                .iter()
                .flat_map(|n| n.to_le_bytes())
                .collect::<Vec<_>>(),
        )
    }
}

/// How far a [`Version`] can be trusted.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Stability {
    /// Any later write changes the version.
    Settled,
    /// A later write may fall into the same timestamp tick, so a later round hashes the file again.
    Recent,
    /// The content may already have changed under this version. Each round that examines the file hashes it.
    Volatile,
}

/// Permissions and ownership. `None` means "not stored" in a result, and "default or unchanged" in a request.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Attributes {
    /// Permission bits, at most `0o7777`.
    pub mode: Option<u32>,
    /// User and group ID.
    pub owner: Option<(u32, u32)>,
}

/// The metadata of one path.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Entry {
    /// The type.
    pub kind: Kind,
    /// The length of the content or link target, in bytes.
    pub size: u64,
    /// The modification time since the Unix epoch. A rename must preserve it, except with [`Writes::Atomic`].
    pub mtime_ns: i64,
    /// Permissions and ownership.
    pub attributes: Attributes,
    /// The content's version. A rename may change it.
    pub version: Version,
    /// How far `version` can be trusted.
    pub stability: Stability,
    /// The content's hash, if it is known without reading.
    pub hash: Option<Hash>,
}

impl Entry {
    /// A settled entry without time, attributes or hash.
    #[must_use]
    pub fn new(kind: Kind, size: u64, version: Version) -> Self {
        let (attributes, stability) = (Attributes::default(), Stability::Settled);
        Self {
            kind,
            size,
            mtime_ns: 0,
            attributes,
            version,
            stability,
            hash: None,
        }
    }

    /// Whether this is a directory.
    #[must_use]
    pub fn is_dir(&self) -> bool {
        self.kind == Kind::Directory
    }
}

/// How files are made to appear whole.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Writes {
    /// As on POSIX: the engine writes a temporary file under [`crate::CONTROL_DIR`], syncs it and renames it.
    Staged,
    /// As on S3: a write goes to the final path, is all or nothing, and honours [`Upload::replaces`].
    Atomic,
    /// Like `Atomic`, but there is no other writer, and changes become durable together with the base in
    /// [`crate::Journal::commit`]. The engine creates no control directory and no trash.
    Transactional,
}

/// The properties of a [`Remote`]. The default describes a local POSIX directory.
#[derive(Clone, Copy, Debug)]
pub struct Capabilities {
    /// How files are made to appear whole.
    pub writes: Writes,
    /// The number of concurrent calls that pays off. The engine uses the larger of both sides' values.
    pub concurrency: usize,
    /// Whether the tree can be unmounted or swapped, and so needs an identity file.
    pub needs_identity: bool,
    /// Whether a read returns exactly the version asked for or fails. Otherwise a `stat` follows each read.
    pub stable_reads: bool,
    /// Whether listings omit attributes and show links as files. The engine then calls `stat` on new versions.
    pub brief_listings: bool,
    /// Whether reads cross a link that may be slow.
    pub slow_reads: bool,
    /// Whether versions are precise enough for a two-way mirror.
    pub two_way: bool,
}

impl Default for Capabilities {
    fn default() -> Self {
        Self {
            writes: Writes::Staged,
            concurrency: 4,
            needs_identity: true,
            stable_reads: false,
            brief_listings: false,
            slow_reads: false,
            two_way: true,
        }
    }
}

/// The parameters of [`Remote::write`].
#[derive(Clone, Copy, Debug)]
pub struct Upload {
    /// `File` or `Symlink`.
    pub kind: Kind,
    /// The file's size after this write, in bytes.
    pub size: u64,
    /// With 0, a new file replaces any old one. Otherwise ([`Writes::Staged`] only) the existing file keeps this many
    /// bytes, and is no longer than `size`. A tree that cannot do that returns `NotSeekable`.
    pub offset: u64,
    /// The attributes to set, as far as permitted.
    pub attributes: Attributes,
    /// For [`Writes::Atomic`]: the version at the path, or `None` if it must be absent. A mismatch is `AlreadyExists`.
    pub replaces: Option<Version>,
}

impl Upload {
    /// A new regular file with default attributes.
    #[must_use]
    pub fn file(size: u64) -> Self {
        Self {
            kind: Kind::File,
            size,
            offset: 0,
            attributes: Attributes::default(),
            replaces: None,
        }
    }
}

/// What a rename does to an existing destination.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Rename {
    /// Fails with `AlreadyExists`.
    NoReplace,
    /// Replaces it atomically. Only used with [`Writes::Staged`].
    Replace,
    /// Swaps the two atomically, or fails with `Unsupported`. Only used with [`Writes::Staged`].
    Exchange,
}

/// The result of [`Remote::list_tree`].
#[derive(Clone, Debug)]
pub enum TreeListing {
    /// The directories must be listed one by one.
    Unavailable,
    /// The next call continues.
    Unfinished,
    /// The entries of each directory outside [`crate::CONTROL_DIR`].
    Complete(BTreeMap<TreePath, Vec<(Vec<u8>, Entry)>>),
}

/// A file tree. Calls block, come from several threads, and never follow a symbolic link.
///
/// The errors `NotConnected` and `TimedOut` end a round, unless the tree responds again after [`Self::begin`]. Any
/// other error concerns one path, which is reported and retried.
pub trait Remote: Send + Sync {
    /// The tree's constant properties.
    fn capabilities(&self) -> Capabilities;

    /// Starts a round: connects, and drops cached state.
    fn begin(&self) -> io::Result<()> {
        Ok(())
    }

    /// Ends a round, also a failed one: releases what would prevent an unmount.
    fn end(&self) {}

    /// Whether a removal has shown that the tree keeps the content of removed files, as a versioned bucket does.
    fn keeps_removed_files(&self) -> bool {
        false
    }

    /// Fails, with the reason, if the tree cannot store such an entry. Does no I/O.
    fn accepts(&self, _path: &TreePath, _kind: Kind) -> io::Result<()> {
        Ok(())
    }

    /// All names in a directory except `.` and `..`, in any order. An incomplete listing must be an error.
    fn list(&self, dir: &TreePath) -> io::Result<Vec<(Vec<u8>, Entry)>>;

    /// Lists the whole tree, where that takes fewer requests than a walk through the paths that the base knows. A call
    /// works for about the given time. The result only yields hints, so it may be out of date.
    fn list_tree(&self, _known_paths: usize, _budget: Duration) -> io::Result<TreeListing> {
        Ok(TreeListing::Unavailable)
    }

    /// The entry at a path, which may be the root. `None` if it or its parent directory certainly does not exist.
    fn stat(&self, path: &TreePath) -> io::Result<Option<Entry>>;

    /// Streams, from byte `offset`, the file or link that `list` or `stat` described as `entry`.
    fn read(&self, path: &TreePath, entry: &Entry, offset: u64) -> io::Result<Box<dyn Read + '_>>;

    /// Like [`Self::read`], with the holes that the tree can find.
    fn read_sparse(
        &self,
        path: &TreePath,
        entry: &Entry,
        offset: u64,
    ) -> io::Result<Box<dyn Sparse + '_>> {
        Ok(Box::new(Dense(self.read(path, entry, offset)?)))
    }

    /// Like [`Self::read`], for a range within the file. No more than that crosses the network.
    fn read_range(&self, path: &TreePath, entry: &Entry, range: Range<u64>) -> io::Result<Vec<u8>> {
        let length = range.end.saturating_sub(range.start);
        let mut bytes = Vec::with_capacity(usize::try_from(length).map_err(io::Error::other)?);
        let prefix = Entry {
            size: range.end,
            ..*entry
        };
        let content = self.read(path, &prefix, range.start)?;
        content.take(length).read_to_end(&mut bytes)?;
        Ok(bytes)
    }

    /// False once the tree has found that it cannot honour [`Upload::offset`]. Files are then written in one piece.
    fn can_resume(&self) -> bool {
        true
    }

    /// Writes `content`, with a new mtime, and returns the resulting entry. Reads until end of file, since the last
    /// read fails if the source has changed. The result is `Settled` if any later write would change `mtime_ns`.
    fn write(&self, path: &TreePath, upload: &Upload, content: &mut dyn Read) -> io::Result<Entry>;

    /// Creates a directory in an existing one, or the root if it is missing. Fails with `AlreadyExists` if the name is taken.
    fn create_dir(&self, path: &TreePath, attributes: Attributes) -> io::Result<()>;

    /// Sets the attributes of a file or directory, skipping those that the tree does not store or permit.
    fn set_attributes(&self, path: &TreePath, attributes: Attributes) -> io::Result<()>;

    /// Renames a file or link into an existing directory.
    fn rename(&self, from: &TreePath, to: &TreePath, mode: Rename) -> io::Result<()>;

    /// Removes a file or link.
    fn remove_file(&self, path: &TreePath) -> io::Result<()>;

    /// Removes a directory. Fails with `DirectoryNotEmpty` unless it is empty.
    fn remove_dir(&self, path: &TreePath) -> io::Result<()>;

    /// Makes the content and the name, or the absence, of each path durable.
    fn sync(&self, paths: &[TreePath]) -> io::Result<()>;

    /// Like [`Self::write`], for a file that is expected to have at most `data_bytes` outside its holes.
    fn write_sparse(
        &self,
        path: &TreePath,
        upload: &Upload,
        _data_bytes: u64,
        content: &mut dyn Sparse,
    ) -> io::Result<Entry> {
        self.write(path, upload, content)
    }

    /// Whether [`Self::write_sparse`] takes neither time nor space for holes.
    fn stores_holes(&self) -> io::Result<bool> {
        Ok(false)
    }

    /// The extended attributes of a file or directory. A change of a file's must change its version.
    fn xattrs(&self, _path: &TreePath) -> io::Result<Xattrs> {
        Ok(Xattrs::new())
    }

    /// Sets or removes an extended attribute. Fails with `Unsupported` if the tree does not store or permit it.
    fn set_xattr(&self, _path: &TreePath, _name: &[u8], _value: Option<&[u8]>) -> io::Result<()> {
        Err(ErrorKind::Unsupported.into())
    }

    /// How a file is stored, if the tree shows that.
    fn inode(&self, _path: &TreePath) -> io::Result<Option<Inode>> {
        Ok(None)
    }

    /// Gives a file another name. Only used if [`Self::inode`] has shown several links.
    fn link(&self, _from: &TreePath, _to: &TreePath) -> io::Result<()> {
        Err(ErrorKind::Unsupported.into())
    }

    /// The tree's capacity, if it is known.
    fn space(&self) -> io::Result<Option<Space>> {
        Ok(None)
    }

    /// Whether a directory is, or lies below, a mount point inside the tree that is not shown as [`Kind::Special`].
    fn is_on_other_mount(&self, _dir: &TreePath) -> io::Result<bool> {
        Ok(false)
    }

    /// Whether versions consist of size and mtime alone, so that different files can share one. Does no I/O.
    fn has_weak_versions(&self) -> bool {
        let capabilities = self.capabilities();
        capabilities.writes == Writes::Staged && capabilities.slow_reads
    }
}

/// Whether an error means that a disk or quota is full.
pub(crate) fn is_full(error: &io::Error) -> bool {
    matches!(
        error.kind(),
        ErrorKind::StorageFull | ErrorKind::QuotaExceeded
    )
}
