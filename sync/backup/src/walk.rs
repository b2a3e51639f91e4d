//! Lists a snapshot's tree as entries and chunks, page by page.
//!
//! The order is that of the directories' cookies. It is the same in each snapshot, so unchanged parts of the tree yield
//! equal segments.

use std::collections::VecDeque;
use std::io;
use std::sync::Arc;

use bytes::Bytes;
use polyfs_schema::acl::{Acl, AclKind};
use polyfs_schema::attr::{FileKind, MODE_ALL};
use polyfs_schema::clone::{CloneQuery, CloneReply, InodeImage, Listing, Origin};
use polyfs_schema::old_pages::PageMask;
use polyfs_schema::place::{Cookie, Ino};
use polyfs_schema::records::Blocks;
use polyfs_schema::snapshot::VolumeEra;
use polyfs_schema::time::Timestamp;
use polyfs_transfer::EntryPath;

use crate::error::{Error, Result};
use crate::exclude::Exclude;
use crate::format::{CHUNK_BYTES, EntryKind, EntryRecord, PAGE_BYTES, Record};
use crate::source::{Pending, SnapshotReader, unexpected};
use crate::table::{Table, key_of};

/// The next directories whose first page is requested ahead.
const PREFETCHED_DIRECTORIES: usize = 8;
const PAGES_PER_CHUNK: u64 = (CHUNK_BYTES / PAGE_BYTES) as u64;

pub(crate) enum Item {
    Record(Record),
    Chunk(Chunk),
}

/// A chunk whose content is still to be read.
pub(crate) struct Chunk {
    pub(crate) path: Arc<EntryPath>,
    pub(crate) number: u64,
    /// More than 0.
    pub(crate) length: u32,
    /// The pages that the inode counts as allocated. Others may hold data too.
    pub(crate) allocated: PageMask,
    pub(crate) content: Content,
}

pub(crate) enum Content {
    Inline(Bytes),
    Stored(Origin),
}

#[derive(Clone, Copy)]
struct Snapshot<'a> {
    reader: &'a dyn SnapshotReader,
    id: VolumeEra,
}

impl Snapshot<'_> {
    fn list(self, dir: Ino, from: Cookie) -> Pending<Listing> {
        let snapshot = self.id;
        let query = CloneQuery::Directory {
            snapshot,
            dir,
            from,
        };
        let pending = self.reader.export(snapshot, query);
        Box::new(|| match pending()? {
            CloneReply::Directory(listing) => Ok(listing),
            _ => Err(unexpected()),
        })
    }

    fn inode(self, ino: Ino, from: u64) -> Pending<Box<InodeImage>> {
        let snapshot = self.id;
        let query = CloneQuery::Inode {
            snapshot,
            ino,
            from,
        };
        let pending = self.reader.export(snapshot, query);
        Box::new(|| match pending()? {
            CloneReply::Inode(image) => Ok(image),
            _ => Err(unexpected()),
        })
    }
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

/// The chunks of one file.
struct FileChunks {
    path: Arc<EntryPath>,
    ino: Ino,
    /// With the current page of the chunk map.
    image: Box<InodeImage>,
    /// The index of the current base, and the lowest chunk that may follow.
    cursor: (usize, u64),
    /// The chunks on the earlier pages.
    mapped: u64,
}

impl FileChunks {
    fn next(&mut self, snapshot: Snapshot<'_>) -> io::Result<Option<Chunk>> {
        let inline = std::mem::take(&mut self.image.inline);
        if !inline.is_empty() && self.image.inode.size > 0 {
            let length = self.image.inode.size.min(inline.len() as u64);
            return Ok(Some(self.chunk(0, length, Content::Inline(inline))));
        }
        loop {
            let layout = &self.image.layout;
            let Some(base) = layout.bases.get(self.cursor.0) else {
                let bases = layout.bases.iter().map(|it| (it.first, it.end));
                let ranges = bases.chain(layout.preallocated.iter().copied());
                self.mapped += ranges.map(|(first, end)| end - first).sum::<u64>();
                match layout.next {
                    Some(from) => self.image.layout = snapshot.inode(self.ino, from)()?.layout,
                    // A borrowed chunk whose origin is lost must not become a hole.
                    None if self.mapped < self.image.inode.mapped => {
                        let text = "its chunk map is incomplete; run `polyfs fsck`";
                        return Err(io::Error::other(text));
                    }
                    None => return Ok(None),
                }
                self.cursor.0 = 0;
                continue;
            };
            let number = self.cursor.1.max(base.first);
            if number >= base.end {
                self.cursor.0 += 1;
                continue;
            }
            self.cursor.1 = number + 1;
            let (inode, start) = (&self.image.inode, number * u64::from(CHUNK_BYTES));
            // A pending truncation hides the rest of its chunk.
            let cut = inode
                .cut
                .filter(|it| *it > start && it - start < CHUNK_BYTES.into());
            let length = inode
                .size
                .min(cut.unwrap_or(u64::MAX))
                .saturating_sub(start);
            if length > 0 {
                let content = Content::Stored(base.origin);
                return Ok(Some(self.chunk(number, length, content)));
            }
        }
    }

    fn chunk(&self, number: u64, length: u64, content: Content) -> Chunk {
        let small = |value: u64| u32::try_from(value).unwrap_or(u32::MAX);
        let allocated = match self.image.blocks {
            Blocks::Untracked => PageMask::ALL,
            Blocks::Dense(count) => {
                PageMask::of(0..small(count.saturating_sub(number * PAGES_PER_CHUNK)))
            }
            Blocks::Sparse(_) => {
                let bitmaps = &self.image.layout.bitmaps;
                let found = bitmaps.get(bitmaps.partition_point(|(last, _)| *last < number));
                let found = found.filter(|(_, run)| run.first <= number);
                found.map_or(PageMask::NONE, |(_, run)| PageMask::from_words(run.bitmap))
            }
        };
        Chunk {
            path: Arc::clone(&self.path),
            number,
            length: small(length).min(CHUNK_BYTES),
            allocated,
            content,
        }
    }
}

fn path_bytes(path: &EntryPath) -> Bytes {
    Bytes::copy_from_slice(path.as_bytes())
}

fn entry_record(path: &EntryPath, image: &InodeImage) -> EntryRecord {
    let inode = &image.inode;
    let xattr = |(name, value): &(Vec<u8>, Bytes)| {
        // The mode overrides three entries of the stored access ACL.
        let acl = Acl::parse(value).filter(|_| name == AclKind::Access.xattr());
        let value = acl.map_or_else(|| value.clone(), |it| it.with_mode(inode.mode));
        (Bytes::copy_from_slice(name), value)
    };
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
        xattrs: image.xattrs.iter().map(xattr).collect(),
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
            snapshot: Snapshot { reader, id },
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
                let chunk = file.next(self.snapshot).map_err(failed(&file.path))?;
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
        self.file = (image.inode.kind == FileKind::Regular).then(|| FileChunks {
            path: Arc::new(path),
            ino,
            image,
            cursor: (0, 0),
            mapped: 0,
        });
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
            if self
                .exclude
                .iter()
                .any(|it| it.matches(&path, is_directory))
            {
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
