//! A directory and its files, on the host's filesystem.
//!
//! Owns the system calls behind the store's seam to disks. O_DIRECT is a wish: a filesystem that refuses it (at open,
//! or at the first access as some network filesystems do) gets the same file without. Deliberately has no cache and
//! no queue of its own: all system calls are made on the caller's thread.

use std::fs::{self, File, OpenOptions};
use std::io;
use std::os::fd::{AsRawFd, RawFd};
use std::os::unix::fs::{FileExt, OpenOptionsExt};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Instant;

use nix::sys::statfs;
use nix::sys::statvfs::{fstatvfs, statvfs};
use nix::unistd::{SysconfVar, sysconf};
use polyfs_store::aligned::AlignedBuffer;
use polyfs_store::disk::{Dir, Disk, DiskError, OpenMode, Space};
use polyfs_store::encryption::{FileCipher, StoreCipher};

use crate::database_dir;
use crate::errno::disk_error;
use crate::filesystem::{Limitations, is_unsupported};
use crate::headroom::{Headroom, is_own_filesystem};
use crate::write_pacer::{self, WritePacer};

/// What O_DIRECT asks of offsets, lengths and buffers, in bytes.
const DIRECT_ALIGNMENT: usize = 4096;
/// Zeros written per call where the filesystem has no fallocate, in bytes.
const ZEROS_BYTES: usize = 1 << 20;
/// The mode of fallocate(2) that frees a range.
pub(crate) const PUNCH_HOLE: libc::c_int = libc::FALLOC_FL_PUNCH_HOLE | libc::FALLOC_FL_KEEP_SIZE;

/// One directory of the host, flat. Cheap to clone.
#[derive(Clone, Debug)]
pub struct TokioDir {
    inner: Arc<Inner>,
    limitations: Limitations,
    headroom_bytes: u64,
    /// Holds the log and the database.
    database: Option<Arc<Self>>,
    cipher: Option<StoreCipher>,
}

#[derive(Debug)]
struct Inner {
    path: PathBuf,
    /// `None` if each sync opens the directory.
    handle: Option<File>,
    pacer: Arc<WritePacer>,
}

/// One open file of the host.
#[derive(Debug)]
pub struct FileDisk {
    is_on_btrfs: bool,
    file: File,
    name: String,
    direct: AtomicBool,
    cipher: FileCipher,
    pacer: Arc<WritePacer>,
}

impl TokioDir {
    /// Opens a directory, creating it (and its parents) if it is not there.
    ///
    /// # Errors
    /// When it can't be created or opened.
    pub fn open(path: &Path) -> Result<Self, DiskError> {
        let name = path.display().to_string();
        let failed = |error: io::Error| disk_error(&error, &name, 0);
        fs::create_dir_all(path).map_err(failed)?;
        let handle = Some(File::open(path).map_err(failed)?);
        let path = path.to_owned();
        Ok(Self {
            limitations: Limitations::default(),
            headroom_bytes: 0,
            database: None,
            cipher: None,
            inner: Arc::new(Inner {
                path,
                handle,
                pacer: Arc::default(),
            }),
        })
    }

    /// Closes the directory's descriptor, so that its disk can be unmounted while no file is open.
    #[must_use]
    pub fn without_descriptor(mut self) -> Self {
        self.inner = Arc::new(Inner {
            path: self.inner.path.clone(),
            handle: None,
            pacer: Arc::clone(&self.inner.pacer),
        });
        self
    }

    /// Opens a node's data directory, which the caller has locked. Turns off copy-on-write where that is possible, and logs a
    /// warning for each feature that the filesystem lacks.
    ///
    /// # Errors
    /// When it can't be created, opened or synced.
    pub fn open_data_dir(path: &Path) -> Result<Self, DiskError> {
        let mut dir = Self::open(path)?;
        dir.limitations = Limitations::prepare(path, &dir.list()?);
        // Files may have been replaced: a power cut must not bring the old ones back.
        dir.sync()?;
        Ok(dir)
    }

    /// Sets [`Dir::headroom_bytes`], which is otherwise 0, from the filesystem's current size. The margin that
    /// [`Dir::space`] hides on a copy-on-write filesystem counts towards it.
    ///
    /// # Errors
    /// When that size can't be read.
    pub fn with_headroom(mut self, headroom: Headroom) -> Result<Self, DiskError> {
        let is_shared = !is_own_filesystem(&self.inner.path);
        let total = self.space()?.total;
        let margin = self.limitations.margin_bytes(total);
        self.headroom_bytes = headroom.bytes(total, is_shared).saturating_sub(margin);
        Ok(self)
    }

    /// Opens a stopped node's data directory, together with its database directory.
    ///
    /// # Errors
    /// When one cannot be opened, or they do not belong together.
    pub fn open_stopped(path: &Path) -> Result<Self, DiskError> {
        database_dir::check(path).map_err(|error| DiskError::Failed(error.to_string()))?;
        let database = database_dir::linked(path).map(|it| Self::open(&it));
        Ok(Self::open(path)?.with_database(database.transpose()?))
    }

    /// Keeps the log and the database in another directory.
    #[must_use]
    pub fn with_database(mut self, database: Option<Self>) -> Self {
        self.database = database.map(Arc::new);
        self
    }

    /// Encrypts the store's files, including those in the database directory.
    #[must_use]
    pub fn with_cipher(mut self, cipher: Option<StoreCipher>) -> Self {
        self.cipher = cipher;
        self
    }

    fn holder_of(&self, name: &str) -> &Inner {
        let database = self
            .database
            .as_deref()
            .filter(|_| database_dir::holds(name));
        &database.unwrap_or(self).inner
    }

    /// Lowers [`Dir::headroom_bytes`] to at most `bytes`.
    pub fn limit_headroom(&mut self, bytes: u64) {
        self.headroom_bytes = self.headroom_bytes.min(bytes);
    }

    fn path_of(&self, name: &str) -> PathBuf {
        assert!(
            !name.is_empty() && !name.contains('/') && !name.starts_with('.'),
            "names in a data directory are plain and not hidden: {name:?}"
        );
        self.holder_of(name).path.join(name)
    }

    fn failed(&self, error: &io::Error) -> DiskError {
        disk_error(error, &self.inner.path.display().to_string(), 0)
    }
}

impl Dir for TokioDir {
    type Disk = FileDisk;

    fn open(&self, name: &str, mode: OpenMode) -> Result<FileDisk, DiskError> {
        let path = self.path_of(name);
        let open = |flags| {
            OpenOptions::new()
                .read(true)
                .write(true)
                .create(mode.create)
                .truncate(false)
                .mode(0o600)
                .custom_flags(flags)
                .open(&path)
        };
        let (file, direct) = if mode.direct {
            match open(libc::O_DIRECT) {
                Err(error) if error.raw_os_error() == Some(libc::EINVAL) => (open(0), false),
                opened => (opened, true),
            }
        } else {
            (open(0), false)
        };
        Ok(FileDisk {
            is_on_btrfs: file.as_ref().is_ok_and(is_on_btrfs),
            file: file.map_err(|error| disk_error(&error, name, 0))?,
            name: name.to_owned(),
            direct: AtomicBool::new(direct),
            cipher: FileCipher::new(self.cipher.as_ref(), name),
            pacer: Arc::clone(&self.holder_of(name).pacer),
        })
    }

    fn list(&self) -> Result<Vec<String>, DiskError> {
        let mut names = Vec::new();
        for entry in fs::read_dir(&self.inner.path).map_err(|error| self.failed(&error))? {
            let entry = entry.map_err(|error| self.failed(&error))?;
            let kind = entry.file_type().map_err(|error| self.failed(&error))?;
            // A name that is not UTF-8, or hidden (the lock, an editor's leftovers), is none of the store's.
            if let Ok(name) = entry.file_name().into_string()
                && kind.is_file()
                && !name.starts_with('.')
            {
                names.push(name);
            }
        }
        if let Some(database) = &self.database {
            names.retain(|name| !database_dir::holds(name));
            names.extend(
                database
                    .list()?
                    .into_iter()
                    .filter(|name| database_dir::holds(name)),
            );
        }
        names.sort_unstable();
        Ok(names)
    }

    fn rename(&self, from: &str, to: &str) -> Result<(), DiskError> {
        fs::rename(self.path_of(from), self.path_of(to))
            .map_err(|error| disk_error(&error, from, 0))
    }

    fn remove(&self, name: &str) -> Result<(), DiskError> {
        fs::remove_file(self.path_of(name)).map_err(|error| disk_error(&error, name, 0))
    }

    fn sync(&self) -> Result<(), DiskError> {
        if let Some(database) = &self.database {
            database.sync()?;
        }
        let synced = match &self.inner.handle {
            Some(handle) => handle.sync_all(),
            None => File::open(&self.inner.path).and_then(|it| it.sync_all()),
        };
        synced.map_err(|error| self.failed(&error))
    }

    fn space(&self) -> Result<Space, DiskError> {
        let space = space_at(&self.inner.path).map_err(|error| self.failed(&error))?;
        Ok(self.limitations.usable(space))
    }

    fn headroom_bytes(&self) -> u64 {
        self.headroom_bytes
    }

    fn is_encrypted(&self) -> bool {
        self.cipher.is_some()
    }

    fn can_punch(&self) -> bool {
        !self.limitations.no_hole_punching
    }

    fn flaws(&self) -> Vec<polyfs_schema::diagnosis::FilesystemFlaw> {
        let mut flaws = self
            .database
            .as_ref()
            .map(|it| it.flaws())
            .unwrap_or_default();
        flaws.retain(|flaw| !self.limitations.flaws.contains(flaw));
        flaws.extend_from_slice(&self.limitations.flaws);
        flaws
    }

    fn database_dir(&self) -> Option<Arc<Self>> {
        self.database.clone()
    }
}

pub(crate) fn space_at(path: &Path) -> io::Result<Space> {
    let told = statvfs(path)?;
    let bytes = |blocks: u64| blocks.saturating_mul(told.fragment_size());
    Ok(Space {
        free: bytes(told.blocks_available()),
        total: bytes(told.blocks()),
    })
}

impl FileDisk {
    /// Runs a read or write; when the filesystem turns out to refuse O_DIRECT only now, does without from here on.
    fn transfer<T>(
        &self,
        offset: u64,
        memory: (*const u8, usize),
        mut call: impl FnMut(&File) -> io::Result<T>,
    ) -> Result<T, DiskError> {
        let direct = self.direct.load(Ordering::Relaxed);
        if direct {
            assert!(
                offset.is_multiple_of(DIRECT_ALIGNMENT as u64)
                    && memory.1.is_multiple_of(DIRECT_ALIGNMENT)
                    && memory.0.align_offset(DIRECT_ALIGNMENT) == 0,
                "direct access to {} is aligned: {} bytes at {offset} from {:p}",
                self.name,
                memory.1,
                memory.0
            );
        }
        let failed = |error: io::Error| disk_error(&error, &self.name, offset);
        match call(&self.file) {
            Err(error) if direct && error.raw_os_error() == Some(libc::EINVAL) => {
                clear_direct(self.file.as_raw_fd()).map_err(failed)?;
                self.direct.store(false, Ordering::Relaxed);
                call(&self.file).map_err(failed)
            }
            result => result.map_err(failed),
        }
    }

    fn write_stored(&self, offset: u64, bytes: &[u8]) -> Result<(), DiskError> {
        let memory = (bytes.as_ptr(), bytes.len());
        self.transfer(offset, memory, |file| file.write_all_at(bytes, offset))
    }

    fn write_paced(&self, mut offset: u64, mut bytes: &[u8]) -> Result<(), DiskError> {
        while !bytes.is_empty() {
            let grant = self.pacer.grant(Instant::now(), bytes.len());
            if grant.pauses {
                std::thread::sleep(write_pacer::PAUSE);
            }
            let (piece, rest) = bytes.split_at(grant.bytes);
            self.write_stored(offset, piece)?;
            (offset, bytes) = (offset + piece.len() as u64, rest);
        }
        Ok(())
    }

    /// Replaces fallocate: grows the file to `end` bytes by writing zeros, or leaves it as it was. Nothing else may extend the
    /// file meanwhile.
    fn extend_with_zeros(&self, end: u64) -> Result<(), DiskError> {
        let old = self.len()?;
        if end <= old {
            return Ok(());
        }
        let space = fstatvfs(&self.file).map_err(|error| self.failed(&error.into()))?;
        // A filesystem without a size has nothing to reserve.
        if space.blocks() == 0 {
            return self.set_len(end);
        }
        if space
            .blocks_available()
            .saturating_mul(space.fragment_size())
            < end - old
        {
            return Err(DiskError::Full);
        }
        let mut zeros = AlignedBuffer::new(ZEROS_BYTES);
        zeros.resize(ZEROS_BYTES);
        let [from, to] = [old, end].map(|at| at.next_multiple_of(DIRECT_ALIGNMENT as u64));
        let written = (from..to).step_by(ZEROS_BYTES).try_for_each(|offset| {
            let left = usize::try_from(to - offset).unwrap_or(ZEROS_BYTES);
            self.write_stored(offset, &zeros.as_slice()[..left.min(ZEROS_BYTES)])
        });
        self.set_len(if written.is_ok() { end } else { old })?;
        written
    }

    fn failed(&self, error: &io::Error) -> DiskError {
        disk_error(error, &self.name, 0)
    }
}

impl Disk for FileDisk {
    fn len(&self) -> Result<u64, DiskError> {
        Ok(self
            .file
            .metadata()
            .map_err(|error| self.failed(&error))?
            .len())
    }

    fn read_at(&self, offset: u64, buffer: &mut [u8]) -> Result<(), DiskError> {
        self.cipher.read(offset, buffer, &|offset, buffer| {
            let memory = (buffer.as_ptr(), buffer.len());
            self.transfer(offset, memory, |file| file.read_exact_at(buffer, offset))
        })
    }

    fn is_at_hand(&self, offset: u64, bytes: u64) -> bool {
        const PAGE: u64 = DIRECT_ALIGNMENT as u64;
        // Its first and its last byte stand for what lies between.
        let last = offset + bytes.saturating_sub(1);
        let fd = self.file.as_raw_fd();
        is_cached(fd, offset) && (last / PAGE == offset / PAGE || is_cached(fd, last))
    }

    fn write_at(&self, offset: u64, bytes: &[u8]) -> Result<(), DiskError> {
        let write = |stored: &[u8]| self.write_stored(offset, stored);
        self.cipher.write(offset, bytes, &write)
    }

    fn writes_blocks_alone(&self) -> bool {
        has_small_pages() && is_ext4_of_small_blocks(&self.file)
    }

    fn sync_data(&self) -> Result<(), DiskError> {
        self.file.sync_data().map_err(|error| self.failed(&error))
    }

    fn write_synced(&self, offset: u64, bytes: &[u8]) -> Result<(), DiskError> {
        self.pacer.on_commit(Instant::now(), bytes.len());
        if self.is_on_btrfs {
            // It commits its log tree twice for a direct write with RWF_DSYNC.
            self.write_at(offset, bytes)?;
            return self.sync_data();
        }
        self.cipher.write(offset, bytes, &|stored| {
            let memory = (stored.as_ptr(), stored.len());
            self.transfer(offset, memory, |file| write_through(file, offset, stored))
        })
    }

    fn write_behind(&self, offset: u64, bytes: &[u8]) -> Result<(), DiskError> {
        let write = |stored: &[u8]| self.write_paced(offset, stored);
        self.cipher.write(offset, bytes, &write)
    }

    fn set_len(&self, bytes: u64) -> Result<(), DiskError> {
        self.file
            .set_len(bytes)
            .map_err(|error| self.failed(&error))
    }

    fn allocate(&self, offset: u64, bytes: u64) -> Result<(), DiskError> {
        match fallocate(self.file.as_raw_fd(), 0, offset, bytes) {
            _ if bytes == 0 => Ok(()),
            Err(error) if is_unsupported(&error) => self.extend_with_zeros(offset + bytes),
            done => done.map_err(|error| disk_error(&error, &self.name, offset)),
        }
    }

    fn punch(&self, offset: u64, bytes: u64) -> Result<(), DiskError> {
        match fallocate(self.file.as_raw_fd(), PUNCH_HOLE, offset, bytes) {
            _ if bytes == 0 => Ok(()),
            Err(error) if is_unsupported(&error) => Err(DiskError::Full),
            done => done.map_err(|error| disk_error(&error, &self.name, offset)),
        }
    }
}

/// A larger page would hold blocks of both buffered and direct writes. If one dirties the page during the other, the kernel
/// cannot invalidate it, and fails the file's next sync with EIO.
fn has_small_pages() -> bool {
    let bytes = sysconf(SysconfVar::PAGE_SIZE).ok().flatten();
    bytes.is_some_and(|bytes| usize::try_from(bytes) == Ok(DIRECT_ALIGNMENT))
}

/// ext4 remembers for each of its blocks whether it is dirty. Others may remember it for a folio (XFS before Linux 6.6).
fn is_ext4_of_small_blocks(file: &File) -> bool {
    statfs::fstatfs(file).is_ok_and(|told| {
        let blocks = usize::try_from(told.block_size()).unwrap_or(usize::MAX);
        told.filesystem_type() == statfs::EXT4_SUPER_MAGIC && blocks <= DIRECT_ALIGNMENT
    })
}

fn is_on_btrfs(file: &File) -> bool {
    statfs::fstatfs(file).is_ok_and(|it| it.filesystem_type() == statfs::BTRFS_SUPER_MAGIC)
}

/// Whether the page cache holds a byte of a file. Where the filesystem can't say, it is taken to.
#[expect(unsafe_code, reason = "the standard library has no preadv2")]
fn is_cached(fd: RawFd, offset: u64) -> bool {
    let Ok(offset) = libc::off_t::try_from(offset) else {
        return true;
    };
    let mut byte = 0_u8;
    let into = libc::iovec {
        iov_base: (&raw mut byte).cast(),
        iov_len: 1,
    };
    // SAFETY: `into` is one piece of one byte that outlives the call; an invalid descriptor would only give an error.
    let read = unsafe { libc::preadv2(fd, &raw const into, 1, offset, libc::RWF_NOWAIT) };
    read >= 0 || io::Error::last_os_error().kind() != io::ErrorKind::WouldBlock
}

/// Writes and syncs in one call (RWF_DSYNC): the kernel writes through the disk's cache where it can, instead of emptying
/// that cache afterwards. A kernel that knows no such writes (before Linux 4.7, or another's under that name) does it in two.
fn write_through(file: &File, offset: u64, bytes: &[u8]) -> io::Result<()> {
    let mut written = 0;
    while written < bytes.len() {
        match write_some_through(file.as_raw_fd(), offset + written as u64, &bytes[written..]) {
            Ok(0) => return Err(io::ErrorKind::WriteZero.into()),
            Ok(more) => written += more,
            Err(error) if error.kind() == io::ErrorKind::Interrupted => {}
            Err(error) if matches!(error.raw_os_error(), Some(libc::EOPNOTSUPP | libc::ENOSYS)) => {
                file.write_all_at(&bytes[written..], offset + written as u64)?;
                return file.sync_data();
            }
            Err(error) => return Err(error),
        }
    }
    Ok(())
}

#[expect(unsafe_code, reason = "the standard library has no pwritev2")]
fn write_some_through(fd: RawFd, offset: u64, bytes: &[u8]) -> io::Result<usize> {
    let offset =
        libc::off_t::try_from(offset).map_err(|_| io::Error::from_raw_os_error(libc::EFBIG))?;
    let from = libc::iovec {
        iov_base: bytes.as_ptr().cast_mut().cast(),
        iov_len: bytes.len(),
    };
    // SAFETY: `from` is one piece of memory that is only read and outlives the call; an invalid descriptor would only
    // give an error.
    let written = unsafe { libc::pwritev2(fd, &raw const from, 1, offset, libc::RWF_DSYNC) };
    usize::try_from(written).map_err(|_| io::Error::last_os_error())
}

#[expect(unsafe_code, reason = "the standard library has no fallocate")]
pub(crate) fn fallocate(fd: RawFd, mode: libc::c_int, offset: u64, bytes: u64) -> io::Result<()> {
    let too_large = |_| io::Error::from_raw_os_error(libc::EFBIG);
    let offset = libc::off_t::try_from(offset).map_err(too_large)?;
    let bytes = libc::off_t::try_from(bytes).map_err(too_large)?;
    loop {
        // SAFETY: plain integers; an invalid descriptor would only give an error.
        if unsafe { libc::fallocate(fd, mode, offset, bytes) } == 0 {
            return Ok(());
        }
        let error = io::Error::last_os_error();
        if error.kind() != io::ErrorKind::Interrupted {
            return Err(error);
        }
    }
}

#[expect(unsafe_code, reason = "the standard library has no fcntl")]
fn clear_direct(fd: RawFd) -> io::Result<()> {
    // SAFETY: reads the status flags of a descriptor; an invalid one would only give an error.
    let flags = unsafe { libc::fcntl(fd, libc::F_GETFL) };
    if flags < 0 {
        return Err(io::Error::last_os_error());
    }
    // SAFETY: sets the status flags of a descriptor from a plain integer.
    if unsafe { libc::fcntl(fd, libc::F_SETFL, flags & !libc::O_DIRECT) } < 0 {
        return Err(io::Error::last_os_error());
    }
    Ok(())
}
