//! Creates files below a local directory.
//!
//! The root belongs to the caller, with mode 700, until everything below it is complete. So no other user can replace a
//! name between its creation and the calls that set its attributes. If the caller may not change the root, no call
//! that would follow a symbolic link is made.

use std::fs::File;
use std::io::{self, ErrorKind, Read as _};
use std::os::fd::{AsFd as _, OwnedFd};
use std::os::unix::fs::FileExt as _;
use std::path::Path;
use std::sync::Arc;

use polyfs_schema::acl::AclKind;
use rustix::fs::{self, AtFlags, FileType, Mode, OFlags, Uid};
use rustix::io::Errno;

use super::attributes::{Inode, failed};
use super::names_in;
use crate::extract::Filesystem;
use crate::{Entry, Kind, Metadata};

const DIRECTORY: OFlags = OFlags::RDONLY
    .union(OFlags::DIRECTORY)
    .union(OFlags::CLOEXEC);

pub(super) struct Destination {
    root: Arc<OwnedFd>,
    is_private: bool,
    is_resumed: bool,
}

impl Destination {
    pub(super) fn open(path: &Path) -> io::Result<Self> {
        std::fs::create_dir_all(path)?;
        let root = fs::open(path, DIRECTORY, Mode::empty())?;
        check_empty(&root)?;
        let is_private = match make_private(&root) {
            Err(Errno::PERM | Errno::ACCESS | Errno::INVAL | Errno::NOTSUP | Errno::NOSYS) => false,
            result => result.map(|()| true)?,
        };
        // Its previous owner may have added something since the first check.
        check_empty(&root)?;
        let root = Arc::new(root);
        Ok(Self {
            root,
            is_private,
            is_resumed: false,
        })
    }

    /// Opens a root that is still as private as [`Self::open`] made it.
    pub(super) fn reopen(path: &Path) -> Option<Self> {
        let root = fs::open(path, DIRECTORY, Mode::empty()).ok()?;
        let stat = fs::fstat(&root).ok()?;
        let is_private =
            stat.st_uid == nix::unistd::geteuid().as_raw() && stat.st_mode & 0o077 == 0;
        let root = Arc::new(root);
        is_private.then_some(Self {
            root,
            is_private,
            is_resumed: true,
        })
    }
}

fn make_private(root: &OwnedFd) -> Result<(), Errno> {
    let caller = Uid::from_raw(nix::unistd::geteuid().as_raw());
    fs::fchown(root, Some(caller), None)?;
    for acl in [AclKind::Access, AclKind::Default] {
        match fs::fremovexattr(root, acl.xattr()) {
            Err(Errno::NODATA | Errno::NOTSUP) => {}
            result => result?,
        }
    }
    fs::fchmod(root, Mode::RWXU)
}

/// The root of a new filesystem counts as empty, although it has a `lost+found` that only root can write to.
fn check_empty(root: &OwnedFd) -> io::Result<()> {
    for name in names_in(root)? {
        let stat = fs::statat(root, &name[..], AtFlags::SYMLINK_NOFOLLOW)?;
        let is_private = stat.st_uid == 0 && stat.st_mode & 0o022 == 0;
        let is_directory = FileType::from_raw_mode(stat.st_mode) == FileType::Directory;
        if name != b"lost+found" || !is_private || !is_directory {
            return Err(Errno::NOTEMPTY.into());
        }
    }
    Ok(())
}

/// Whether `name` resolves to a file with another spelling, which must not be replaced. Most names need no listing.
fn is_alias(
    name: &[u8],
    exists: impl Fn(&[u8]) -> bool,
    list: impl FnOnce() -> io::Result<Vec<Vec<u8>>>,
) -> io::Result<bool> {
    let mut variants = [name.to_ascii_lowercase(), name.to_ascii_uppercase()].into_iter();
    let is_suspect = !name.is_ascii() || variants.any(|it| it != name && exists(&it));
    Ok(is_suspect && exists(name) && !list()?.iter().any(|it| it == name))
}

impl Filesystem for Destination {
    type Dir = Arc<OwnedFd>;
    type File = File;
    const THREADS: usize = 4;
    const AWAITS_REPAIR: bool = true;

    fn root(&self) -> Self::Dir {
        Arc::clone(&self.root)
    }

    fn open_dir(&self, dir: &Self::Dir, name: &[u8]) -> io::Result<Self::Dir> {
        match fs::openat(&**dir, name, DIRECTORY | OFlags::NOFOLLOW, Mode::empty()) {
            Err(Errno::LOOP) => Err(ErrorKind::NotADirectory.into()),
            Ok(opened) if self.is_resumed => {
                // An earlier attempt may have finished it. It gets its metadata again, and a refusal is reported then.
                let mode = Mode::from_raw_mode(fs::fstat(&opened)?.st_mode);
                let _ = fs::fchmod(&opened, mode | Mode::RWXU);
                let _ = fs::fremovexattr(&opened, AclKind::Default.xattr());
                Ok(Arc::new(opened))
            }
            opened => Ok(Arc::new(opened?)),
        }
    }

    fn make_dir(&self, dir: &Self::Dir, name: &[u8]) -> io::Result<Self::Dir> {
        fs::mkdirat(&**dir, name, Mode::from_raw_mode(0o755))?;
        self.open_dir(dir, name)
    }

    fn finish_dir(&self, dir: &Self::Dir, metadata: &Metadata) -> io::Result<()> {
        Inode::Open(dir.as_fd()).apply(metadata, true)
    }

    fn create(&self, dir: &Self::Dir, name: &[u8]) -> io::Result<File> {
        let flags = OFlags::WRONLY | OFlags::CREATE | OFlags::EXCL | OFlags::CLOEXEC;
        Ok(fs::openat(&**dir, name, flags, Mode::RUSR | Mode::WUSR)?.into())
    }

    fn read(&self, dir: &Self::Dir, name: &[u8], length: u32) -> io::Result<Vec<u8>> {
        let flags = OFlags::RDONLY | OFlags::NOFOLLOW | OFlags::NONBLOCK | OFlags::CLOEXEC;
        let file = File::from(fs::openat(&**dir, name, flags, Mode::empty())?);
        let mut bytes = Vec::new();
        file.take(length.into()).read_to_end(&mut bytes)?;
        Ok(bytes)
    }

    fn write(&self, file: &File, offset: u64, data: Vec<u8>) -> io::Result<()> {
        file.write_all_at(&data, offset)
    }

    fn set_size(&self, file: &File, size: u64) -> io::Result<()> {
        file.set_len(size)
    }

    fn finish_file(&self, file: File, metadata: &Metadata) -> io::Result<()> {
        let applied = Inode::Open(file.as_fd()).apply(metadata, true);
        // Network filesystems report failed writes here.
        nix::unistd::close(file)?;
        applied
    }

    fn sync_file(&self, file: File) -> io::Result<()> {
        file.sync_all()
    }

    fn make_node(&self, dir: &Self::Dir, name: &[u8], entry: &Entry) -> io::Result<()> {
        let (file_type, device) = match &entry.kind {
            Kind::Symlink(target) => {
                fs::symlinkat(&target[..], &**dir, name)?;
                return Inode::Named(dir, name).apply(&entry.metadata, false);
            }
            Kind::Fifo => (FileType::Fifo, 0),
            Kind::Socket => (FileType::Socket, 0),
            Kind::CharDevice(device) => (FileType::CharacterDevice, device.encode()?),
            Kind::BlockDevice(device) => (FileType::BlockDevice, device.encode()?),
            Kind::Directory | Kind::File(_) | Kind::HardLink(_) => {
                unreachable!("these types have their own methods")
            }
        };
        let mode = match self.is_private {
            true => Mode::empty(),
            false => Mode::from_raw_mode((entry.metadata.mode & 0o777).into()),
        };
        fs::mknodat(&**dir, name, file_type, mode, device.into())
            .map_err(|error| failed("create the special file", error))?;
        Inode::Named(dir, name).apply(&entry.metadata, self.is_private)
    }

    fn link(&self, from: (&Self::Dir, &[u8]), dir: &Self::Dir, name: &[u8]) -> io::Result<()> {
        let flags = AtFlags::empty();
        Ok(fs::linkat(&**from.0, from.1, &**dir, name, flags)?)
    }

    /// Some filesystems have no hard links.
    fn rename(&self, dir: &Self::Dir, from: &[u8], to: &[u8]) -> io::Result<()> {
        Ok(fs::renameat(&**dir, from, &**dir, to)?)
    }

    fn unlink(&self, dir: &Self::Dir, name: &[u8]) -> io::Result<()> {
        let exists = |name: &[u8]| fs::statat(&**dir, name, AtFlags::SYMLINK_NOFOLLOW).is_ok();
        if is_alias(name, exists, || names_in(dir))? {
            return Err(io::Error::new(
                ErrorKind::InvalidFilename,
                "this filesystem takes its name for that of another file, such as by ignoring case; choose another filesystem",
            ));
        }
        Ok(fs::unlinkat(&**dir, name, AtFlags::empty())?)
    }

    /// On FUSE, only the fsync reaches the filesystem.
    fn sync(&self) -> io::Result<()> {
        fs::syncfs(&*self.root)?;
        Ok(fs::fsync(&*self.root)?)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_name_that_differs_only_in_case_is_an_alias_where_case_is_ignored() {
        let stored = ["Makefile", "É", "16384"];
        let check = |name: &str, fold: fn(&str) -> String| {
            let exists = |name: &[u8]| {
                let name = fold(str::from_utf8(name).unwrap());
                stored.iter().any(|it| fold(it) == name)
            };
            is_alias(name.as_bytes(), exists, || Ok(stored.map(Vec::from).into())).unwrap()
        };
        for name in ["makefile", "MAKEFILE", "é"] {
            assert!(check(name, str::to_lowercase), "{name}");
            assert!(!check(name, str::to_owned), "{name}");
        }
        for name in stored.into_iter().chain(["absent", "ü"]) {
            assert!(!check(name, str::to_lowercase), "{name}");
        }
    }
}
