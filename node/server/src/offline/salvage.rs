//! Walks the trees that stopped nodes hold, and hands each file to a [`Sink`].
//!
//! Memory holds one chunk, and one page of entries for each level of the current path. The numbers of the visited inodes
//! are in temporary files.

use std::io;
use std::ops::Range;

use polyfs_collections::SortedMap;
use polyfs_raft::machines;
use polyfs_region::offline::{self, InodeRecord, Patch};
use polyfs_region::spill::{Scratch, SpillMap};
use polyfs_schema::attr::{Attr, FileKind, Name};
use polyfs_schema::ids::GroupId;
use polyfs_schema::kv::{KvError, KvRead};
use polyfs_schema::limits::{CHUNK_BYTES, PAGE_BYTES};
use polyfs_schema::place::{Cookie, Ino, Place, Places};
use polyfs_schema::request::{ChunkName, Space};
use polyfs_store::disk::Disk;

use super::regions::{Regions, Source};
use super::{Image, OfflineError};
use crate::bootstrap;

/// The directory, beside the volumes, for inodes that no surviving path leads to.
const LOST_AND_FOUND: &[u8] = b"lost+found";
const STALE: &str = "copied from an older replica, because the newest is damaged";

/// Receives the trees depth first. Every name is a single path component in the current directory.
///
/// An error is reported for the current path, and the walk goes on unless the destination is full.
pub trait Sink {
    /// Creates a directory, and makes it the current one.
    fn enter(&mut self, name: &[u8]) -> io::Result<()>;
    /// Returns to the parent directory.
    fn leave(&mut self) -> io::Result<()>;
    /// Creates anything but a directory. A regular file starts as a hole of its full size.
    fn create(&mut self, name: &[u8], inode: &InodeRecord) -> io::Result<()>;
    /// Writes to the file that was created last.
    fn write(&mut self, offset: u64, bytes: &[u8]) -> io::Result<()>;
    /// Adds a name for an inode with several links that was created before.
    fn link(&mut self, name: &[u8], ino: Ino) -> io::Result<()>;
    /// Sets owner, mode, extended attributes and times, once the content is complete.
    fn finish(&mut self, name: &[u8], inode: &InodeRecord) -> io::Result<()>;
    /// Reports that something at `path` is missing. An empty path stands for the whole copy.
    fn missing(&mut self, path: &[u8], what: &str);
    /// Reports that the end of the file at `path` is either a hole or an append that these replicas missed.
    fn uncertain_tail(&mut self, _path: &[u8], _bytes: Range<u64>) {}
    /// Announces an inode before the copy starts, for showing progress. Returns whether to announce the others too.
    fn announce(&mut self, _attr: &Attr) -> bool {
        false
    }
    /// Where the walk keeps its own state.
    fn scratch(&self) -> Scratch {
        Scratch::in_memory()
    }
}

/// A set of inodes. Its errors end the walk, as a full destination does.
struct Inodes(SpillMap);

impl Inodes {
    fn insert(&mut self, ino: Ino) -> io::Result<()> {
        self.0
            .insert(&ino.0.to_be_bytes(), &[])
            .map_err(Self::fatal)
    }

    fn contains(&self, ino: Ino) -> io::Result<bool> {
        self.0.contains(&ino.0.to_be_bytes()).map_err(Self::fatal)
    }

    fn compact(&mut self) -> io::Result<()> {
        self.0.compact().map_err(Self::fatal)
    }

    fn fatal((KvError::Corrupt(why) | KvError::Failed(why)): KvError) -> io::Error {
        io::Error::new(io::ErrorKind::StorageFull, why)
    }
}

/// The replicas to copy from.
pub struct Salvage<'a, K: Disk> {
    images: &'a [Image<K>],
    set_aside: bool,
}

impl<'a, K: Disk> Salvage<'a, K> {
    /// With `set_aside`, replicas that were set aside after a rollback take precedence; otherwise they are ignored.
    ///
    /// # Errors
    /// When the images are of different clusters, or hold no such replica.
    pub fn new(images: &'a [Image<K>], set_aside: bool) -> Result<Self, OfflineError> {
        let mut clusters = images.iter().filter_map(|it| Some(it.identity?.member?.0));
        if let Some(one) = clusters.next()
            && let Some(other) = clusters.find(|other| *other != one)
        {
            return Err(OfflineError::OtherCluster(one, other));
        }
        if set_aside && images.iter().all(|it| it.set_aside.is_empty()) {
            return Err(OfflineError::NothingSetAside);
        }
        Ok(Self { images, set_aside })
    }

    /// Whether the images hold a quorum of each of their groups, and so every acknowledged change to them.
    #[must_use]
    pub fn has_quorums(&self) -> bool {
        let replicas = self.images.iter().flat_map(|it| &it.replicas);
        let all: Vec<_> = replicas.map(|it| &it.0).collect();
        let mut tiles = [Space::Meta, Space::Data]
            .into_iter()
            .flat_map(|space| polyfs_recovery::tiles(space, &all));
        let lacks_group = tiles.any(|tile| {
            tile.sources
                .first()
                .is_some_and(|best| all[*best].is_remnant())
        });
        !lacks_group
            && all
                .iter()
                .all(|it| it.is_remnant() || it.has_quorum(all.iter().copied()))
    }

    /// Copies every volume.
    ///
    /// # Errors
    /// When the destination is full, or the sink cannot return to a parent directory.
    pub fn run(&self, sink: &mut dyn Sink) -> io::Result<()> {
        let mut replicas = Vec::new();
        for image in self.images {
            let diverged = image.set_aside.iter().filter(|_| self.set_aside);
            let all = diverged
                .map(|it| (it, true))
                .chain(image.replicas.iter().map(|it| (it, false)));
            replicas.extend(
                all.map(|(it, is_set_aside)| (image, it, image.state(&it.1), is_set_aside)),
            );
        }
        let sources = replicas
            .iter()
            .map(|(image, (summary, record), state, is_set_aside)| Source {
                image: *image,
                summary,
                lineage: record.lineage,
                state: Patch::new(state),
                is_set_aside: *is_set_aside,
            });
        let sources: Vec<_> = sources.collect();
        let (volumes, scratch) = (volumes(&sources), sink.scratch());
        let mut walk = Walk {
            regions: &Regions::new(self.images, sources),
            sink,
            path: Vec::new(),
            visited: Inodes(SpillMap::new(&scratch)),
            incomplete: Inodes(SpillMap::new(&scratch)),
        };
        walk.announce();
        for problem in &walk.regions.problems {
            walk.report(problem);
        }
        for (name, root) in volumes {
            walk.tree(name.into_bytes(), root)?;
        }
        walk.unreachable()
    }
}

fn volumes<K: Disk>(sources: &[Source<'_, K>]) -> SortedMap<String, Ino> {
    let masters = sources
        .iter()
        .filter(|it| it.summary.group == GroupId::MASTER);
    let states =
        masters.filter_map(|it| Some((it.summary.last, machines::master_state(&it.state).ok()?)));
    match states.max_by_key(|(last, _)| *last) {
        Some((_, state)) => state
            .trees()
            .into_iter()
            .map(|(name, it)| (name, it.root))
            .collect(),
        None => SortedMap::from([("default".into(), bootstrap::ROOT)]),
    }
}

/// A directory that is being copied.
struct Listing {
    inode: InodeRecord,
    /// The parts of its bucket that remain, the last one in progress.
    parts: Vec<Places>,
    after: Cookie,
    page: Vec<(Cookie, Name, Ino)>,
}

struct Walk<'a, K: Disk> {
    regions: &'a Regions<'a, K>,
    sink: &'a mut dyn Sink,
    path: Vec<Name>,
    visited: Inodes,
    incomplete: Inodes,
}

impl<K: Disk> Walk<'_, K> {
    fn report(&mut self, what: &str) {
        self.sink.missing(&self.path.join(&b'/'), what);
    }

    /// Skips unreadable inodes, which the copy reports.
    fn announce(&mut self) {
        for part in self.regions.parts(Places::ALL) {
            let mut after = Ino(0);
            while let Ok((page, _)) = self.regions.meta(Place(part.start), |state| {
                offline::inodes(state, part, after)
            }) && let Some(last) = page.last()
            {
                after = last.ino;
                if !page
                    .iter()
                    .all(|attr| attr.nlink == 0 || self.sink.announce(attr))
                {
                    return;
                }
            }
        }
    }

    /// Reports a failure of the sink; only a full destination ends the walk.
    fn tolerate<T>(&mut self, result: io::Result<T>) -> io::Result<Option<T>> {
        match result {
            Err(error)
                if !matches!(
                    error.kind(),
                    io::ErrorKind::StorageFull | io::ErrorKind::QuotaExceeded
                ) =>
            {
                self.report(&format!("not fully written: {error}"));
                Ok(None)
            }
            other => other.map(Some),
        }
    }

    fn read<T>(
        &mut self,
        what: &str,
        place: Place,
        read: impl Fn(&dyn KvRead) -> Result<T, KvError>,
    ) -> Option<T> {
        let result = self.regions.meta(place, read);
        match &result {
            Ok((_, false)) => {}
            Ok((_, true)) => self.report(STALE),
            Err(why) => self.report(&format!("{what}: {why}")),
        }
        result.ok().map(|(value, _)| value)
    }

    /// Iterative, because directories may be nested to any depth.
    fn tree(&mut self, name: Name, root: Ino) -> io::Result<()> {
        let mut stack = Vec::from_iter(self.visit(name, root)?);
        while let Some(mut listing) = stack.pop() {
            if let Some((_, name, child)) = self.next_entry(&mut listing) {
                stack.push(listing);
                stack.extend(self.visit(name, child)?);
            } else {
                self.sink.leave()?;
                let name = self.path.last().expect("a directory has a name");
                let finished = self.sink.finish(name, &listing.inode);
                self.tolerate(finished)?;
                self.path.pop();
            }
        }
        Ok(())
    }

    fn next_entry(&mut self, listing: &mut Listing) -> Option<(Cookie, Name, Ino)> {
        while listing.page.is_empty() {
            let (part, dir) = (*listing.parts.last()?, listing.inode.attr.ino);
            let page = self.read("directory entries", Place(part.start), |state| {
                offline::entries(state, part, dir, listing.after)
            });
            listing.page = page.unwrap_or_default();
            listing.after = listing.page.last().map_or(Cookie::START, |entry| entry.0);
            if listing.page.is_empty() {
                listing.parts.pop();
            }
        }
        listing.page.pop()
    }

    /// Copies one entry. A directory is entered, and stays on the path.
    fn visit(&mut self, name: Name, ino: Ino) -> io::Result<Option<Listing>> {
        self.path.push(name.clone());
        let copied = self.copy(&name, ino);
        let listing = self.tolerate(copied)?.flatten();
        if listing.is_none() {
            self.path.pop();
        }
        Ok(listing)
    }

    fn copy(&mut self, name: &[u8], ino: Ino) -> io::Result<Option<Listing>> {
        let Some(found) = self.read("everything", ino.place(), |state| {
            offline::inode(state, ino)
        }) else {
            return Ok(None);
        };
        let Some(mut inode) = found else {
            self.report("everything: no replica has its inode");
            return Ok(None);
        };
        if inode.attr.kind == FileKind::Directory {
            if self.visited.contains(ino)? {
                self.report("a second name of a directory that was copied elsewhere");
                return Ok(None);
            }
            self.sink.enter(name)?;
            self.visited.insert(ino)?;
            let parts = self.regions.parts(ino.bucket().places());
            let times = |part: &Places| {
                self.regions
                    .meta(Place(part.start), |state| {
                        offline::fragment_times(state, ino)
                    })
                    .ok()?
                    .0
            };
            inode.attr.mtime = parts
                .iter()
                .filter_map(times)
                .max()
                .map_or(inode.attr.mtime, |(_, mtime)| mtime);
            return Ok(Some(Listing {
                inode,
                parts,
                after: Cookie::START,
                page: Vec::new(),
            }));
        }
        if inode.attr.nlink > 1 && self.visited.contains(ino)? {
            match self.sink.link(name, ino) {
                Ok(()) => {
                    if self.incomplete.contains(ino)? {
                        self.report("content: it is a hard link to an incomplete file");
                    }
                    return Ok(None);
                }
                Err(error) => {
                    self.report(&format!("the hard link, so it is a separate copy: {error}"))
                }
            }
        }
        self.include_appends(&mut inode.attr);
        self.sink.create(name, &inode)?;
        self.visited.insert(ino)?;
        if inode.attr.kind == FileKind::Regular {
            self.content(&inode)?;
        }
        self.sink.finish(name, &inode).map(|()| None)
    }

    /// The inode of a file with an open tail lacks the size and the time of its last appends.
    fn include_appends(&mut self, attr: &mut Attr) {
        match self.regions.appended(attr.ino) {
            Ok(Some((size, mtime))) => {
                attr.size = attr.size.max(size);
                attr.mtime = attr.mtime.max(mtime);
            }
            Ok(None) => {}
            Err(why) => {
                return self.report(&format!("any appends after byte {}: {why}", attr.size));
            }
        }
        if self.regions.may_lack_appends(attr.ino) {
            let size = attr.size;
            self.report(&format!(
                "any appends after byte {size} that only other nodes had"
            ));
        }
    }

    fn content(&mut self, inode: &InodeRecord) -> io::Result<()> {
        let Attr { ino, size, .. } = inode.attr;
        self.write(0, &inode.inline, size)?;
        let (mut next, end) = (
            u64::from(!inode.inline.is_empty()),
            size.div_ceil(CHUNK_BYTES),
        );
        let mut gaps = Gaps::default();
        while next < end {
            let runs = self.read("content", ino.place(), |state| {
                offline::chunk_runs(state, ino, next, end)
            });
            let Some(runs) = runs.filter(|runs| !runs.is_empty()) else {
                break;
            };
            for run in runs {
                for number in run.first.max(next)..end.min(run.first + run.count) {
                    let chunk = ChunkName {
                        ino,
                        version: run.version,
                        number,
                    };
                    // The metadata may have missed that a clone got its own copy.
                    let origin = match run.is_borrowed() && !self.regions.has_chunk(&chunk) {
                        true => self
                            .read("content", ino.place(), |state| {
                                offline::origin(state, ino, number)
                            })
                            .flatten(),
                        false => None,
                    };
                    match origin {
                        Some(it) => self.chunk(
                            (&it.chunk(number), Some(it.snapshot.era)),
                            it.written,
                            size,
                            &mut gaps,
                        )?,
                        None => self.chunk(
                            (&chunk, None),
                            run.written || run.is_borrowed(),
                            size,
                            &mut gaps,
                        )?,
                    }
                }
                next = run.first + run.count;
            }
        }
        for (Range { start, end }, why) in gaps.0 {
            self.incomplete.insert(ino)?;
            self.report(&format!("bytes {start}..{end}: {why}"));
        }
        Ok(())
    }

    fn chunk(
        &mut self,
        (chunk, snapshot): (&ChunkName, Option<polyfs_schema::snapshot::Era>),
        written: bool,
        size: u64,
        gaps: &mut Gaps,
    ) -> io::Result<()> {
        let start = chunk.number * CHUNK_BYTES;
        let whole = start..size.min(start + CHUNK_BYTES);
        let found = match snapshot {
            Some(era) => self.regions.chunk_at(chunk, era),
            None => self.regions.chunk(chunk),
        };
        match found {
            Ok((Some(parts), is_stale)) => {
                let stored_end = parts.last().map_or(start, |(offset, bytes)| {
                    start + offset + bytes.as_ref().map_or(PAGE_BYTES, |it| it.len()) as u64
                });
                if whole.end == size && stored_end < size && !self.regions.has_quorum_for(chunk) {
                    self.sink
                        .uncertain_tail(&self.path.join(&b'/'), stored_end..size);
                }
                let lost = self.lost_ranges((chunk, snapshot), size, gaps);
                if is_stale {
                    gaps.add(whole, STALE);
                }
                let mut parts = parts.into_iter().peekable();
                while let Some((offset, bytes)) = parts.next() {
                    let (at, next) = (start + offset, parts.peek().map(|it| it.0));
                    match bytes {
                        // The padding before a gap is no content. It reads as zeros in the copy, like the gap.
                        Ok(bytes) if next != Some(offset + bytes.len() as u64) => {
                            let content = &bytes[..offline::written_length(&bytes)];
                            self.write_except(&lost, at, content, size)?;
                        }
                        Ok(bytes) => self.write_except(&lost, at, &bytes, size)?,
                        Err(why) => gaps.add(at..size.min(at + PAGE_BYTES as u64), why),
                    }
                }
            }
            // Preallocated, or never committed. Only a replica can tell that.
            Ok((None, _)) if !written => drop(self.lost_ranges((chunk, snapshot), size, gaps)),
            Ok((None, _)) => gaps.add(whole, "the newest replica does not have them"),
            Err(why) => gaps.add(whole, &why),
        }
        Ok(())
    }

    /// Reports the ranges of the file in which a chunk's stored bytes are not its content, and returns them in order.
    fn lost_ranges(
        &self,
        (chunk, snapshot): (&ChunkName, Option<polyfs_schema::snapshot::Era>),
        size: u64,
        gaps: &mut Gaps,
    ) -> Vec<Range<u64>> {
        let len = polyfs_region::lost::length_within(size, chunk.number);
        let in_file = |range: Range<u32>| {
            let start = chunk.number * CHUNK_BYTES;
            start + u64::from(range.start)..start + u64::from(range.end)
        };
        let found = self
            .regions
            .truncated_from(chunk, snapshot)
            .and_then(|from| {
                let current = from.map_or(len, |it| it.min(len));
                Ok((self.regions.lost_ranges(chunk, snapshot, current)?, current))
            });
        let (ranges, current) = found.unwrap_or_else(|why| {
            gaps.add(in_file(0..len), &why);
            (Vec::new(), len)
        });
        let mut lost: Vec<_> = ranges.into_iter().map(in_file).collect();
        for range in &lost {
            gaps.add(range.clone(), "an earlier recovery lost them");
        }
        let outdated = in_file(current..len);
        gaps.add(
            outdated.clone(),
            "the newest replica predates their truncation",
        );
        lost.push(outdated);
        lost
    }

    /// Writes the parts of `bytes` that lie outside the sorted ranges `lost`.
    fn write_except(
        &mut self,
        lost: &[Range<u64>],
        offset: u64,
        bytes: &[u8],
        size: u64,
    ) -> io::Result<()> {
        let rest = |at: u64| {
            let skipped = usize::try_from(at - offset).unwrap_or(usize::MAX);
            bytes.get(skipped..).unwrap_or_default()
        };
        let mut at = offset;
        for range in lost {
            self.write(at, rest(at), size.min(range.start))?;
            at = at.max(range.end);
        }
        self.write(at, rest(at), size)
    }

    fn write(&mut self, offset: u64, bytes: &[u8], size: u64) -> io::Result<()> {
        let room = usize::try_from(size.saturating_sub(offset)).unwrap_or(usize::MAX);
        match &bytes[..bytes.len().min(room)] {
            [] => Ok(()),
            inside => self.sink.write(offset, inside),
        }
    }

    /// Copies what no path led to. Directories go first, so that their files keep their names.
    fn unreachable(&mut self) -> io::Result<()> {
        self.visited.compact()?;
        let mut parts = self.regions.parts(Places::ALL);
        parts.retain(|part| self.regions.covers(Place(part.start)));
        for directories in [true, false] {
            for part in &parts {
                let mut after = Ino(0);
                while let Some(page) = self.read("the list of inodes", Place(part.start), |state| {
                    offline::inodes(state, *part, after)
                }) && let Some(last) = page.last()
                {
                    after = last.ino;
                    for attr in page {
                        if attr.nlink > 0 && (attr.kind == FileKind::Directory) == directories {
                            self.adopt(attr)?;
                        }
                    }
                }
            }
        }
        self.path.pop().map_or(Ok(()), |_| self.sink.leave())
    }

    /// Copies an unvisited inode to `lost+found`, starting with its highest unvisited ancestor.
    fn adopt(&mut self, attr: Attr) -> io::Result<()> {
        let (mut chain, mut next) = (Vec::new(), Some(attr));
        while let Some(attr) = next.take()
            && !self.visited.contains(attr.ino)?
            && !chain.contains(&attr.ino)
        {
            chain.push(attr.ino);
            if attr.kind == FileKind::Directory {
                let parent = self.regions.meta(attr.parent.place(), |state| {
                    offline::inode(state, attr.parent)
                });
                next = parent.ok().and_then(|(found, _)| found).map(|it| it.attr);
            }
        }
        for ino in chain.into_iter().rev() {
            if self.visited.contains(ino)? {
                continue;
            }
            if self.path.is_empty() {
                self.sink.enter(LOST_AND_FOUND)?;
                self.path.push(LOST_AND_FOUND.to_vec());
            }
            let name = format!("#{}", ino.0).into_bytes();
            self.sink
                .missing(&[LOST_AND_FOUND, &name].join(&b'/'), "its original path");
            self.tree(name, ino)?;
        }
        Ok(())
    }
}

/// The missing byte ranges of a file, with the cause; adjacent ones are merged.
#[derive(Default)]
struct Gaps(Vec<(Range<u64>, String)>);

impl Gaps {
    fn add(&mut self, range: Range<u64>, why: &str) {
        match self.0.last_mut() {
            _ if range.is_empty() => {}
            Some((last, cause)) if last.end == range.start && cause == why => last.end = range.end,
            _ => self.0.push((range, why.into())),
        }
    }
}
