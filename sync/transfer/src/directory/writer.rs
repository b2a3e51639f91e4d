//! Creates files below a local directory.
//!
//! The root belongs to the caller, with mode 700, until everything below it is complete. So no other user can replace a
//! name between its creation and the calls that set its attributes.

use std::fs::File;
use std::io::{self, ErrorKind, Read as _};
use std::os::fd::{AsFd as _, BorrowedFd, OwnedFd};
use std::os::unix::fs::FileExt as _;
use std::path::Path;
use std::sync::Arc;

use polyfs_schema::acl::AclKind;
use polyfs_schema::time::Timestamp;
use rustix::fs::{
    self, AtFlags, FileType, Gid, Mode, OFlags, Timespec, Timestamps, Uid, XattrFlags,
};
use rustix::io::Errno;

use super::{names_in, path_at};
use crate::extract::Filesystem;
use crate::{Entry, Kind, Metadata};

const DIRECTORY: OFlags = OFlags::RDONLY
    .union(OFlags::DIRECTORY)
    .union(OFlags::CLOEXEC);

pub(super) struct Destination(Arc<OwnedFd>);

impl Destination {
    pub(super) fn open(path: &Path) -> io::Result<Self> {
        std::fs::create_dir_all(path)?;
        let root = fs::open(path, DIRECTORY, Mode::empty())?;
        check_empty(&root)?;
        let caller = Uid::from_raw(nix::unistd::geteuid().as_raw());
        fs::fchown(&root, Some(caller), None)?;
        for acl in [AclKind::Access, AclKind::Default] {
            match fs::fremovexattr(&root, acl.xattr()) {
                Ok(()) | Err(Errno::NODATA | Errno::NOTSUP) => {}
                Err(error) => return Err(error.into()),
            }
        }
        fs::fchmod(&root, Mode::RWXU)?;
        // Its previous owner may have added something since the first check.
        check_empty(&root)?;
        Ok(Self(Arc::new(root)))
    }

    /// Opens a root that is still as private as [`Self::open`] made it.
    pub(super) fn reopen(path: &Path) -> Option<Self> {
        let root = fs::open(path, DIRECTORY, Mode::empty()).ok()?;
        let stat = fs::fstat(&root).ok()?;
        let is_private =
            stat.st_uid == nix::unistd::geteuid().as_raw() && stat.st_mode & 0o077 == 0;
        is_private.then(|| Self(Arc::new(root)))
    }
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

    fn root(&self) -> Self::Dir {
        Arc::clone(&self.0)
    }

    fn open_dir(&self, dir: &Self::Dir, name: &[u8]) -> io::Result<Self::Dir> {
        match fs::openat(&**dir, name, DIRECTORY | OFlags::NOFOLLOW, Mode::empty()) {
            Err(Errno::LOOP) => Err(ErrorKind::NotADirectory.into()),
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
        Inode::Open(file.as_fd()).apply(metadata, true)?;
        // Network filesystems report failed writes here.
        Ok(nix::unistd::close(file)?)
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
        fs::mknodat(&**dir, name, file_type, Mode::empty(), device.into())
            .map_err(|error| failed("create the special file", error))?;
        Inode::Named(dir, name).apply(&entry.metadata, true)
    }

    fn link(&self, from: (&Self::Dir, &[u8]), dir: &Self::Dir, name: &[u8]) -> io::Result<()> {
        let flags = AtFlags::empty();
        Ok(fs::linkat(&**from.0, from.1, &**dir, name, flags)?)
    }

    fn unlink(&self, dir: &Self::Dir, name: &[u8]) -> io::Result<()> {
        let exists = |name: &[u8]| fs::statat(&**dir, name, AtFlags::SYMLINK_NOFOLLOW).is_ok();
        if is_alias(name, exists, || names_in(dir))? {
            return Err(io::Error::other(
                "this filesystem takes its name for that of another file, such as by ignoring case; choose another filesystem",
            ));
        }
        Ok(fs::unlinkat(&**dir, name, AtFlags::empty())?)
    }

    /// On FUSE, only the fsync reaches the filesystem.
    fn sync(&self) -> io::Result<()> {
        fs::syncfs(&*self.0)?;
        Ok(fs::fsync(&*self.0)?)
    }
}

/// An inode that was just created.
#[derive(Clone, Copy)]
enum Inode<'a> {
    Open(BorrowedFd<'a>),
    /// One that must not be opened.
    Named(&'a OwnedFd, &'a [u8]),
}

impl Inode<'_> {
    /// chown clears set-ID bits and capabilities, so it comes first. User attributes need write permission, and chmod
    /// changes an ACL. A symbolic link has no mode: chmod would follow it.
    fn apply(self, metadata: &Metadata, has_mode: bool) -> io::Result<()> {
        let Metadata { uid, gid, .. } = *metadata;
        let owner = (Some(Uid::from_raw(uid)), Some(Gid::from_raw(gid)));
        match self {
            Self::Open(fd) => fs::fchown(fd, owner.0, owner.1),
            Self::Named(dir, name) => {
                fs::chownat(dir, name, owner.0, owner.1, AtFlags::SYMLINK_NOFOLLOW)
            }
        }
        .map_err(|error| failed(&format!("set the owner {uid}:{gid}"), error))?;
        self.set_xattrs(metadata, false)?;
        let mode = Mode::from_raw_mode(metadata.mode.into());
        match self {
            _ if !has_mode => Ok(()),
            Self::Open(fd) => fs::fchmod(fd, mode),
            Self::Named(dir, name) => fs::chmodat(dir, name, mode, AtFlags::empty()),
        }
        .map_err(|error| failed("set the mode", error))?;
        self.set_xattrs(metadata, true)?;
        let times = Timestamps {
            last_access: timespec(metadata.atime),
            last_modification: timespec(metadata.mtime),
        };
        match self {
            Self::Open(fd) => fs::futimens(fd, &times),
            Self::Named(dir, name) => fs::utimensat(dir, name, &times, AtFlags::SYMLINK_NOFOLLOW),
        }
        .map_err(|error| failed("set the times", error))
    }

    /// Sets either the ACLs or all other attributes.
    fn set_xattrs(self, metadata: &Metadata, acls: bool) -> io::Result<()> {
        let all = metadata.xattrs.iter();
        for (key, value) in all.filter(|(key, _)| AclKind::of_xattr(key).is_some() == acls) {
            let (key, flags) = (&key[..], XattrFlags::empty());
            match self {
                Self::Open(fd) => fs::fsetxattr(fd, key, value, flags),
                Self::Named(dir, name) => fs::lsetxattr(path_at(dir, name), key, value, flags),
            }
            .map_err(|error| failed(&format!("set {}", String::from_utf8_lossy(key)), error))?;
        }
        Ok(())
    }
}

fn timespec(time: Timestamp) -> Timespec {
    Timespec {
        tv_sec: time.seconds,
        tv_nsec: time.nanos.into(),
    }
}

fn failed(action: &str, error: Errno) -> io::Error {
    let advice = match error {
        Errno::PERM => "; run as root, or export to a tar file",
        Errno::NOTSUP => "; choose another filesystem, or export to a tar file",
        _ => "",
    };
    let error = io::Error::from(error);
    io::Error::new(error.kind(), format!("failed to {action}: {error}{advice}"))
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
