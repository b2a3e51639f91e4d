//! Lists a snapshot's tree as entries and chunks, page by page.
//!
//! The order is that of the directories' cookies. It is the same in each snapshot, so unchanged parts of the tree yield
//! equal segments.

use std::collections::VecDeque;
use std::io;
use std::sync::Arc;

use bytes::Bytes;
use polyfs_schema::attr::{FileKind, MODE_ALL};
use polyfs_schema::clone::{InodeImage, Listing};
use polyfs_schema::place::{Cookie, Ino};
use polyfs_schema::snapshot::VolumeEra;
use polyfs_schema::time::Timestamp;
use polyfs_transfer::EntryPath;
use polyfs_transfer::snapshot::{
    Chunk, FileChunks, Pending, Snapshot, SnapshotReader, unexpected, xattrs,
};

use crate::error::{Error, Result};
use crate::exclude::Exclude;
use crate::format::{EntryKind, EntryRecord, Record};
use crate::table::{Table, key_of};

/// The next directories whose first page is requested ahead.
const PREFETCHED_DIRECTORIES: usize = 8;

pub(crate) enum Item {
    Record(Record),
    Chunk(Chunk),
}

fn failed(path: &EntryPath) -> impl Fn(io::Error) -> Error {
    move |cause| Error::Source(path.clone(), cause)
}

struct Directory {
    path: EntryPath,
    ino: Ino,
    /// The request for its next page.
    page: Option<Pending<Listing>>,
    /// Its inode, from the first page.
    image: Option<Box<InodeImage>>,
    /// The ctime and mtime of the fragment that changed last.
    times: Option<(Timestamp, Timestamp)>,
}

impl Directory {
    const fn new(path: EntryPath, ino: Ino) -> Self {
        Self {
            path,
            ino,
            page: None,
            image: None,
            times: None,
        }
    }
}

/// A listed name.
struct Child {
    path: EntryPath,
    ino: Ino,
    /// `None` if the inode already has a name.
    image: Option<Pending<Box<InodeImage>>>,
}

fn path_bytes(path: &EntryPath) -> Bytes {
    Bytes::copy_from_slice(path.as_bytes())
}

fn entry_record(path: &EntryPath, image: &InodeImage) -> EntryRecord {
    let inode = &image.inode;
    let xattr = |(name, value)| (Bytes::copy_from_slice(name), value);
    EntryRecord {
        path: path_bytes(path),
        kind: match inode.kind {
            FileKind::Directory => EntryKind::Directory,
            FileKind::Regular => EntryKind::File { size: inode.size },
            FileKind::Symlink => EntryKind::Symlink(image.inline.clone()),
            FileKind::Fifo => EntryKind::Fifo,
            FileKind::Socket => EntryKind::Socket,
            FileKind::CharDevice => EntryKind::CharDevice(inode.rdev),
            FileKind::BlockDevice => EntryKind::BlockDevice(inode.rdev),
        },
        mode: inode.mode & MODE_ALL,
        uid: inode.uid,
        gid: inode.gid,
        atime: inode.atime,
        mtime: inode.mtime,
        ctime: inode.ctime,
        btime: inode.btime,
        xattrs: xattrs(image).map(xattr).collect(),
    }
}

pub(crate) struct Walker<'a> {
    snapshot: Snapshot<'a>,
    exclude: &'a [Exclude],
    /// A stack of the directories that are still to be listed.
    directories: Vec<Directory>,
    /// The directory whose first page has been read and whose last has not.
    current: Option<Directory>,
    /// The rest of the last page, followed by the directory itself if that is complete.
    children: VecDeque<Child>,
    file: Option<FileChunks>,
    /// The first path of each inode that has several.
    first_names: Table,
}

impl<'a> Walker<'a> {
    pub(crate) fn new(
        reader: &'a dyn SnapshotReader,
        id: VolumeEra,
        exclude: &'a [Exclude],
    ) -> Self {
        Self {
            snapshot: Snapshot::new(reader, id),
            exclude,
            directories: vec![Directory::new(EntryPath::default(), id.volume.root())],
            current: None,
            children: VecDeque::new(),
            file: None,
            first_names: Table::new(),
        }
    }

    /// `None` at the end of the tree.
    pub(crate) fn advance(&mut self) -> Result<Option<Item>> {
        loop {
            if let Some(file) = &mut self.file {
                let chunk = file.next(self.snapshot).map_err(failed(file.path()))?;
                if let Some(chunk) = chunk {
                    return Ok(Some(Item::Chunk(chunk)));
                }
                self.file = None;
            }
            if let Some(child) = self.children.pop_front() {
                return self.visit(child).map(|it| Some(Item::Record(it)));
            }
            let Some(directory) = self.current.take().or_else(|| self.directories.pop()) else {
                return Ok(None);
            };
            self.list_page(directory)?;
        }
    }

    fn visit(&mut self, Child { path, ino, image }: Child) -> Result<Record> {
        let image = image.map(|pending| pending().map_err(failed(&path)));
        let image = image.transpose()?;
        let is_linked =
            |it: &InodeImage| it.inode.nlink > 1 && it.inode.kind != FileKind::Directory;
        if image.as_deref().is_none_or(is_linked) {
            let (key, path) = (key_of(&ino), path_bytes(&path));
            if let Some(target) = self.first_names.get(&key)? {
                return Ok(Record::HardLink { path, target });
            }
            self.first_names.insert(&key, &path)?;
        }
        let image = image.expect("only an inode with a first name goes unrequested");
        let record = entry_record(&path, &image);
        let is_file = image.inode.kind == FileKind::Regular;
        self.file = is_file.then(|| FileChunks::new(Arc::new(path), ino, image));
        Ok(Record::Entry(record))
    }

    fn list_page(&mut self, mut dir: Directory) -> Result<()> {
        let snapshot = self.snapshot;
        let page = dir.page.take();
        let page = page.unwrap_or_else(|| snapshot.list(dir.ino, Cookie::START));
        let page = page().map_err(failed(&dir.path))?;
        dir.page = page.next.map(|from| snapshot.list(dir.ino, from));
        dir.image = dir.image.or(page.image);
        dir.times = dir.times.max(Some(page.times));
        for entry in page.entries {
            let path = dir.path.clone().join(&entry.name).map_err(io::Error::other);
            let (path, ino) = (path.map_err(failed(&dir.path))?, entry.child);
            let is_directory = entry.kind == FileKind::Directory;
            if Exclude::omits(self.exclude, &path, is_directory) {
                continue;
            }
            if is_directory {
                self.directories.push(Directory::new(path, ino));
                continue;
            }
            let image: Option<Pending<_>> = match entry.image {
                Some(image) => Some(Box::new(|| Ok(image))),
                None if self.first_names.get::<Bytes>(&key_of(&ino))?.is_some() => None,
                None => Some(snapshot.inode(ino, 0)),
            };
            self.children.push_back(Child { path, ino, image });
        }
        if dir.page.is_some() {
            self.current = Some(dir);
            return Ok(());
        }
        let image = dir.image.ok_or_else(unexpected);
        let mut image = image.map_err(failed(&dir.path))?;
        if let Some((ctime, mtime)) = dir.times {
            (image.inode.ctime, image.inode.mtime) = (image.inode.ctime.max(ctime), mtime);
        }
        self.children.push_back(Child {
            path: dir.path,
            ino: dir.ino,
            image: Some(Box::new(|| Ok(image))),
        });
        let next = self.directories.iter_mut().rev();
        for Directory { ino, page, .. } in next.take(PREFETCHED_DIRECTORIES) {
            page.get_or_insert_with(|| snapshot.list(*ino, Cookie::START));
        }
        Ok(())
    }
}
