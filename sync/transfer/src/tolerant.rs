//! A sink that continues after lost data and refused entries, and leaves no damaged file under its own name.

use std::io::{self, Cursor, ErrorKind, Read};

use crate::stream::PIECE_BYTES;
use crate::{Entry, EntryPath, Error, Kind, Layout, Loss, Problems, Sink};

/// Leaves room for the suffix within 255 bytes.
const STEM_BYTES_MAX: usize = 220;

/// Wraps a sink, and records what it cannot store.
///
/// A source reports lost data as `InvalidData`. Such a read must consume as many bytes as its buffer has, which is one
/// extent's part of an aligned MiB.
pub struct Tolerant<'a> {
    sink: &'a mut dyn Sink,
    problems: &'a Problems,
    tag: &'a str,
}

impl<'a> Tolerant<'a> {
    /// A damaged file becomes `NAME.damaged-TAG`. No name in the source should have that tag.
    pub fn new(sink: &'a mut dyn Sink, problems: &'a Problems, tag: &'a str) -> Self {
        sink.tolerate(problems);
        Self {
            sink,
            problems,
            tag,
        }
    }

    fn damaged_path(&self, path: &EntryPath) -> Option<EntryPath> {
        let (bytes, name) = (path.as_bytes(), path.names().pop()?);
        let excess = name.len().saturating_sub(STEM_BYTES_MAX);
        let stem = &bytes[..bytes.len() - excess];
        EntryPath::parse(&[stem, b".damaged-", self.tag.as_bytes()].concat()).ok()
    }

    /// Removes what an earlier attempt kept of a file that is now whole. Shortened names are ambiguous, and stay.
    fn remove_remains(&mut self, entry: &Entry, layout: &Layout) -> Result<(), Error> {
        if layout.pieces(PIECE_BYTES).nth(1).is_some()
            && let Some(path) = self.damaged_path(&entry.path)
            && path.as_bytes().starts_with(entry.path.as_bytes())
        {
            self.sink.withdraw(
                &Entry {
                    path,
                    ..entry.clone()
                },
                None,
            )?;
        }
        Ok(())
    }

    fn add_file(
        &mut self,
        entry: &Entry,
        layout: &Layout,
        data: &mut dyn Read,
    ) -> Result<(), Error> {
        let mut data = ZeroFilled { data, loss: None };
        // A file without a readable piece is never started.
        let (mut lost_bytes, mut first) = (0, Vec::new());
        for (_, length) in layout.pieces(PIECE_BYTES) {
            let mut piece = vec![0; length as usize];
            match data.data.read_exact(&mut piece) {
                Ok(()) => {
                    first = piece;
                    break;
                }
                Err(error) => data.note(error).map_err(Error::reading(&entry.path))?,
            }
            lost_bytes += u64::from(length);
        }
        let is_started = lost_bytes == 0 || !first.is_empty();
        if is_started {
            let start = io::repeat(0).take(lost_bytes).chain(Cursor::new(first));
            self.sink.add(entry, &mut start.chain(&mut data))?;
        }
        let Some(cause) = data.loss else {
            return self.remove_remains(entry, layout);
        };
        let rest = self.damaged_path(&entry.path).filter(|_| is_started);
        let loss = rest.clone().map_or(Loss::Entry, Loss::Data);
        let withdrawn = self.sink.withdraw(entry, rest);
        // The destination may have refused the file altogether.
        if !self.problems.is_absent(&entry.path) {
            self.problems
                .add_damage(&entry.path, loss, cause.to_string());
        }
        withdrawn
    }
}

impl Sink for Tolerant<'_> {
    fn add(&mut self, entry: &Entry, data: &mut dyn Read) -> Result<(), Error> {
        match &entry.kind {
            Kind::File(layout) => self.add_file(entry, layout, data),
            Kind::HardLink(target) if self.problems.skips_link(&entry.path, target) => Ok(()),
            _ => self.sink.add(entry, data),
        }
    }

    fn finish(&mut self) -> Result<(), Error> {
        self.sink.finish()
    }

    fn skip(&mut self, path: &EntryPath, loss: Loss, cause: io::Error) -> Result<(), Error> {
        if cause.kind() != ErrorKind::InvalidData {
            return Err(Error::Read(path.clone(), cause));
        }
        self.problems.add_damage(path, loss, cause.to_string());
        Ok(())
    }
}

/// Yields zeros for lost data.
struct ZeroFilled<'a> {
    data: &'a mut dyn Read,
    /// The cause of the first loss.
    loss: Option<io::Error>,
}

impl ZeroFilled<'_> {
    /// Returns any error but a loss.
    fn note(&mut self, error: io::Error) -> io::Result<()> {
        if error.kind() != ErrorKind::InvalidData {
            return Err(error);
        }
        self.loss.get_or_insert(error);
        Ok(())
    }
}

impl Read for ZeroFilled<'_> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        self.data.read(buffer).or_else(|error| {
            buffer.fill(0);
            self.note(error).map(|()| buffer.len())
        })
    }
}
