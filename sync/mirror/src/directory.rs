//! A local or mounted directory as a [`Remote`].
//!
//! Each path is resolved from the root's descriptor one component at a time with `O_NOFOLLOW`, so no link leads outside.

mod mounts;
mod reader;
mod xattrs;

use std::{
    fs::{self, File, Permissions},
    io::{self, ErrorKind, Read},
    os::unix::{
        ffi::OsStringExt,
        fs::{FileExt, MetadataExt, PermissionsExt, fchown},
    },
    path::PathBuf,
    sync::Arc,
    time::SystemTime,
};

use nix::{
    dir::Dir,
    errno::Errno,
    fcntl::{self, AtFlags, OFlag, PosixFadviseAdvice},
    libc,
    sys::{
        stat::{self, FileStat, Mode},
        statfs, statvfs,
    },
    unistd::{self, UnlinkatFlags},
};
use parking_lot::Mutex;
use polyfs_collections::SortedSet;
use polyfs_threads::parallel;

use crate::{
    Attributes, Capabilities, Entry, Inode, Kind, Remote, Rename, Space, Stability, TreePath,
    Upload, Version, Xattrs,
    pass::{changed, covered, is_fatal, unix_time},
    sparse::{self, Dense, Sparse},
};

const DIRECTORY_HANDLE: OFlag = OFlag::O_PATH.union(OFlag::O_DIRECTORY);
const SECOND_NS: i64 = 1_000_000_000;
/// The coarsest timestamp resolution, which is FAT's.
const TICK_NS: u64 = 2_000_000_000;
const BUFFER_BYTES: u64 = 1 << 20;
/// From this many paths, one `syncfs` is cheaper than an `fsync` each, although it also flushes unrelated files.
const SYNCFS_PATHS: usize = 64;
/// FAT, exFAT, CIFS and SMB2: Windows naming rules, and synthesised inode numbers, modes and owners.
const WINDOWS_FILESYSTEMS: [u32; 4] = [0x4d44, 0x2011_bab0, 0xff53_4d42, 0xfe53_4d42];
/// ext4, XFS, Btrfs, F2FS, ZFS, tmpfs, overlayfs and NFS. Elsewhere, as on FUSE, `syncfs` may do nothing.
const SYNCFS_FILESYSTEMS: [u32; 8] = [
    0xef53,
    0x5846_5342,
    0x9123_683e,
    0xf2f5_2010,
    0x2fc1_2fc1,
    0x0102_1994,
    0x794c_7630,
    0x6969,
];

/// A directory tree on one filesystem.
#[derive(Debug)]
pub struct Directory {
    path: PathBuf,
    /// Held during a round, so that an unmount cannot redirect it to the mount point.
    pinned: Mutex<Option<Root>>,
}

#[derive(Clone, Debug)]
struct Root {
    dir: Arc<File>,
    device: u64,
    windows: bool,
    has_syncfs: bool,
}

impl Directory {
    /// Does no I/O. `path` itself may be or contain a symbolic link.
    pub fn new(path: impl Into<PathBuf>) -> Self {
        Self {
            path: path.into(),
            pinned: Mutex::default(),
        }
    }

    fn root(&self) -> io::Result<Root> {
        if let Some(root) = &*self.pinned.lock() {
            return Ok(root.clone());
        }
        let opened = fcntl::open(
            &self.path,
            OFlag::O_DIRECTORY | OFlag::O_CLOEXEC,
            Mode::empty(),
        );
        let dir = File::from(opened.map_err(|errno| self.root_error("open", &errno.into()))?);
        let magic = i128::from(statfs::fstatfs(&dir)?.filesystem_type().0) & 0xffff_ffff;
        let among = |magics: &[u32]| magics.iter().any(|&known| i128::from(known) == magic);
        Ok(Root {
            device: dir.metadata()?.dev(),
            dir: Arc::new(dir),
            windows: among(&WINDOWS_FILESYSTEMS),
            has_syncfs: among(&SYNCFS_FILESYSTEMS),
        })
    }

    fn root_error(&self, verb: &str, error: &io::Error) -> io::Error {
        io::Error::new(
            error.kind(),
            format!("cannot {verb} {}: {error}", self.path.display()),
        )
    }
}

impl Root {
    /// The directory that contains `path`, and the name in it. Fails below a mount point.
    fn locate<'a>(&self, path: &'a TreePath) -> io::Result<(Arc<File>, &'a [u8])> {
        let mut components = path.components();
        let name = components.next_back().unwrap_or(b".");
        let descend = |dir: Arc<File>, name| {
            let child = open_at(&dir, name, DIRECTORY_HANDLE)?;
            self.check_mount(&child).map(|()| Arc::new(child))
        };
        Ok((components.try_fold(self.dir.clone(), descend)?, name))
    }

    fn check_mount(&self, dir: &File) -> io::Result<()> {
        if mounts::differ(&self.dir, dir) {
            Err(covered())
        } else {
            Ok(())
        }
    }

    /// The names in a directory.
    fn names(&self, path: &TreePath) -> io::Result<(File, Vec<Vec<u8>>)> {
        let (dir, mut names) = (self.open(path, OFlag::O_DIRECTORY)?, Vec::new());
        self.check_mount(&dir)?;
        for child in Dir::from_fd(dir.try_clone()?.into())? {
            names.push(child?.file_name().to_bytes().to_vec());
        }
        names.retain(|name| name != b"." && name != b"..");
        Ok((dir, names))
    }

    fn open(&self, path: &TreePath, flags: OFlag) -> io::Result<File> {
        let (dir, name) = self.locate(path)?;
        open_at(&dir, name, flags)
    }

    fn entry(&self, dir: &File, name: &[u8]) -> io::Result<Entry> {
        // The clock is read first: a version is settled only if its tick had ended before the lookup.
        let now = unix_time();
        let status = match stat::fstatat(dir, name, AtFlags::AT_SYMLINK_NOFOLLOW) {
            // A dead FUSE mount inside the tree.
            Err(Errno::ENOTCONN) if statfs::fstatfs(&self.dir).is_ok() => {
                return Ok(Entry::new(Kind::Special, 0, Version::default()));
            }
            result => result.map_err(name_error)?,
        };
        let mut entry = self.describe(&status, i64::try_from(now.as_nanos()).unwrap_or(i64::MAX));
        if name != b"." && mounts::is_mount_point(dir, name) {
            entry.kind = Kind::Special;
        }
        Ok(entry)
    }

    fn describe(&self, status: &FileStat, now_ns: i64) -> Entry {
        let kind = match status.st_mode & libc::S_IFMT {
            libc::S_IFREG => Kind::File,
            // The files of a nested mount would look deleted after an unmount.
            libc::S_IFDIR if status.st_dev == self.device => Kind::Directory,
            libc::S_IFLNK => Kind::Symlink,
            _ => Kind::Special,
        };
        let nanoseconds =
            |seconds: i64, rest: i64| seconds.saturating_mul(SECOND_NS).saturating_add(rest);
        let (size, mtime_ns) = (
            status.st_size.cast_unsigned(),
            nanoseconds(status.st_mtime, status.st_mtime_nsec),
        );
        let (inode, ctime_ns, attributes) = if self.windows {
            (0, 0, Attributes::default())
        } else {
            let attributes = Attributes {
                mode: Some(status.st_mode & 0o7777),
                owner: Some((status.st_uid, status.st_gid)),
            };
            (
                status.st_ino,
                nanoseconds(status.st_ctime, status.st_ctime_nsec),
                attributes,
            )
        };
        let recent = [mtime_ns, ctime_ns]
            .iter()
            .any(|time| time.abs_diff(now_ns) <= TICK_NS);
        let stability = if recent {
            Stability::Recent
        } else {
            Stability::Settled
        };
        let version = Version::of_numbers(&[
            inode,
            size,
            mtime_ns.cast_unsigned(),
            ctime_ns.cast_unsigned(),
        ]);
        Entry {
            kind,
            size,
            mtime_ns,
            attributes,
            version,
            stability,
            hash: None,
        }
    }

    fn fsync(&self, path: &TreePath) -> io::Result<()> {
        let Err(error) = self
            .open(path, OFlag::empty())
            .and_then(|file| file.sync_all())
        else {
            return Ok(());
        };
        match error.raw_os_error().map(Errno::from_raw) {
            Some(Errno::EACCES) => Ok(unistd::syncfs(&self.dir)?),
            // Links are synced with their directory, and some filesystems cannot sync a directory.
            Some(Errno::ELOOP | Errno::EINVAL | Errno::ENXIO | Errno::EOPNOTSUPP) => Ok(()),
            _ => if_exists::<()>(Err(error))
                .map(drop)
                .map_err(|e| io::Error::new(e.kind(), format!("cannot sync {path}: {e}"))),
        }
    }
}

/// `O_NONBLOCK` keeps a FIFO in place of a file from blocking the call.
fn open_at(dir: &File, name: &[u8], flags: OFlag) -> io::Result<File> {
    let flags = flags | OFlag::O_NOFOLLOW | OFlag::O_CLOEXEC | OFlag::O_NONBLOCK | OFlag::O_NOCTTY;
    Ok(
        fcntl::openat(dir, name, flags, Mode::from_bits_truncate(0o666))
            .map_err(name_error)?
            .into(),
    )
}

fn name_error(errno: Errno) -> io::Error {
    match errno {
        Errno::EINVAL | Errno::EILSEQ => io::Error::new(
            ErrorKind::InvalidFilename,
            "the filesystem does not allow this name",
        ),
        _ => errno.into(),
    }
}

fn if_exists<T>(result: io::Result<T>) -> io::Result<Option<T>> {
    match result {
        Err(e)
            if matches!(
                e.kind(),
                ErrorKind::NotFound | ErrorKind::NotADirectory | ErrorKind::InvalidFilename
            ) =>
        {
            Ok(None)
        }
        result => result.map(Some),
    }
}

/// Returns whether an optional change of metadata was permitted.
fn if_permitted(result: io::Result<()>) -> io::Result<bool> {
    match result {
        Err(e)
            if matches!(
                e.kind(),
                ErrorKind::PermissionDenied | ErrorKind::Unsupported | ErrorKind::InvalidInput
            ) =>
        {
            Ok(false)
        }
        result => result.map(|()| true),
    }
}

fn apply_attributes(file: &File, attributes: Attributes) -> io::Result<()> {
    let current = file.metadata()?;
    let has_owner = match attributes.owner {
        Some((user, group)) => {
            (user, group) == (current.uid(), current.gid())
                || if_permitted(fchown(file, Some(user), Some(group)))?
        }
        None => false,
    };
    if let Some((_, group)) = attributes.owner.filter(|_| !has_owner) {
        // Otherwise the group's rights would go to the runner's own group.
        if_permitted(fchown(file, None, Some(group)))?;
    }
    let Some(mut mode) = attributes.mode else {
        return Ok(());
    };
    if !has_owner && !current.is_dir() {
        mode &= 0o1777;
    }
    // An unprivileged mirror must not lock itself out.
    if !unistd::geteuid().is_root() {
        mode |= if current.is_dir() { 0o700 } else { 0o400 };
    }
    if mode != current.mode() & 0o7777 || mode & 0o6000 != 0 {
        if_permitted(file.set_permissions(Permissions::from_mode(mode)))?;
    }
    Ok(())
}

fn write_content(file: &File, upload: &Upload, content: &mut dyn Sparse) -> io::Result<()> {
    let capacity = upload
        .size
        .saturating_sub(upload.offset)
        .saturating_add(1)
        .min(BUFFER_BYTES);
    let mut buffer = vec![0; usize::try_from(capacity).expect("at most a mebibyte")];
    let (mut position, mut written, mut flushed) = (upload.offset, upload.offset, upload.offset);
    loop {
        position += content.skip_hole(u64::MAX)?;
        let count = content.read(&mut buffer)?;
        if count == 0 {
            return if written == position {
                Ok(())
            } else {
                file.write_all_at(&[0], position - 1)
            };
        }
        for extent in sparse::extents(position, &buffer[..count]) {
            written = position + extent.end as u64;
            file.write_all_at(&buffer[extent.clone()], position + extent.start as u64)?;
        }
        position += count as u64;
        if position - flushed >= BUFFER_BYTES {
            // This advice starts writeback, so the disk works while the source is read.
            let (start, length) = (flushed.cast_signed(), (position - flushed).cast_signed());
            let _ =
                fcntl::posix_fadvise(file, start, length, PosixFadviseAdvice::POSIX_FADV_DONTNEED);
            flushed = position;
        }
    }
}

fn write_link(dir: &File, name: &[u8], upload: &Upload, content: &mut dyn Read) -> io::Result<()> {
    let mut target = Vec::new();
    content.take(1 << 16).read_to_end(&mut target)?;
    if_exists(unlink(dir, name))?;
    unistd::symlinkat(&target[..], dir, name).map_err(|errno| match errno {
        Errno::EPERM | Errno::EOPNOTSUPP | Errno::ENOSYS => io::Error::new(
            ErrorKind::Unsupported,
            "the filesystem has no symbolic links",
        ),
        _ => errno.into(),
    })?;
    if let Some((user, group)) = upload.attributes.owner {
        let result = unistd::fchownat(
            dir,
            name,
            Some(user.into()),
            Some(group.into()),
            AtFlags::AT_SYMLINK_NOFOLLOW,
        );
        if_permitted(result.map_err(Into::into))?;
    }
    Ok(())
}

fn unlink(dir: &File, name: &[u8]) -> io::Result<()> {
    Ok(unistd::unlinkat(dir, name, UnlinkatFlags::NoRemoveDir)?)
}

impl Remote for Directory {
    fn capabilities(&self) -> Capabilities {
        Capabilities::default()
    }

    fn begin(&self) -> io::Result<()> {
        self.end();
        match self.root() {
            Err(error) if error.kind() == ErrorKind::NotFound => {}
            root => *self.pinned.lock() = Some(root?),
        }
        Ok(())
    }

    fn end(&self) {
        *self.pinned.lock() = None;
    }

    fn accepts(&self, path: &TreePath, _: Kind) -> io::Result<()> {
        let windows = self.pinned.lock().as_ref().is_some_and(|root| root.windows);
        let illegal = |byte: &u8| *byte < b' ' || b"\"*:<>?\\|".contains(byte);
        if windows && (path.name().iter().any(illegal) || str::from_utf8(path.name()).is_err()) {
            return Err(name_error(Errno::EINVAL));
        }
        Ok(())
    }

    fn list(&self, path: &TreePath) -> io::Result<Vec<(Vec<u8>, Entry)>> {
        let root = self.root()?;
        let (dir, names) = root.names(path)?;
        let (mut entries, mut vanished) = (Vec::new(), SortedSet::new());
        let unknown = Entry::new(Kind::Special, 0, Version::default());
        for name in names {
            match if_exists(root.entry(&dir, &name)) {
                Ok(Some(entry)) => entries.push((name, entry)),
                Ok(None) => drop(vanished.insert(name)),
                Err(error) if is_fatal(&error) => return Err(error),
                Err(_) => entries.push((name, unknown)),
            }
        }
        // A name that is still listed was not removed in between.
        if !vanished.is_empty() {
            for name in root
                .names(path)?
                .1
                .into_iter()
                .filter(|it| vanished.contains(it))
            {
                let entry = root.entry(&dir, &name).unwrap_or(unknown);
                entries.push((name, entry));
            }
        }
        Ok(entries)
    }

    fn stat(&self, path: &TreePath) -> io::Result<Option<Entry>> {
        if_exists(self.root().and_then(|root| {
            let (dir, name) = root.locate(path)?;
            root.entry(&dir, name)
        }))
    }

    fn read(&self, path: &TreePath, entry: &Entry, offset: u64) -> io::Result<Box<dyn Read + '_>> {
        Ok(self.read_sparse(path, entry, offset)?)
    }

    fn read_sparse(
        &self,
        path: &TreePath,
        entry: &Entry,
        offset: u64,
    ) -> io::Result<Box<dyn Sparse + '_>> {
        let (dir, name) = self.root()?.locate(path)?;
        if entry.kind == Kind::Symlink {
            return Ok(Box::new(Dense(io::Cursor::new(
                fcntl::readlinkat(&dir, name)?.into_vec(),
            ))));
        }
        let file = open_at(&dir, name, OFlag::O_RDONLY)?;
        let metadata = file.metadata()?;
        if !metadata.is_file() {
            return Err(changed());
        }
        Ok(Box::new(reader::Reader::new(file, &metadata, offset)))
    }

    fn write(&self, path: &TreePath, upload: &Upload, content: &mut dyn Read) -> io::Result<Entry> {
        self.write_sparse(path, upload, upload.size, &mut Dense(content))
    }

    fn stores_holes(&self) -> io::Result<bool> {
        Ok(!self.root()?.windows)
    }

    fn write_sparse(
        &self,
        path: &TreePath,
        upload: &Upload,
        _: u64,
        content: &mut dyn Sparse,
    ) -> io::Result<Entry> {
        let root = self.root()?;
        let (dir, name) = root.locate(path)?;
        if upload.kind == Kind::Symlink {
            write_link(&dir, name, upload, content)?;
            return root.entry(&dir, name);
        }
        let create = || open_at(&dir, name, OFlag::O_WRONLY | OFlag::O_CREAT | OFlag::O_EXCL);
        let file = match if upload.offset == 0 {
            create()
        } else {
            open_at(&dir, name, OFlag::O_WRONLY)
        } {
            Err(error) if error.kind() == ErrorKind::AlreadyExists => {
                unlink(&dir, name).and_then(|()| create())?
            }
            opened => opened?,
        };
        if upload.offset > 0 {
            file.set_len(upload.offset)?;
        }
        write_content(&file, upload, content)?;
        apply_attributes(&file, upload.attributes)?;
        // No later write can produce a time from the precise clock again, provided that the filesystem stores it.
        let now = unix_time();
        let stamped = if_permitted(file.set_modified(SystemTime::UNIX_EPOCH + now))?;
        // Network filesystems report write errors at close.
        unistd::close(file)?;
        let entry = root.entry(&dir, name)?;
        let precise = stamped
            && u128::from(entry.mtime_ns.unsigned_abs()).abs_diff(now.as_nanos()) < 1000
            && entry.mtime_ns % 1_000_000 != 0;
        Ok(Entry {
            stability: if precise {
                Stability::Settled
            } else {
                Stability::Recent
            },
            ..entry
        })
    }

    fn create_dir(&self, path: &TreePath, attributes: Attributes) -> io::Result<()> {
        if path.is_root() {
            fs::create_dir_all(&self.path).map_err(|error| self.root_error("create", &error))?;
            // Ancestors that existed before may be unreadable.
            self.path
                .ancestors()
                .flat_map(File::open)
                .for_each(|dir| drop(dir.sync_all()));
            return self
                .begin()
                .and_then(|()| self.set_attributes(path, attributes));
        }
        let (dir, name) = self.root()?.locate(path)?;
        let mode = Mode::from_bits_truncate(attributes.mode.unwrap_or(0o777) | 0o700);
        stat::mkdirat(&dir, name, mode).map_err(name_error)?;
        apply_attributes(&open_at(&dir, name, OFlag::O_DIRECTORY)?, attributes)
    }

    fn set_attributes(&self, path: &TreePath, attributes: Attributes) -> io::Result<()> {
        apply_attributes(&self.root()?.open(path, OFlag::O_RDONLY)?, attributes)
    }

    fn rename(&self, from: &TreePath, to: &TreePath, mode: Rename) -> io::Result<()> {
        let root = self.root()?;
        // Link and unlink would lose a file that a user saves over the source in between.
        let from_is_private = from.is_control();
        let ((from_dir, from), (to_dir, to)) = (root.locate(from)?, root.locate(to)?);
        let replace = || fcntl::renameat(&from_dir, from, &to_dir, to).map_err(name_error);
        let flags = match mode {
            Rename::Replace => return replace(),
            Rename::NoReplace => fcntl::RenameFlags::RENAME_NOREPLACE,
            Rename::Exchange => fcntl::RenameFlags::RENAME_EXCHANGE,
        };
        match fcntl::renameat2(&from_dir, from, &to_dir, to, flags).map_err(io::Error::from) {
            Err(error)
                if matches!(
                    error.kind(),
                    ErrorKind::InvalidInput | ErrorKind::Unsupported
                ) => {}
            result => return result,
        }
        // NFS and old kernels have no rename flags, and FAT has no hard links either.
        if mode == Rename::Exchange {
            return Err(ErrorKind::Unsupported.into());
        }
        if if_exists(root.entry(&to_dir, to))?.is_some() {
            return Err(ErrorKind::AlreadyExists.into());
        }
        if !from_is_private {
            return replace();
        }
        match unistd::linkat(&from_dir, from, &to_dir, to, AtFlags::empty()) {
            Ok(()) => unlink(&from_dir, from),
            Err(Errno::EEXIST) => Err(ErrorKind::AlreadyExists.into()),
            Err(_) => replace(),
        }
    }

    fn remove_file(&self, path: &TreePath) -> io::Result<()> {
        let (dir, name) = self.root()?.locate(path)?;
        unlink(&dir, name)
    }

    fn remove_dir(&self, path: &TreePath) -> io::Result<()> {
        let (dir, name) = self.root()?.locate(path)?;
        Ok(unistd::unlinkat(&dir, name, UnlinkatFlags::RemoveDir)?)
    }

    fn xattrs(&self, path: &TreePath) -> io::Result<Xattrs> {
        let root = self.root()?;
        if root.windows {
            return Ok(Xattrs::new());
        }
        xattrs::read(&root.open(path, OFlag::O_RDONLY)?)
    }

    fn set_xattr(&self, path: &TreePath, name: &[u8], value: Option<&[u8]>) -> io::Result<()> {
        let root = self.root()?;
        if root.windows {
            return Err(ErrorKind::Unsupported.into());
        }
        xattrs::set(&root.open(path, OFlag::O_RDONLY)?, name, value)
    }

    fn inode(&self, path: &TreePath) -> io::Result<Option<Inode>> {
        let root = self.root()?;
        let it = root.open(path, OFlag::O_PATH)?.metadata()?;
        Ok((!root.windows)
            .then(|| Inode::new(it.ino(), it.nlink(), it.blocks().saturating_mul(512))))
    }

    fn link(&self, from: &TreePath, to: &TreePath) -> io::Result<()> {
        let root = self.root()?;
        let ((from_dir, from), (to_dir, to)) = (root.locate(from)?, root.locate(to)?);
        Ok(unistd::linkat(
            &from_dir,
            from,
            &to_dir,
            to,
            AtFlags::empty(),
        )?)
    }

    fn space(&self) -> io::Result<Option<Space>> {
        let it = statvfs::fstatvfs(&self.root()?.dir)?;
        let bytes = |blocks: u64| blocks.saturating_mul(it.fragment_size());
        // Some FUSE filesystems report nothing.
        Ok((it.blocks() > 0).then(|| Space::new(bytes(it.blocks_available()), bytes(it.blocks()))))
    }

    fn has_weak_versions(&self) -> bool {
        self.pinned.lock().as_ref().is_some_and(|root| root.windows)
    }

    fn sync(&self, paths: &[TreePath]) -> io::Result<()> {
        let root = self.root()?;
        if root.has_syncfs && paths.len() >= SYNCFS_PATHS {
            return Ok(unistd::syncfs(&root.dir)?);
        }
        let all: SortedSet<_> = paths
            .iter()
            .cloned()
            .chain(paths.iter().filter_map(TreePath::parent))
            .collect();
        parallel::map(8, &Vec::from_iter(all), |path| root.fsync(path))
            .into_iter()
            .collect()
    }
}
