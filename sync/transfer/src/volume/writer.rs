//! Creates files in a volume.

use std::io::{self, ErrorKind};

use bytes::Bytes;
use polyfs_schema::acl::{Acl, AclKind};
use polyfs_schema::attr::{FileKind, NewInode, SetAttr, SetTime};
use polyfs_schema::place::Ino;
use polyfs_schema::vfs::{Call, Handle, OpenFlags, Reply, XattrMode};
use polyfs_schema::volume::VolumeOptions;

use super::Admission;
use super::session::{OpenFile, Session};
use crate::extract::Filesystem;
use crate::{Entry, Kind, Metadata};

/// About what an inode and its name occupy.
const INODE_BYTES: u64 = 1024;

pub(super) struct Destination {
    pub(super) session: Session,
    options: VolumeOptions,
    admission: Admission,
    /// The root's initial user and group. Directories without an entry keep them.
    owner: (u32, u32),
}

impl Destination {
    pub(super) fn new(
        session: Session,
        options: VolumeOptions,
        admission: Admission,
    ) -> io::Result<Self> {
        let root = session.attr(Call::GetAttr { ino: session.root })?;
        Ok(Self {
            session,
            options,
            admission,
            owner: (root.uid, root.gid),
        })
    }

    /// A directory's size is the number of its entries.
    pub(super) fn is_empty(&self) -> io::Result<bool> {
        let ino = self.session.root;
        Ok(self.session.attr(Call::GetAttr { ino })?.size == 0)
    }

    pub(super) const fn new_inode(&self, kind: FileKind, mode: u16) -> NewInode {
        NewInode {
            kind,
            mode,
            uid: self.owner.0,
            gid: self.owner.1,
            rdev: 0,
            target: Bytes::new(),
        }
    }

    pub(super) fn make(&self, dir: Ino, name: &[u8], new: NewInode) -> io::Result<Ino> {
        (self.admission)(INODE_BYTES)?;
        let name = name.to_vec();
        Ok(self.session.attr(Call::Make { dir, name, new })?.ino)
    }

    /// A change of owner removes file capabilities, so extended attributes come last.
    pub(super) fn apply(&self, ino: Ino, metadata: &Metadata, has_mode: bool) -> io::Result<()> {
        // As for chown(2), -1 leaves the owner as it is. A set-ID bit was not meant for that owner.
        let [uid, gid] = [metadata.uid, metadata.gid].map(|id| (id != u32::MAX).then_some(id));
        let unowned = uid.map_or(0o4000, |_| 0) | gid.map_or(0o2000, |_| 0);
        let set = SetAttr {
            mode: has_mode.then_some(metadata.mode & !unowned),
            uid,
            gid,
            atime: Some(SetTime::To(metadata.atime)),
            mtime: Some(SetTime::To(metadata.mtime)),
            clear_sgid: false,
        };
        self.session.call(Call::SetAttr {
            ino,
            set,
            size: None,
            handle: None,
        })?;
        for (name, value) in &metadata.xattrs {
            self.session.call(Call::SetXattr {
                ino,
                name: name.clone(),
                value: Bytes::copy_from_slice(value),
                mode: XattrMode::Set,
            })?;
        }
        Ok(())
    }

    /// The root's metadata with the options that were given.
    fn overridden(&self, metadata: &Metadata) -> Metadata {
        let mut root = metadata.clone();
        root.uid = self.options.uid.unwrap_or(root.uid);
        root.gid = self.options.gid.unwrap_or(root.gid);
        root.mode = self.options.mode.unwrap_or(root.mode);
        // Setting an access ACL also sets the mode.
        if let Some(value) = root.xattrs.get_mut(AclKind::Access.xattr())
            && let Some(acl) = Acl::parse(value)
        {
            *value = acl.with_mode(root.mode).to_vec();
        }
        root
    }

    pub(super) fn fsync(&self, ino: Ino, handle: Option<Handle>) -> io::Result<()> {
        let call = Call::Sync {
            ino,
            handle,
            data_only: false,
        };
        self.session.call(call).map(drop)
    }
}

impl Filesystem for Destination {
    type Dir = Ino;
    type File = OpenFile;
    const THREADS: usize = 32;

    fn root(&self) -> Ino {
        self.session.root
    }

    fn open_dir(&self, &dir: &Ino, name: &[u8]) -> io::Result<Ino> {
        let name = name.to_vec();
        match self.session.attr(Call::Lookup { dir, name })? {
            found if found.kind == FileKind::Directory => Ok(found.ino),
            _ => Err(ErrorKind::NotADirectory.into()),
        }
    }

    fn make_dir(&self, dir: &Ino, name: &[u8]) -> io::Result<Ino> {
        self.make(*dir, name, self.new_inode(FileKind::Directory, 0o755))
    }

    fn finish_dir(&self, &dir: &Ino, metadata: &Metadata) -> io::Result<()> {
        match dir == self.session.root {
            true => self.apply(dir, &self.overridden(metadata), true),
            false => self.apply(dir, metadata, true),
        }
    }

    fn create(&self, &dir: &Ino, name: &[u8]) -> io::Result<OpenFile> {
        (self.admission)(INODE_BYTES)?;
        let call = Call::Create {
            dir,
            name: name.to_vec(),
            new: self.new_inode(FileKind::Regular, 0o600),
            flags: OpenFlags {
                exclusive: true,
                ..OpenFlags::READ_WRITE
            },
        };
        self.session.create(call)
    }

    fn read(&self, &dir: &Ino, name: &[u8], length: u32) -> io::Result<Vec<u8>> {
        let name = name.to_vec();
        let ino = self.session.attr(Call::Lookup { dir, name })?.ino;
        let file = self.session.open_file(ino, true)?;
        let call = Call::Read {
            ino,
            handle: file.handle,
            offset: 0,
            size: length,
        };
        Ok(self.session.start(call).data()?.to_vec())
    }

    fn write(&self, file: &OpenFile, offset: u64, data: Vec<u8>) -> io::Result<()> {
        let length = data.len();
        (self.admission)(length as u64)?;
        let call = Call::Write {
            ino: file.ino,
            handle: file.handle,
            offset: Some(offset),
            data: data.into(),
            mapped: false,
        };
        match self.session.call(call)? {
            Reply::Written(written) if written as usize == length => Ok(()),
            _ => Err(ErrorKind::WriteZero.into()),
        }
    }

    fn set_size(&self, file: &OpenFile, size: u64) -> io::Result<()> {
        let call = Call::SetAttr {
            ino: file.ino,
            set: SetAttr::default(),
            size: Some(size),
            handle: Some(file.handle),
        };
        self.session.call(call).map(drop)
    }

    /// The fsync reports a failed write-back with its cause, such as a quota.
    fn finish_file(&self, file: OpenFile, metadata: &Metadata) -> io::Result<()> {
        self.fsync(file.ino, Some(file.handle))?;
        self.apply(file.ino, metadata, true)
    }

    fn sync_file(&self, file: OpenFile) -> io::Result<()> {
        self.fsync(file.ino, Some(file.handle))
    }

    fn make_node(&self, dir: &Ino, name: &[u8], entry: &Entry) -> io::Result<()> {
        let (kind, rdev, target) = match &entry.kind {
            Kind::Symlink(target) => (FileKind::Symlink, 0, &target[..]),
            Kind::Fifo => (FileKind::Fifo, 0, &[][..]),
            Kind::Socket => (FileKind::Socket, 0, &[][..]),
            Kind::CharDevice(device) => (FileKind::CharDevice, device.encode()?, &[][..]),
            Kind::BlockDevice(device) => (FileKind::BlockDevice, device.encode()?, &[][..]),
            Kind::Directory | Kind::File(_) | Kind::HardLink(_) => {
                unreachable!("these types have their own methods")
            }
        };
        let has_mode = kind != FileKind::Symlink;
        let new = NewInode {
            rdev,
            target: Bytes::copy_from_slice(target),
            ..self.new_inode(kind, if has_mode { 0 } else { 0o777 })
        };
        self.apply(self.make(*dir, name, new)?, &entry.metadata, has_mode)
    }

    fn link(&self, from: (&Ino, &[u8]), dir: &Ino, name: &[u8]) -> io::Result<()> {
        let target = self.session.attr(Call::Lookup {
            dir: *from.0,
            name: from.1.to_vec(),
        })?;
        if target.kind == FileKind::Directory {
            return Err(ErrorKind::IsADirectory.into());
        }
        let call = Call::Link {
            ino: target.ino,
            to_dir: *dir,
            to_name: name.to_vec(),
        };
        self.session.call(call).map(drop)
    }

    fn unlink(&self, &dir: &Ino, name: &[u8]) -> io::Result<()> {
        let name = name.to_vec();
        self.session.call(Call::Unlink { dir, name }).map(drop)
    }

    /// Any fsync commits all deferred changes. Another thread's may have consumed the report of a loss.
    fn sync(&self) -> io::Result<()> {
        self.fsync(self.session.root, None)?;
        self.session.call(Call::SYNC_MOUNT)?;
        match self.session.has_lost_changes() {
            true => Err(io::Error::other("the volume could not save some changes")),
            false => Ok(()),
        }
    }
}
