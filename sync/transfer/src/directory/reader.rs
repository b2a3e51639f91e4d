//! Reads a local tree through directory descriptors, so that neither its depth nor a swapped symbolic link matters.

use std::collections::BTreeMap;
use std::fs::File;
use std::io::{self, Read};
use std::ops::Range;
use std::os::fd::OwnedFd;
use std::os::unix::fs::FileExt as _;
use std::path::Path;
use std::sync::Arc;

use polyfs_schema::attr::MODE_ALL;
use polyfs_schema::time::Timestamp;
use rustix::fs::{self, AtFlags, FileType, Mode, OFlags, SeekFrom, Statx, StatxFlags};
use rustix::io::Errno;

use super::{names_in, path_at};
use crate::walk::Tree;
use crate::{Device, Kind, Layout, Metadata};

/// Linux's limit on a value, and on the list of names.
const XATTR_BYTES_MAX: usize = 64 << 10;

pub(super) struct LocalTree(Arc<OwnedFd>);

pub(super) struct Node {
    parent: Arc<OwnedFd>,
    name: Vec<u8>,
    stat: Statx,
}

impl LocalTree {
    pub(super) fn open(path: &Path) -> io::Result<Self> {
        let flags = OFlags::RDONLY | OFlags::DIRECTORY | OFlags::CLOEXEC;
        Ok(Self(Arc::new(fs::open(path, flags, Mode::empty())?)))
    }
}

impl Node {
    fn new(parent: &Arc<OwnedFd>, name: &[u8]) -> io::Result<Self> {
        let flags = AtFlags::SYMLINK_NOFOLLOW;
        Ok(Self {
            stat: fs::statx(&**parent, name, flags, StatxFlags::BASIC_STATS)?,
            parent: Arc::clone(parent),
            name: name.to_vec(),
        })
    }

    fn file_type(&self) -> FileType {
        FileType::from_raw_mode(self.stat.stx_mode.into())
    }

    /// Keeps the access time if the caller is allowed to. Does not block if a FIFO has taken the name.
    fn open(&self, flags: OFlags) -> io::Result<OwnedFd> {
        let flags = flags | OFlags::NOFOLLOW | OFlags::NONBLOCK | OFlags::CLOEXEC;
        let open = |flags| fs::openat(&*self.parent, &self.name[..], flags, Mode::empty());
        match open(flags | OFlags::NOATIME) {
            Err(Errno::PERM) => Ok(open(flags)?),
            result => Ok(result?),
        }
    }

    fn xattrs(&self) -> io::Result<BTreeMap<Vec<u8>, Vec<u8>>> {
        let (path, mut xattrs) = (path_at(&self.parent, &self.name), BTreeMap::new());
        if matches!(fs::llistxattr_query(&path), Ok(0) | Err(Errno::NOTSUP)) {
            return Ok(xattrs);
        }
        let (mut names, mut value) = (vec![0_u8; XATTR_BYTES_MAX], vec![0_u8; XATTR_BYTES_MAX]);
        let length = fs::llistxattr(&path, &mut names[..])?;
        for name in names[..length].split(|byte| *byte == 0) {
            if !name.is_empty() {
                let length = fs::lgetxattr(&path, name, &mut value[..])?;
                xattrs.insert(name.to_vec(), value[..length].to_vec());
            }
        }
        Ok(xattrs)
    }
}

impl Tree for LocalTree {
    type Node = Node;

    fn root(&self) -> io::Result<Node> {
        Node::new(&self.0, b".")
    }

    fn list(&self, directory: &Node) -> io::Result<Vec<(Vec<u8>, Node)>> {
        let dir = Arc::new(directory.open(OFlags::DIRECTORY)?);
        let child = |name: Vec<u8>| match Node::new(&dir, &name) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => Err(changed()),
            node => Ok((name, node?)),
        };
        names_in(&dir)?.into_iter().map(child).collect()
    }

    fn link_id(&self, node: &Node) -> Option<(u64, u64)> {
        let device = fs::makedev(node.stat.stx_dev_major, node.stat.stx_dev_minor);
        let is_linked = node.stat.stx_nlink > 1 && node.file_type() != FileType::Directory;
        is_linked.then_some((device, node.stat.stx_ino))
    }

    fn metadata(&self, node: &Node) -> io::Result<Metadata> {
        Ok(Metadata {
            mode: node.stat.stx_mode & MODE_ALL,
            uid: node.stat.stx_uid,
            gid: node.stat.stx_gid,
            atime: timestamp(node.stat.stx_atime),
            mtime: timestamp(node.stat.stx_mtime),
            xattrs: node.xattrs()?,
        })
    }

    fn open(&self, node: &Node) -> io::Result<(Kind, Box<dyn Read>)> {
        let device = Device {
            major: node.stat.stx_rdev_major,
            minor: node.stat.stx_rdev_minor,
        };
        let kind = match node.file_type() {
            FileType::RegularFile => return open_file(node),
            FileType::Directory => Kind::Directory,
            FileType::Symlink => {
                let target = fs::readlinkat(&*node.parent, &node.name[..], Vec::new())?;
                Kind::Symlink(target.into_bytes())
            }
            FileType::Fifo => Kind::Fifo,
            FileType::Socket => Kind::Socket,
            FileType::CharacterDevice => Kind::CharDevice(device),
            FileType::BlockDevice => Kind::BlockDevice(device),
            FileType::Unknown => return Err(io::Error::other("unknown file type")),
        };
        Ok((kind, Box::new(io::empty())))
    }
}

const fn timestamp(time: fs::StatxTimestamp) -> Timestamp {
    Timestamp {
        seconds: time.tv_sec,
        nanos: time.tv_nsec,
    }
}

fn changed() -> io::Error {
    io::Error::other("it changed during the copy; stop the programs that write to it")
}

fn open_file(node: &Node) -> io::Result<(Kind, Box<dyn Read>)> {
    let mut data = FileData {
        file: node.open(OFlags::RDONLY)?.into(),
        listed: node.stat,
        extents: Vec::new(),
    };
    data.check_unchanged()?;
    let size = node.stat.stx_size;
    let layout = match extents(&data.file, size) {
        Ok(extents) => Layout::new(size, extents),
        // The filesystem cannot report holes.
        Err(Errno::INVAL | Errno::NOTSUP | Errno::SPIPE) => Layout::dense(size),
        Err(error) => return Err(error.into()),
    };
    let layout = layout.ok_or_else(changed)?;
    data.extents = layout.extents().iter().rev().cloned().collect();
    Ok((Kind::File(layout), Box::new(data)))
}

fn extents(file: &File, size: u64) -> Result<Vec<Range<u64>>, Errno> {
    let (mut extents, mut offset) = (Vec::new(), 0);
    while offset < size {
        let start = match fs::seek(file, SeekFrom::Data(offset)) {
            Err(Errno::NXIO) => break,
            start => start?,
        };
        let end = fs::seek(file, SeekFrom::Hole(start))?;
        if end <= offset {
            return Err(Errno::INVAL);
        }
        extents.push(start..end);
        offset = end;
    }
    Ok(extents)
}

/// The data of one version of a file.
struct FileData {
    file: File,
    listed: Statx,
    /// The unread ranges, the next one last.
    extents: Vec<Range<u64>>,
}

impl FileData {
    fn check_unchanged(&self) -> io::Result<()> {
        let version = |stat: &Statx| {
            let times = [stat.stx_mtime, stat.stx_ctime].map(timestamp);
            (stat.stx_ino, stat.stx_size, times)
        };
        let now = fs::statx(&self.file, "", AtFlags::EMPTY_PATH, StatxFlags::BASIC_STATS)?;
        match version(&now) == version(&self.listed) {
            true => Ok(()),
            false => Err(changed()),
        }
    }
}

impl Read for FileData {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        let Some(extent) = self.extents.last_mut().filter(|_| !buffer.is_empty()) else {
            return Ok(0);
        };
        let left = usize::try_from(extent.end - extent.start).unwrap_or(usize::MAX);
        let wanted = left.min(buffer.len());
        let length = self.file.read_at(&mut buffer[..wanted], extent.start)?;
        if length == 0 {
            return Err(changed());
        }
        extent.start += length as u64;
        self.extents.pop_if(|extent| extent.is_empty());
        if self.extents.is_empty() {
            self.check_unchanged()?;
        }
        Ok(length)
    }
}
