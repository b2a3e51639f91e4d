//! The two ends of an entry stream, and the copy between them.

use std::io::{self, Read};

use crate::{Entry, EntryPath, Error, Kind, Loss, Problems};

/// A tree that can be read once.
pub trait Source: Send {
    /// Passes every entry to `sink`. Succeeds only if the tree was read completely.
    fn send_to(&mut self, sink: &mut dyn Sink) -> Result<(), Error>;
}

/// A destination for a tree. After an error it must be dropped.
pub trait Sink: Send {
    /// Stores an entry, possibly later. For a file, `data` yields the bytes of its extents, without the holes.
    ///
    /// A directory may follow its content or be left out. A later entry replaces an earlier one with the same path.
    fn add(&mut self, entry: &Entry, data: &mut dyn Read) -> Result<(), Error>;

    /// Completes the tree. A volume or directory is durable afterwards.
    fn finish(&mut self) -> Result<(), Error>;

    /// From now on, records the failures that concern one entry instead of returning them.
    fn tolerate(&mut self, _problems: &Problems) {}

    /// Learns that the source cannot read a path. The source continues unless this fails.
    fn skip(&mut self, path: &EntryPath, _loss: Loss, cause: io::Error) -> Result<(), Error> {
        Err(Error::Read(path.clone(), cause))
    }

    /// Takes a damaged file's name away. If the file was added, it moves to `rest`.
    ///
    /// A stream cannot remove a name, so by default a dangling symbolic link replaces it.
    fn withdraw(&mut self, file: &Entry, rest: Option<EntryPath>) -> Result<(), Error> {
        let Some(path) = rest else { return Ok(()) };
        let mut entry = file.clone();
        (entry.path, entry.kind) = (path, Kind::HardLink(file.path.clone()));
        self.add(&entry, &mut io::empty())?;
        (entry.path, entry.kind) = (
            file.path.clone(),
            Kind::Symlink(b".polyfs-damaged".to_vec()),
        );
        entry.metadata.xattrs.clear();
        self.add(&entry, &mut io::empty())
    }
}

/// The size of a tree, or of the part that has been copied.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Totals {
    /// Names of every type.
    pub entries: u64,
    /// File data, without holes.
    pub bytes: u64,
}

/// Copies a tree and finishes the sink. Calls `progress` after each entry and each block of data.
pub fn copy(
    source: &mut dyn Source,
    sink: &mut dyn Sink,
    progress: &(dyn Fn(Totals) + Sync),
) -> Result<Totals, Error> {
    let mut counting = CountingSink {
        sink,
        totals: Totals::default(),
        progress,
    };
    source.send_to(&mut counting)?;
    counting.finish()?;
    Ok(counting.totals)
}

/// Counts a tree's entries and data without storing them.
pub fn measure(source: &mut dyn Source) -> Result<Totals, Error> {
    let mut totals = Totals::default();
    source.send_to(&mut totals)?;
    Ok(totals)
}

impl Sink for Totals {
    fn add(&mut self, entry: &Entry, _: &mut dyn Read) -> Result<(), Error> {
        self.entries += 1;
        if let Kind::File(layout) = &entry.kind {
            self.bytes = self.bytes.saturating_add(layout.data_bytes());
        }
        Ok(())
    }

    fn finish(&mut self) -> Result<(), Error> {
        Ok(())
    }
}

struct CountingSink<'a> {
    sink: &'a mut dyn Sink,
    totals: Totals,
    progress: &'a (dyn Fn(Totals) + Sync),
}

impl Sink for CountingSink<'_> {
    fn add(&mut self, entry: &Entry, data: &mut dyn Read) -> Result<(), Error> {
        self.totals.entries += 1;
        (self.progress)(self.totals);
        let mut data = CountingReader {
            data,
            totals: &mut self.totals,
            progress: self.progress,
        };
        self.sink.add(entry, &mut data)
    }

    fn finish(&mut self) -> Result<(), Error> {
        self.sink.finish()
    }

    fn skip(&mut self, path: &EntryPath, loss: Loss, cause: io::Error) -> Result<(), Error> {
        self.sink.skip(path, loss, cause)
    }
}

struct CountingReader<'a> {
    data: &'a mut dyn Read,
    totals: &'a mut Totals,
    progress: &'a (dyn Fn(Totals) + Sync),
}

impl Read for CountingReader<'_> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        let length = self.data.read(buffer)?;
        self.totals.bytes += length as u64;
        (self.progress)(*self.totals);
        Ok(length)
    }
}

/// The most data that is read or written at a time: one chunk of a volume.
pub(crate) const PIECE_BYTES: u32 = 1 << 20;

/// The next `length` bytes of an entry's data.
pub(crate) fn read_piece(
    path: &EntryPath,
    data: &mut dyn Read,
    length: u32,
) -> Result<Vec<u8>, Error> {
    let mut piece = vec![0; length as usize];
    data.read_exact(&mut piece).map_err(Error::reading(path))?;
    Ok(piece)
}
