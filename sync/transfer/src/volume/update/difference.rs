//! Finds the pages in which files differ between two snapshots.
//!
//! Attributes play no part, because a snapshot can hold an old inode with new bytes.

use std::sync::Arc;

use polyfs_schema::clone::InodeImage;
use polyfs_schema::old_pages::PageMask;
use polyfs_schema::place::Ino;
use polyfs_schema::request::ChunkName;
use polyfs_schema::snapshot::{Era, VolumeEra};

use super::{Pass, add};
use crate::snapshot::{Chunk, Content, FileChunks, PAGE_BYTES, Snapshot};
use crate::{EntryPath, Error};

/// The chunks that share a round of queries.
const GROUP_CHUNKS: usize = 4096;

/// An inode of the target snapshot.
pub(super) struct Source {
    pub(super) path: Arc<EntryPath>,
    pub(super) ino: Ino,
    pub(super) image: Box<InodeImage>,
}

impl Source {
    pub(super) fn chunks(&self) -> FileChunks {
        FileChunks::new(Arc::clone(&self.path), self.ino, self.image.clone())
    }
}

/// Pages of one chunk that must be written or become holes.
pub(super) struct Patch {
    pub(super) number: u64,
    pub(super) pages: PageMask,
    /// `None` if it is a hole now.
    pub(super) chunk: Option<Chunk>,
}

pub(super) fn pages_of(length: u32) -> PageMask {
    PageMask::of(0..length.div_ceil(PAGE_BYTES))
}

/// The bytes of a chunk that are not holes.
pub(super) fn data_bytes(chunk: &Chunk) -> u64 {
    let byte = |page: u16| chunk.length.min(u32::from(page) * PAGE_BYTES);
    let ranges = chunk.allocated.ranges();
    ranges
        .map(|it| u64::from(byte(it.end) - byte(it.start)))
        .sum()
}

/// The pages that differ whatever the data region reports, and the chunk to ask it about.
fn compare(old: &Chunk, new: &Chunk, target: VolumeEra) -> (PageMask, Option<(ChunkName, Era)>) {
    let mut pages =
        (old.allocated.without(new.allocated)).with(new.allocated.without(old.allocated));
    if old.length != new.length {
        let common = PageMask::of(0..old.length.min(new.length) / PAGE_BYTES);
        pages = pages.with(PageMask::ALL.without(common));
    }
    match (&old.content, &new.content) {
        (Content::Inline(old), Content::Inline(new)) if old == new => (pages, None),
        (Content::Stored(before), Content::Stored(after))
            if before.chunk(old.number) == after.chunk(new.number) =>
        {
            if before.snapshot == after.snapshot {
                (pages, None)
            } else if after.snapshot == target && before.snapshot.volume == target.volume {
                (pages, Some((after.chunk(new.number), before.snapshot.era)))
            } else {
                (PageMask::ALL, None)
            }
        }
        _ => (PageMask::ALL, None),
    }
}

/// The patches for each of some files, which are given with their inodes in `base`.
pub(super) fn find(
    pass: Pass<'_>,
    base: Snapshot<'_>,
    files: &[(&Source, &InodeImage)],
) -> Result<Vec<Vec<Patch>>, Error> {
    let mut group = Group {
        found: files.iter().map(|_| Vec::new()).collect(),
        queries: Vec::new(),
        waiting: Vec::new(),
    };
    for (index, &(file, old)) in files.iter().enumerate() {
        let failed = Error::reading(&file.path);
        let mut before = FileChunks::new(Arc::clone(&file.path), file.ino, Box::new(old.clone()));
        let (mut after, mut old) = (file.chunks(), before.next(base).map_err(&failed)?);
        loop {
            let new = after.next(pass.target).map_err(&failed)?;
            let mut previous = None;
            while let Some(it) =
                old.take_if(|it| new.as_ref().is_none_or(|new| it.number <= new.number))
            {
                old = before.next(base).map_err(&failed)?;
                match new.as_ref().is_some_and(|new| new.number == it.number) {
                    true => previous = Some(it),
                    false => group.keep(index, it.number, PageMask::ALL, None),
                }
            }
            let Some(new) = new else { break };
            add(&pass.progress.bytes, data_bytes(&new));
            let extent = pages_of(new.length.max(previous.as_ref().map_or(0, |it| it.length)));
            match previous.map_or((PageMask::ALL, None), |it| {
                compare(&it, &new, pass.target.id)
            }) {
                (pages, None) => group.keep(index, new.number, pages.within(extent), Some(new)),
                (pages, Some(query)) => {
                    group.queries.push(query);
                    group.waiting.push((index, pages, extent, new));
                }
            }
            if group.queries.len() >= GROUP_CHUNKS {
                group.ask(pass.target)?;
            }
        }
    }
    group.ask(pass.target)?;
    Ok(group.found)
}

struct Group {
    found: Vec<Vec<Patch>>,
    queries: Vec<(ChunkName, Era)>,
    /// For each query: the file, the pages known to differ, those that either version has, and the chunk.
    waiting: Vec<(usize, PageMask, PageMask, Chunk)>,
}

impl Group {
    fn keep(&mut self, file: usize, number: u64, pages: PageMask, chunk: Option<Chunk>) {
        if pages != PageMask::NONE {
            self.found[file].push(Patch {
                number,
                pages,
                chunk,
            });
        }
    }

    fn ask(&mut self, target: Snapshot<'_>) -> Result<(), Error> {
        let waiting = std::mem::take(&mut self.waiting);
        let masks = target.changes(&std::mem::take(&mut self.queries));
        let masks = masks.map_err(|(at, cause)| Error::reading(&waiting[at].3.path)(cause))?;
        for ((file, pages, extent, chunk), changed) in waiting.into_iter().zip(masks) {
            let pages = pages.with(changed).within(extent);
            self.keep(file, chunk.number, pages, Some(chunk));
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use polyfs_schema::clone::Origin;
    use polyfs_schema::ids::VolumeId;

    use super::*;

    const fn snapshot(volume: u32, era: u64) -> VolumeEra {
        VolumeEra {
            volume: VolumeId(volume),
            era: Era(era),
        }
    }

    fn chunk(snapshot: VolumeEra, version: u64, length: u32) -> Chunk {
        Chunk {
            path: Arc::default(),
            number: 0,
            length,
            allocated: PageMask::ALL,
            content: Content::Stored(Origin {
                snapshot,
                ino: Ino(9),
                version,
                written: true,
            }),
        }
    }

    #[test]
    fn only_the_same_chunk_keeps_pages() {
        let (base, target, origin) = (snapshot(2, 4), snapshot(2, 5), snapshot(1, 7));
        let differ = |old: Chunk, new: Chunk| {
            let (pages, query) = compare(&old, &new, target);
            (pages.within(pages_of(20_000)), query.map(|it| it.1))
        };
        let (old, since) = (|| chunk(base, 1, 10_000), Some(base.era));
        let (all, tail) = (PageMask::of(0..5), PageMask::of(2..5));
        let same = || chunk(target, 1, 10_000);
        assert_eq!(differ(old(), same()), (PageMask::NONE, since));
        assert_eq!(differ(old(), chunk(target, 1, 20_000)), (tail, since));
        assert_eq!(differ(old(), chunk(target, 1, 9000)), (tail, since));
        assert_eq!(differ(old(), chunk(target, 2, 10_000)), (all, None));
        let borrowed = || chunk(origin, 1, 10_000);
        assert_eq!(differ(borrowed(), borrowed()), (PageMask::NONE, None));
        assert_eq!(differ(borrowed(), same()), (all, None));
        let (mut punched, hole) = (same(), PageMask::single(1));
        punched.allocated = PageMask::ALL.without(hole);
        assert_eq!(differ(old(), punched), (hole, since));
    }
}
