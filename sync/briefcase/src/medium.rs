//! The storage under a briefcase. It needs only what FAT offers: no rename, link, permission or timestamp.

use std::fs::{self, File, TryLockError};
use std::io::{self, ErrorKind, Read, Seek, Write as _};
use std::path::Path;
use std::time::Duration;

use nix::dir::Dir;
use nix::errno::Errno;
use nix::fcntl::{OFlag, openat};
use nix::sys::stat::Mode;
use nix::sys::statvfs::fstatvfs;
use nix::unistd::{UnlinkatFlags, unlinkat};

const LOCK: &str = "lock";
/// What is written before the key.
const FIRST_MANIFESTS: &[&str] = &["00000001", "00000001.ok", "00000002", "00000002.ok"];
/// umount(8) returns before the mount has saved and unlocked, so the next command waits a little.
const LOCK_ATTEMPTS: u32 = 60;
const LOCK_PAUSE: Duration = Duration::from_millis(50);
/// Prefixes of the names that operating systems put on an empty stick.
const SYSTEM_NAMES: &[&str] = &[
    "lost+found",
    "System Volume Information",
    "$RECYCLE.BIN",
    ".Trash",
    ".Spotlight",
    ".fseventsd",
    ".DS_Store",
];

/// A directory of the briefcase.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Area {
    Root,
    Manifests,
    Packs,
}

impl Area {
    fn prefix(self) -> &'static str {
        match self {
            Self::Root => "",
            Self::Manifests => "manifests/",
            Self::Packs => "packs/",
        }
    }

    /// The error for a file that fails verification.
    pub(crate) fn damaged(self, name: &str) -> io::Error {
        let message = format!(
            "{}{name} is damaged or missing; `polyfs briefcase verify DIR --repair` keeps all that is intact",
            self.prefix()
        );
        io::Error::new(ErrorKind::InvalidData, message)
    }
}

/// The capacity of a medium.
#[derive(Clone, Copy, Debug, Default)]
pub struct Space {
    /// Its size.
    pub total_bytes: u64,
    /// The space that this user may still fill.
    pub free_bytes: u64,
    /// The unit of allocation.
    pub block_bytes: u64,
}

pub(crate) trait Source: Read + Seek + Send {}

impl<T: Read + Seek + Send> Source for T {}

/// Files that are written once.
pub(crate) trait Medium: Send + Sync {
    fn is_writable(&self) -> bool;
    /// The names in lower case, since FAT may change it.
    fn list(&self, area: Area) -> io::Result<Vec<String>>;
    fn open(&self, area: Area, name: &str) -> io::Result<Box<dyn Source>>;
    /// Writes and syncs a new file. Its name is durable after [`Self::sync`]. A failure may leave part of it.
    fn create(&self, area: Area, name: &str, bytes: &[u8]) -> io::Result<()>;
    /// Removes a file if it exists.
    fn remove(&self, area: Area, name: &str) -> io::Result<()>;
    fn sync(&self, area: Area) -> io::Result<()>;
    fn space(&self) -> io::Result<Space>;

    /// Reads up to `limit` bytes. A missing file reads as empty.
    fn read(&self, area: Area, name: &str, limit: u64) -> io::Result<Vec<u8>> {
        let mut bytes = Vec::new();
        match self.open(area, name) {
            Err(error) if error.kind() == ErrorKind::NotFound => 0,
            file => file?.take(limit).read_to_end(&mut bytes)?,
        };
        Ok(bytes)
    }
}

/// A briefcase's directory, locked against other processes.
///
/// It uses descriptors, so it never writes to another stick that appears at the same path.
pub struct Folder {
    directories: [File; 3],
    writable: bool,
    _lock: Option<File>,
}

impl Folder {
    /// Fails unless `path` is missing or an empty directory.
    pub fn check_unused(path: &Path) -> io::Result<()> {
        if has_key(path)? {
            return Err(io::Error::new(
                ErrorKind::AlreadyExists,
                "it is already a briefcase",
            ));
        }
        if is_unfinished(path) {
            return Ok(());
        }
        let entries = match fs::read_dir(path) {
            Err(error) if error.kind() == ErrorKind::NotFound => return Ok(()),
            entries => entries?,
        };
        for entry in entries {
            let name = entry?.file_name();
            if !SYSTEM_NAMES
                .iter()
                .any(|system| name.to_string_lossy().starts_with(system))
            {
                let message = "the directory is not empty, and its files would not be encrypted; name a new directory";
                return Err(io::Error::new(ErrorKind::DirectoryNotEmpty, message));
            }
        }
        Ok(())
    }

    pub(crate) fn init(path: &Path) -> io::Result<Self> {
        Self::check_unused(path)?;
        for area in [Area::Manifests, Area::Packs] {
            fs::create_dir_all(path.join(area.prefix()))?;
        }
        // The parent may be unreadable.
        if let Ok(parent) = File::open(path.join("..")) {
            sync_directory(&parent)?;
        }
        let folder = Self::attach(path, true)?;
        // Another process may have finished while this one waited for the lock.
        Self::check_unused(path)?;
        for name in FIRST_MANIFESTS {
            folder.remove(Area::Manifests, name)?;
        }
        Ok(folder)
    }

    /// Locks an existing briefcase. Fails with `ResourceBusy` if it is in use.
    pub fn lock(path: &Path, writable: bool) -> io::Result<Self> {
        if !has_key(path)? {
            let message = "it is not a briefcase; check that the stick is mounted, or run `polyfs briefcase init DIR`";
            return Err(io::Error::new(ErrorKind::NotFound, message));
        }
        Self::attach(path, writable)
    }

    fn attach(path: &Path, writable: bool) -> io::Result<Self> {
        let root = File::open(path)?;
        let flags = if writable {
            OFlag::O_RDWR | OFlag::O_CREAT
        } else {
            OFlag::O_RDONLY
        };
        let lock = match open_at(&root, LOCK, flags) {
            Err(error) if error.kind() == ErrorKind::NotFound && !writable => None,
            file => Some(acquire(file?, writable)?),
        };
        let open = |area: Area| {
            let name = area.prefix().trim_end_matches('/');
            open_at(&root, name, OFlag::O_DIRECTORY).map_err(|error| {
                io::Error::new(error.kind(), format!("its directory {name}: {error}"))
            })
        };
        let (manifests, packs) = (open(Area::Manifests)?, open(Area::Packs)?);
        Ok(Self {
            directories: [root, manifests, packs],
            writable,
            _lock: lock,
        })
    }

    fn directory(&self, area: Area) -> &File {
        &self.directories[area as usize]
    }
}

/// Whether a directory without a key is the result of an interrupted creation.
fn is_unfinished(path: &Path) -> bool {
    let has_only = |area: Area, names: &[&str]| {
        let is_listed = |entry: fs::DirEntry| {
            names
                .iter()
                .any(|name| entry.file_name().eq_ignore_ascii_case(name))
        };
        fs::read_dir(path.join(area.prefix()))
            .is_ok_and(|mut entries| entries.all(|entry| entry.is_ok_and(is_listed)))
    };
    has_only(Area::Manifests, FIRST_MANIFESTS) && has_only(Area::Packs, &[])
}

fn has_key(path: &Path) -> io::Result<bool> {
    let [first, second] = crate::keys::FILES.map(|name| path.join(name).try_exists());
    Ok(first? || second?)
}

fn acquire(file: File, exclusive: bool) -> io::Result<File> {
    for _ in 0..LOCK_ATTEMPTS {
        match if exclusive {
            file.try_lock()
        } else {
            file.try_lock_shared()
        } {
            Ok(()) => return Ok(file),
            Err(TryLockError::WouldBlock) => std::thread::sleep(LOCK_PAUSE),
            Err(TryLockError::Error(error)) => return Err(error),
        }
    }
    let message = "it is in use by another process; unmount it, or wait until its sync ends";
    Err(io::Error::new(ErrorKind::ResourceBusy, message))
}

fn open_at(directory: &File, name: &str, flags: OFlag) -> io::Result<File> {
    let flags = flags | OFlag::O_CLOEXEC | OFlag::O_NOFOLLOW | OFlag::O_NONBLOCK;
    Ok(openat(directory, name, flags, Mode::from_bits_truncate(0o666))?.into())
}

fn sync_directory(directory: &File) -> io::Result<()> {
    match directory.sync_all() {
        // Some network filesystems cannot sync a directory.
        Err(error) if error.kind() == ErrorKind::InvalidInput => Ok(()),
        result => result,
    }
}

impl Medium for Folder {
    fn is_writable(&self) -> bool {
        self.writable
    }

    fn list(&self, area: Area) -> io::Result<Vec<String>> {
        let directory =
            Dir::from_fd(open_at(self.directory(area), ".", OFlag::O_DIRECTORY)?.into())?;
        directory
            .into_iter()
            .map(|entry| Ok(entry?.file_name().to_string_lossy().to_ascii_lowercase()))
            .collect()
    }

    fn open(&self, area: Area, name: &str) -> io::Result<Box<dyn Source>> {
        Ok(Box::new(open_at(
            self.directory(area),
            name,
            OFlag::O_RDONLY,
        )?))
    }

    fn create(&self, area: Area, name: &str, bytes: &[u8]) -> io::Result<()> {
        if !self.writable {
            return Err(ErrorKind::ReadOnlyFilesystem.into());
        }
        let flags = OFlag::O_WRONLY | OFlag::O_CREAT | OFlag::O_EXCL;
        let mut file = open_at(self.directory(area), name, flags)?;
        file.write_all(bytes)?;
        file.sync_all()
    }

    fn remove(&self, area: Area, name: &str) -> io::Result<()> {
        if !self.writable {
            return Err(ErrorKind::ReadOnlyFilesystem.into());
        }
        match unlinkat(self.directory(area), name, UnlinkatFlags::NoRemoveDir) {
            Err(Errno::ENOENT) => Ok(()),
            result => Ok(result?),
        }
    }

    fn sync(&self, area: Area) -> io::Result<()> {
        sync_directory(self.directory(area))
    }

    fn space(&self) -> io::Result<Space> {
        let stat = fstatvfs(self.directory(Area::Root))?;
        let block_bytes = stat.fragment_size();
        // Some FUSE filesystems report no size.
        let bytes = |blocks: u64| match stat.blocks() {
            0 => 1 << 50,
            _ => blocks.saturating_mul(block_bytes),
        };
        Ok(Space {
            total_bytes: bytes(stat.blocks()),
            free_bytes: bytes(stat.blocks_available()),
            block_bytes,
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_interrupted_creation_can_be_repeated_but_data_is_never_replaced() {
        let scratch = tempfile::tempdir().unwrap();
        for name in ["00000001", "00000001", "00000003"] {
            Folder::init(scratch.path())
                .unwrap()
                .create(Area::Manifests, name, b"x")
                .unwrap();
        }
        assert!(Folder::init(scratch.path()).is_err());
    }
}
