//! Writes the data of one regular file.

use std::collections::VecDeque;
use std::io;
use std::ops::Range;

use bytes::Bytes;
use polyfs_schema::old_pages::PageMask;

use super::difference::{Patch, Source, data_bytes, pages_of};
use super::{Pass, add};
use crate::Error;
use crate::extract::Filesystem as _;
use crate::snapshot::{CHUNK_BYTES, PAGE_BYTES, Pending};
use crate::volume::session::OpenFile;

/// The chunks whose reads are in flight.
const READ_AHEAD: usize = 6;
/// The chunks whose queries for holes are in flight.
const QUERIES_AHEAD: usize = 32;
/// A new file is synced before each multiple of this size. An interrupted one is thus complete below the last that it has passed.
const WINDOW_BYTES: u64 = 64 << 20;

/// Fills a new file, or one that an interrupted pass has left with `length` bytes.
pub(super) fn fill(
    pass: Pass<'_>,
    source: &Source,
    file: &OpenFile,
    length: u64,
) -> Result<(), Error> {
    if source.image.inode.size == 0 {
        return Ok(());
    }
    let stored = length.saturating_sub(1) / WINDOW_BYTES * WINDOW_BYTES;
    let (mut writer, mut chunks) = (Writer::new(pass, source, file, true), source.chunks());
    while let Some(chunk) = chunks
        .next(pass.target)
        .map_err(Error::reading(&source.path))?
    {
        add(&pass.progress.bytes, data_bytes(&chunk));
        if chunk.number * u64::from(CHUNK_BYTES) >= stored {
            writer.start(Patch {
                number: chunk.number,
                pages: chunk.all_pages(),
                chunk: Some(chunk),
            })?;
        }
    }
    writer.finish()?;
    if writer.end < source.image.inode.size {
        let resized = pass.destination.set_size(file, source.image.inode.size);
        resized.map_err(Error::writing(&source.path))?;
        writer.finish()?;
    }
    Ok(())
}

/// Counts the data of a file that an interrupted pass has completed.
pub(super) fn skip(pass: Pass<'_>, source: &Source) -> Result<(), Error> {
    let mut chunks = source.chunks();
    while let Some(chunk) = chunks
        .next(pass.target)
        .map_err(Error::reading(&source.path))?
    {
        add(&pass.progress.bytes, data_bytes(&chunk));
    }
    Ok(())
}

/// Changes a file that had its content in the base snapshot.
pub(super) fn patch(
    pass: Pass<'_>,
    source: &Source,
    file: &OpenFile,
    patches: Vec<Patch>,
) -> Result<(), Error> {
    let resized = pass.destination.set_size(file, source.image.inode.size);
    resized.map_err(Error::writing(&source.path))?;
    let mut writer = Writer::new(pass, source, file, false);
    for patch in patches {
        writer.start(patch)?;
    }
    writer.finish()
}

struct Writer<'a> {
    pass: Pass<'a>,
    source: &'a Source,
    file: &'a OpenFile,
    /// The file has no data that must become a hole, and the patches ascend.
    is_new: bool,
    /// Each with the pages of its chunk that may hold data.
    queries: VecDeque<(Patch, Pending<PageMask>)>,
    /// Each with the bytes of its chunk that are being read.
    reads: VecDeque<(Patch, Range<u32>, Pending<Bytes>)>,
    /// The end of the last write.
    end: u64,
}

impl<'a> Writer<'a> {
    const fn new(pass: Pass<'a>, source: &'a Source, file: &'a OpenFile, is_new: bool) -> Self {
        Self {
            pass,
            source,
            file,
            is_new,
            queries: VecDeque::new(),
            reads: VecDeque::new(),
            end: 0,
        }
    }

    fn start(&mut self, patch: Patch) -> Result<(), Error> {
        let pages = patch.pages;
        let query = match patch
            .chunk
            .as_ref()
            .filter(|it| pages.within(it.all_pages()) == it.all_pages())
        {
            Some(whole) => whole.data_pages(self.pass.target.reader),
            None => Box::new(move || Ok(pages)),
        };
        self.queries.push_back((patch, query));
        self.read_until(QUERIES_AHEAD - 1)
    }

    fn read_until(&mut self, in_flight: usize) -> Result<(), Error> {
        while self.queries.len() > in_flight
            && let Some((patch, query)) = self.queries.pop_front()
        {
            let pages = query().map_err(Error::reading(&self.source.path))?;
            self.read(patch, pages)?;
        }
        Ok(())
    }

    /// One read spans all `pages`, because a database changes many scattered ones. The rest of the patch is holes.
    fn read(&mut self, patch: Patch, pages: PageMask) -> Result<(), Error> {
        let length = patch.chunk.as_ref().map_or(0, |it| it.length);
        let span = pages.ranges().reduce(|first, last| first.start..last.end);
        let span = span.unwrap_or_default();
        let [start, end] = [span.start, span.end].map(|it| length.min(u32::from(it) * PAGE_BYTES));
        let read = match patch.chunk.as_ref().filter(|_| start < end) {
            Some(chunk) => chunk.read(self.pass.target.reader, start..end),
            None => Box::new(|| Ok(Bytes::new())),
        };
        self.reads.push_back((patch, start..end, read));
        self.store_until(READ_AHEAD - 1)
    }

    fn finish(&mut self) -> Result<(), Error> {
        self.read_until(0)?;
        self.store_until(0)?;
        self.sync().map_err(Error::writing(&self.source.path))
    }

    fn sync(&self) -> io::Result<()> {
        let file = self.file;
        self.pass.destination.fsync(file.ino, Some(file.handle))
    }

    fn store_until(&mut self, in_flight: usize) -> Result<(), Error> {
        let path = &self.source.path;
        while self.reads.len() > in_flight
            && let Some((patch, span, read)) = self.reads.pop_front()
        {
            let data = read().map_err(Error::reading(path))?;
            self.store(&patch, span, &data)
                .map_err(Error::writing(path))?;
        }
        Ok(())
    }

    fn store(&mut self, patch: &Patch, span: Range<u32>, data: &[u8]) -> io::Result<()> {
        let bytes_of = |pages: &Range<u16>| {
            let at = |page| (u32::from(page) * PAGE_BYTES).clamp(span.start, span.end) - span.start;
            &data[at(pages.start) as usize..at(pages.end) as usize]
        };
        let chunk = patch.chunk.as_ref();
        let mut kept = chunk.map_or(PageMask::NONE, |it| {
            it.allocated.within(pages_of(it.length))
        });
        // The inode's record of its blocks may lag the data, so only zeros can be holes.
        for page in patch.pages.without(kept).ranges().flatten() {
            let bytes = bytes_of(&(page..page + 1));
            if bytes != &[0; PAGE_BYTES as usize][..bytes.len()] {
                kept = kept.with(PageMask::single(page));
            }
        }
        let offset =
            |page| patch.number * u64::from(CHUNK_BYTES) + u64::from(page) * u64::from(PAGE_BYTES);
        let (destination, size) = (self.pass.destination, self.source.image.inode.size);
        for pages in patch.pages.without(kept).ranges() {
            if !self.is_new && offset(pages.start) < size {
                destination.punch(self.file, offset(pages.start)..offset(pages.end))?;
            }
        }
        for pages in patch.pages.within(kept).ranges() {
            let (start, end) = (offset(pages.start), offset(pages.end).min(size));
            if self.is_new && self.end > 0 && start / WINDOW_BYTES > (self.end - 1) / WINDOW_BYTES {
                self.sync()?;
            }
            // Inline content can end before its page and its file.
            let mut bytes = bytes_of(&pages).to_vec();
            bytes.resize(usize::try_from(end - start).expect("at most a chunk"), 0);
            destination.write(self.file, start, bytes)?;
            add(&self.pass.progress.written, end - start);
            self.end = end;
        }
        Ok(())
    }
}
