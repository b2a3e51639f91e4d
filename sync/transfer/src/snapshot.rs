//! Reads a snapshot's inodes and chunks straight from the regions, for backups and incremental copies.

use std::io;
use std::ops::Range;
use std::sync::Arc;

use bytes::Bytes;
use polyfs_collections::CompactSort as _;
use polyfs_schema::acl::{Acl, AclKind};
use polyfs_schema::clone::{CloneQuery, CloneReply, InodeImage, Listing, Origin};
use polyfs_schema::ids::Fence;
use polyfs_schema::old_pages::PageMask;
use polyfs_schema::place::{Cookie, Ino};
use polyfs_schema::records::Blocks;
use polyfs_schema::request::{ChunkName, ChunkRead};
use polyfs_schema::snapshot::{Era, VolumeEra};

use crate::EntryPath;

pub(crate) const PAGE_BYTES: u32 = 4096;
pub(crate) const CHUNK_BYTES: u32 = 1 << 20;
const PAGES_PER_CHUNK: u64 = (CHUNK_BYTES / PAGE_BYTES) as u64;
/// What a region examines in one query for changes.
const QUERY_CHUNKS: usize = 256;

/// A request in flight. Calling it waits for the result.
pub type Pending<T> = Box<dyn FnOnce() -> io::Result<T> + Send>;

/// Queries of a cluster's regions at a snapshot. Each call only starts a request.
pub trait SnapshotReader: Sync {
    /// Exports a page of a directory or an inode, as for a clone.
    fn export(&self, snapshot: VolumeEra, query: CloneQuery) -> Pending<CloneReply>;

    /// Reads a range of a chunk. Lost data is an error.
    fn read(&self, snapshot: VolumeEra, read: ChunkRead) -> Pending<Bytes>;

    /// The pages of each chunk that may differ from those at its earlier snapshot. The chunks are sorted by place, and the
    /// result may cover only the first few.
    fn changes(&self, snapshot: VolumeEra, chunks: Vec<(ChunkName, Era)>)
    -> Pending<Vec<PageMask>>;

    /// The pages of a chunk that may hold data. The others read as zeros.
    fn stored_pages(&self, snapshot: VolumeEra, chunk: ChunkName) -> Pending<PageMask>;
}

/// The error for a response of the wrong kind.
pub fn unexpected() -> io::Error {
    io::Error::other("unexpected response from the cluster")
}

/// A chunk whose content is still to be read.
pub struct Chunk {
    /// The file's name.
    pub path: Arc<EntryPath>,
    /// Its position in the file.
    pub number: u64,
    /// More than 0.
    pub length: u32,
    /// The pages that the inode counts as allocated. Others may hold data too.
    pub allocated: PageMask,
    /// Where its bytes are.
    pub content: Content,
}

impl Chunk {
    /// The pages within its length.
    pub fn all_pages(&self) -> PageMask {
        PageMask::of(0..self.length.div_ceil(PAGE_BYTES))
    }

    /// Requests the pages that must be read: all, unless most are holes. Never none, since only a read notices a lost chunk.
    pub fn data_pages(&self, reader: &dyn SnapshotReader) -> Pending<PageMask> {
        let (all, allocated) = (self.all_pages(), self.allocated);
        let is_sparse = move |pages: PageMask| pages.within(all).count() * 2 <= all.count();
        let (Content::Stored(origin), true) = (&self.content, is_sparse(allocated)) else {
            return Box::new(move || Ok(all));
        };
        // The inode's record of its blocks may lag the data, so the data region must confirm the holes.
        let stored = reader.stored_pages(origin.snapshot, origin.chunk(self.number));
        Box::new(move || {
            Ok(match stored()?.with(allocated).within(all) {
                PageMask::NONE => PageMask::single(0),
                pages if is_sparse(pages) => pages,
                _ => all,
            })
        })
    }

    /// Requests some of its bytes.
    pub fn read(&self, reader: &dyn SnapshotReader, range: Range<u32>) -> Pending<Bytes> {
        let origin = match &self.content {
            Content::Stored(origin) => origin,
            Content::Inline(data) => {
                let part = data.slice(range.start as usize..range.end as usize);
                return Box::new(|| Ok(part));
            }
        };
        let read = ChunkRead {
            chunk: origin.chunk(self.number),
            fence: Fence(0),
            offset: range.start,
            len: range.end - range.start,
            absent_is_hole: !origin.written,
        };
        let pending = reader.read(origin.snapshot, read);
        Box::new(move || {
            let data = pending()?;
            let is_complete = data.len() == range.len();
            is_complete.then_some(data).ok_or_else(unexpected)
        })
    }
}

/// Where the bytes of a [`Chunk`] are.
pub enum Content {
    /// In the inode.
    Inline(Bytes),
    /// In a data region.
    Stored(Origin),
}

/// One snapshot, and the means to read it.
#[derive(Clone, Copy)]
pub struct Snapshot<'a> {
    pub(crate) reader: &'a dyn SnapshotReader,
    pub(crate) id: VolumeEra,
}

impl<'a> Snapshot<'a> {
    /// Sends nothing yet.
    pub const fn new(reader: &'a dyn SnapshotReader, id: VolumeEra) -> Self {
        Self { reader, id }
    }

    /// For each chunk, the pages that may differ from those at its earlier snapshot. An error has the index of its chunk.
    pub fn changes(self, chunks: &[(ChunkName, Era)]) -> Result<Vec<PageMask>, (usize, io::Error)> {
        let mut order = Vec::from_iter(0..chunks.len());
        order.compact_sort_by_key(|it| chunks[*it].0.place());
        let (mut all, mut rest) = (vec![PageMask::ALL; chunks.len()], &order[..]);
        while let Some(&first) = rest.first() {
            let query = rest.iter().take(QUERY_CHUNKS).map(|it| chunks[*it]);
            let masks = self.reader.changes(self.id, query.collect())();
            let masks = masks.map_err(|cause| (first, cause))?;
            if !(1..=rest.len()).contains(&masks.len()) {
                return Err((first, unexpected()));
            }
            for (index, mask) in rest.iter().zip(&masks) {
                all[*index] = *mask;
            }
            rest = &rest[masks.len()..];
        }
        Ok(all)
    }

    /// Requests a page of a directory.
    pub fn list(self, dir: Ino, from: Cookie) -> Pending<Listing> {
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

    /// Requests an inode, with a page of its chunk map.
    pub fn inode(self, ino: Ino, from: u64) -> Pending<Box<InodeImage>> {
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

/// The chunks of one file.
pub struct FileChunks {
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
    /// `image` has the first page of the chunk map.
    pub const fn new(path: Arc<EntryPath>, ino: Ino, image: Box<InodeImage>) -> Self {
        Self {
            path,
            ino,
            image,
            cursor: (0, 0),
            mapped: 0,
        }
    }

    /// The file's name.
    pub fn path(&self) -> &EntryPath {
        &self.path
    }

    /// The next chunk that is no hole.
    pub fn next(&mut self, snapshot: Snapshot<'_>) -> io::Result<Option<Chunk>> {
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

/// An inode's extended attributes, as getxattr(2) returns them.
pub fn xattrs(image: &InodeImage) -> impl Iterator<Item = (&[u8], Bytes)> {
    image.xattrs.iter().map(|(name, value)| {
        // The mode overrides three entries of the stored access ACL.
        let acl = Acl::parse(value).filter(|_| name == AclKind::Access.xattr());
        let value = acl.map_or_else(|| value.clone(), |it| it.with_mode(image.inode.mode));
        (&name[..], value)
    })
}
