//! A volume in memory, with snapshots. Its files' attributes never change, so only the reported pages reveal a write.

use std::collections::{BTreeMap, BTreeSet};
use std::io;

use bytes::Bytes;
use polyfs_schema::attr::{FileKind, NewInode};
use polyfs_schema::clone::{
    Base, CloneQuery, CloneReply, EntryImage, InodeImage, Layout, Listing, Origin,
};
use polyfs_schema::ids::VolumeId;
use polyfs_schema::old_pages::PageMask;
use polyfs_schema::place::{Cookie, Ino, Salt};
use polyfs_schema::records::{Blocks, Inode};
use polyfs_schema::request::{ChunkName, ChunkRead};
use polyfs_schema::snapshot::{Era, VolumeEra};
use polyfs_schema::time::Timestamp;

use crate::{Pending, SnapshotReader};

pub(super) const VOLUME: VolumeId = VolumeId(2);
pub(super) const MIB: usize = 1 << 20;
pub(super) const PAGE: usize = 4096;
/// The only subdirectory is `d`.
const SUBDIRECTORY: Ino = Ino(1);
/// Small pages of listings and chunk maps.
const PAGE_ITEMS: usize = 2;
const INLINE_BYTES_MAX: usize = 100;

/// The content of each file.
pub(super) type Tree = BTreeMap<String, Vec<u8>>;

#[derive(Clone, Default)]
struct File {
    /// Truncation leaves the bytes beyond the size here.
    data: Vec<u8>,
    size: usize,
    /// The number of the last write to each page.
    writes: BTreeMap<usize, u64>,
}

#[derive(Clone, Default)]
struct State {
    names: BTreeMap<String, Ino>,
    files: BTreeMap<Ino, File>,
}

#[derive(Clone, Default)]
pub(super) struct Volume {
    live: State,
    snapshots: Vec<State>,
    counter: u64,
    /// Reads of these files fail.
    pub(super) lost: BTreeSet<String>,
    /// The chunk maps lack their first chunk, as when a clone's base is lost.
    pub(super) has_lost_bases: bool,
}

impl Volume {
    fn file(&mut self, name: &str) -> &mut File {
        self.counter += 1;
        let new = Ino(self.counter + 1);
        let ino = *self.live.names.entry(name.into()).or_insert(new);
        self.live.files.entry(ino).or_default()
    }

    pub(super) fn write(&mut self, name: &str, offset: usize, data: &[u8]) {
        let (number, end) = (self.counter, offset + data.len());
        let file = self.file(name);
        file.data.resize(file.data.len().max(end), 0);
        file.data[offset..end].copy_from_slice(data);
        file.size = file.size.max(end);
        let pages = offset / PAGE..end.div_ceil(PAGE);
        file.writes.extend(pages.map(|page| (page, number)));
    }

    /// Growth uncovers old bytes without any write, as a size does that is committed after its data.
    pub(super) fn resize(&mut self, name: &str, size: usize) {
        let file = self.file(name);
        file.data.resize(file.data.len().max(size), 0);
        file.size = size;
    }

    pub(super) fn link(&mut self, name: &str, new: &str) {
        self.live.names.insert(new.into(), self.live.names[name]);
    }

    pub(super) fn unlink(&mut self, name: &str) {
        self.live.names.remove(name);
    }

    pub(super) fn snapshot(&mut self) -> VolumeEra {
        self.snapshots.push(self.live.clone());
        VolumeEra {
            volume: VOLUME,
            era: Era(self.snapshots.len() as u64 - 1),
        }
    }

    pub(super) fn tree(&self) -> Tree {
        let content = |file: &File| file.data[..file.size].to_vec();
        let names = self.live.names.iter();
        names
            .map(|(name, ino)| (name.clone(), content(&self.live.files[ino])))
            .collect()
    }

    fn at(&self, era: Era) -> &State {
        &self.snapshots[usize::try_from(era.0).unwrap()]
    }

    fn image(&self, snapshot: VolumeEra, ino: Ino, from: u64) -> Box<InodeImage> {
        let state = self.at(snapshot.era);
        let file = state.files.get(&ino);
        let new = NewInode {
            kind: file.map_or(FileKind::Directory, |_| FileKind::Regular),
            mode: 0o750,
            uid: 70,
            gid: 71,
            rdev: 0,
            target: Bytes::new(),
        };
        let mut image = InodeImage {
            inode: Inode::new(&new, Salt(0), ino, VOLUME, Timestamp::default()),
            // No block counts as allocated, so holes follow from the content alone.
            blocks: Blocks::Dense(0),
            inline: Bytes::new(),
            xattrs: vec![(b"user.tag".to_vec(), Bytes::from_static(b"value"))],
            layout: Layout::default(),
        };
        let Some(file) = file else {
            return Box::new(image);
        };
        let names = state.names.values().filter(|it| **it == ino);
        image.inode.nlink = names.count().try_into().unwrap();
        image.inode.size = file.size as u64;
        if file.data.len() <= INLINE_BYTES_MAX {
            image.inline = Bytes::copy_from_slice(&file.data[..file.size]);
            return Box::new(image);
        }
        image.inode.mapped = file.size.div_ceil(MIB) as u64;
        let end = image.inode.mapped.min(from + PAGE_ITEMS as u64);
        let origin = Origin {
            snapshot,
            ino,
            version: 1,
            written: true,
        };
        let first = from.max(self.has_lost_bases.into());
        image
            .layout
            .bases
            .extend((first < end).then_some(Base { first, end, origin }));
        image.layout.next = (end < image.inode.mapped).then_some(end);
        Box::new(image)
    }

    fn listing(&self, snapshot: VolumeEra, dir: Ino, from: Cookie) -> Listing {
        let mut all = Vec::from_iter((dir != SUBDIRECTORY).then_some(("d", SUBDIRECTORY)));
        for (path, ino) in &self.at(snapshot.era).names {
            let name = path.strip_prefix("d/");
            if name.is_some() == (dir == SUBDIRECTORY) {
                all.push((name.unwrap_or(path), *ino));
            }
        }
        let first = usize::try_from(from.0).unwrap();
        let entry = |(name, child): &(&str, Ino)| {
            let image = self.image(snapshot, *child, 0);
            EntryImage {
                cookie: from,
                name: name.as_bytes().to_vec(),
                kind: image.inode.kind,
                child: *child,
                image: Some(image).filter(|it| it.inode.nlink == 1),
            }
        };
        Listing {
            image: (first == 0).then(|| self.image(snapshot, dir, 0)),
            times: Default::default(),
            entries: all.iter().skip(first).take(PAGE_ITEMS).map(entry).collect(),
            next: (first + PAGE_ITEMS < all.len()).then_some(Cookie(from.0 + PAGE_ITEMS as u64)),
        }
    }
}

fn ready<T: Send + 'static>(result: io::Result<T>) -> Pending<T> {
    Box::new(|| result)
}

fn start(chunk: &ChunkName) -> usize {
    usize::try_from(chunk.number).unwrap() * MIB
}

impl SnapshotReader for Volume {
    fn export(&self, snapshot: VolumeEra, query: CloneQuery) -> Pending<CloneReply> {
        ready(Ok(match query {
            CloneQuery::Directory { dir, from, .. } => {
                CloneReply::Directory(self.listing(snapshot, dir, from))
            }
            CloneQuery::Inode { ino, from, .. } => {
                CloneReply::Inode(self.image(snapshot, ino, from))
            }
            _ => unreachable!("a backup only exports"),
        }))
    }

    fn read(&self, snapshot: VolumeEra, read: ChunkRead) -> Pending<Bytes> {
        let state = self.at(snapshot.era);
        if self.lost.iter().any(|it| state.names[it] == read.chunk.ino) {
            return ready(Err(io::Error::other("lost")));
        }
        let data = &state.files[&read.chunk.ino].data[start(&read.chunk) + read.offset as usize..];
        ready(Ok(Bytes::copy_from_slice(&data[..read.len as usize])))
    }

    fn changes(
        &self,
        snapshot: VolumeEra,
        chunks: Vec<(ChunkName, Era)>,
    ) -> Pending<Vec<PageMask>> {
        let changed = |(chunk, since): &(ChunkName, Era)| {
            let [old, new] =
                [*since, snapshot.era].map(|era| &self.at(era).files[&chunk.ino].writes);
            let first = start(chunk) / PAGE;
            let pages = (0..256_u32).filter(|page| {
                let page = first + *page as usize;
                old.get(&page) != new.get(&page)
            });
            pages.fold(PageMask::NONE, |all, page| {
                all.with(PageMask::of(page..page + 1))
            })
        };
        ready(Ok(chunks.iter().take(PAGE_ITEMS).map(changed).collect()))
    }

    fn stored_pages(&self, snapshot: VolumeEra, chunk: ChunkName) -> Pending<PageMask> {
        let (writes, first) = (
            &self.at(snapshot.era).files[&chunk.ino].writes,
            start(&chunk) / PAGE,
        );
        let pages = (0..256).filter(|page| writes.contains_key(&(first + usize::from(*page))));
        ready(Ok(pages
            .map(PageMask::single)
            .fold(PageMask::NONE, PageMask::with)))
    }
}
