//! Reads and writes the files of a disk cache. Nothing is synced, because a torn page fails its checksum.

use std::fs::{DirBuilder, File, OpenOptions};
use std::io;
use std::os::fd::AsRawFd as _;
use std::os::unix::fs::{DirBuilderExt as _, FileExt as _, MetadataExt as _, OpenOptionsExt as _};
use std::path::{Path, PathBuf};
use std::time::{Duration, SystemTime};

use bytes::Bytes;
use nix::unistd::geteuid;
use polyfs_schema::disk_cache::{CacheRange, TABLE_BYTES};
use polyfs_store::disk::Space;

use super::usage::{EntryName, Usage, allocated_bytes, bucket_path};
use crate::disk::space_at;

/// A hit updates its entry's mtime, which orders eviction, at most this often.
const TOUCH_INTERVAL: Duration = Duration::from_secs(60);
/// The cache leaves this much of its filesystem free, or a tenth if that is less.
const RESERVE_BYTES_MAX: u64 = 2 << 30;
/// Backup programs skip a directory whose `CACHEDIR.TAG` starts with this.
const TAG: &[u8] = b"Signature: 8a477f597d28d172789f06886806bc55\n";

/// While a cache directory has this file, nothing is stored there. An agent with a disk key creates it.
const DISABLED: &str = "polyfs-cache-disabled";

/// This user's subdirectory of a cache directory. Any number of processes may share it.
#[derive(Debug)]
pub struct CacheDirectory {
    path: PathBuf,
    size_bytes: u64,
}

/// The subdirectory, opened and checked for one operation, because it may be deleted or replaced at any time.
struct Root {
    _descriptor: File,
    /// Leads through the descriptor.
    path: PathBuf,
}

impl Root {
    fn open(path: &Path) -> io::Result<Self> {
        let descriptor = File::options()
            .read(true)
            .custom_flags(libc::O_DIRECTORY | libc::O_NOFOLLOW)
            .open(path)?;
        let metadata = descriptor.metadata()?;
        if metadata.uid() != geteuid().as_raw() || metadata.mode() & 0o077 != 0 {
            return Err(io::Error::other(format!(
                "{} must belong to this user and have mode 0700; remove it, or choose another directory",
                path.display()
            )));
        }
        Ok(Self {
            path: format!("/proc/self/fd/{}", descriptor.as_raw_fd()).into(),
            _descriptor: descriptor,
        })
    }

    fn create(path: &Path) -> io::Result<Self> {
        match Self::open(path) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => {
                create_directory(path)?;
                let root = Self::open(path)?;
                create_file(&root.path.join("CACHEDIR.TAG"))?.write_all_at(TAG, 0)?;
                Ok(root)
            }
            result => result,
        }
    }

    fn usage_file(&self) -> io::Result<File> {
        create_file(&self.path.join("usage"))
    }
}

fn file_options() -> OpenOptions {
    let mut options = File::options();
    options
        .read(true)
        .mode(0o600)
        .custom_flags(libc::O_NOFOLLOW | libc::O_NONBLOCK);
    options
}

fn create_file(path: &Path) -> io::Result<File> {
    file_options()
        .write(true)
        .create(true)
        .truncate(false)
        .open(path)
}

fn create_directory(path: &Path) -> io::Result<()> {
    DirBuilder::new().recursive(true).mode(0o700).create(path)
}

/// The most that a cache of `used` bytes may hold without taking the filesystem's reserve.
pub(super) fn space_limit(space: Space, used: u64) -> u64 {
    match space.total {
        0 => u64::MAX,
        total => used
            .saturating_add(space.free)
            .saturating_sub(RESERVE_BYTES_MAX.min(total / 10)),
    }
}

impl CacheDirectory {
    /// A cache of at most `size_bytes` in `parent`, an absolute path. It does not access the disk.
    #[must_use]
    pub fn new(parent: &Path, size_bytes: u64) -> Self {
        Self {
            path: parent.join(format!("polyfs-cache-{}", geteuid())),
            size_bytes,
        }
    }

    /// The subdirectory that holds all of the cache's files.
    #[must_use]
    pub fn path(&self) -> &Path {
        &self.path
    }

    /// Creates the directory if it is missing.
    ///
    /// # Errors
    /// If it is not writable, or other users have access to it. A full disk is no error.
    pub fn prepare(&self) -> io::Result<()> {
        match Root::create(&self.path).and_then(|root| root.usage_file()) {
            Err(error) if matches!(error.raw_os_error(), Some(libc::ENOSPC | libc::EDQUOT)) => {
                Ok(())
            }
            result => result.map(drop),
        }
    }

    pub(super) fn read(&self, range: &CacheRange) -> Option<Bytes> {
        let root = Root::open(&self.path).ok()?;
        let file = file_options()
            .open(EntryName::of(range.key()).path(&root.path))
            .ok()?;
        let data = range.decode(|bytes| {
            let mut buffer = vec![0; bytes.len()];
            file.read_exact_at(&mut buffer, bytes.start as u64).ok()?;
            Some(buffer.into())
        })?;
        let age = file.metadata().ok()?.modified().ok()?.elapsed().ok();
        if age.is_none_or(|age| age >= TOUCH_INTERVAL) {
            let _ = file.set_modified(SystemTime::now());
        }
        Some(data)
    }

    pub(super) fn write(&self, range: &CacheRange, data: Bytes) -> io::Result<()> {
        let is_enabled = !self.path.with_file_name(DISABLED).exists();
        let Some(writes) = range.encode(data).filter(|_| is_enabled) else {
            return Ok(());
        };
        let (name, data_bytes) = (EntryName::of(range.key()), writes[0].1.len());
        self.update(|root, usage| {
            let needed = (data_bytes.next_multiple_of(TABLE_BYTES) + TABLE_BYTES) as u64;
            let limit = self
                .size_bytes
                .min(space_limit(space_at(root)?, usage.total()));
            usage.shrink_to(limit.saturating_sub(needed))?;
            if limit < needed {
                return Err(io::ErrorKind::StorageFull.into());
            }
            create_directory(&bucket_path(root, name.bucket()))?;
            let file = create_file(&name.path(root))?;
            let before = allocated_bytes(&file.metadata()?);
            let result = writes
                .iter()
                .try_for_each(|(offset, bytes)| file.write_all_at(bytes, *offset as u64));
            // Some filesystems report new blocks late. The next scan corrects an overestimate.
            let growth = allocated_bytes(&file.metadata()?).saturating_sub(before);
            usage.add(name.bucket(), growth.max(data_bytes as u64));
            result
        })
    }

    /// Corrects a bucket's counter, and applies the size limit.
    pub(super) fn recount(&self, bucket: usize) -> io::Result<()> {
        self.update(|_, usage| {
            usage.recount(bucket)?;
            usage.shrink_to(self.size_bytes)
        })
    }

    fn update(
        &self,
        change: impl FnOnce(&Path, &mut Usage<'_>) -> io::Result<()>,
    ) -> io::Result<()> {
        let root = Root::create(&self.path)?;
        let mut usage = Usage::lock(&root.path, root.usage_file()?)?;
        let result = change(&root.path, &mut usage);
        result.and(usage.save())
    }
}
