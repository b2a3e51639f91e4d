//! Writes one file of a backup, or a directory as tar, to a stream.

use std::io::{self, BufWriter, Read, Write};
use std::time::Duration;

use polyfs_transfer::{Entry, EntryPath, Error, Kind, Layout, Problems, Resumable, Sink, tar};

use crate::repository::Repository;
use crate::restore::Restore;
use crate::selection::Selection;

const BUFFER_BYTES: usize = 256 << 10;

/// Writes the one path that `restore` selects. A file ends with an error at its first damaged byte. An archive continues,
/// and leaves out the sockets, which are passed to `on_skip`. It has no entries for the directories above the path.
pub fn dump(
    repository: &Repository,
    restore: &Restore,
    output: &mut (dyn Write + Send),
    problems: &Problems,
    on_skip: fn(&EntryPath),
) -> Result<(), crate::Error> {
    let selection = &restore.selection;
    if restore.has_directory() {
        let inner = tar::writer(Box::new(output), on_skip);
        let mut sink = DumpSink { inner, selection };
        return restore.run_tolerant(repository, &mut sink, Duration::MAX, &|_| {}, problems);
    }
    let file = FileWriter(BufWriter::with_capacity(BUFFER_BYTES, output));
    let inner = Box::new(file);
    let mut sink = DumpSink { inner, selection };
    restore.run(repository, &mut sink, Duration::MAX, &|_| {})
}

/// Omits the directories above the path: tar would give their owners and modes to the directories that it unpacks into.
struct DumpSink<'a> {
    inner: Box<dyn Sink + 'a>,
    selection: &'a Selection,
}

impl Sink for DumpSink<'_> {
    fn add(&mut self, entry: &Entry, data: &mut dyn Read) -> Result<(), Error> {
        if self.selection.is_ancestor(entry.path.as_bytes()) {
            return Ok(());
        }
        self.inner.add(entry, data)
    }

    fn tolerate(&mut self, problems: &Problems) {
        self.inner.tolerate(problems);
    }

    fn finish(&mut self) -> Result<(), Error> {
        self.inner.finish()
    }
}

impl Resumable for DumpSink<'_> {
    fn position(&self) -> u64 {
        0
    }

    fn checkpoint(&mut self, _: u64) -> Result<(), Error> {
        Ok(())
    }
}

/// Writes a file's content, with zeros for its holes.
struct FileWriter<'a>(BufWriter<&'a mut (dyn Write + Send)>);

impl FileWriter<'_> {
    fn write(&mut self, layout: &Layout, data: &mut dyn Read) -> io::Result<()> {
        let (mut position, end) = (0, layout.size()..layout.size());
        for extent in layout.extents().iter().chain([&end]) {
            let hole = io::repeat(0).take(extent.start - position);
            let content = Read::take(&mut *data, extent.end - extent.start);
            position += io::copy(&mut hole.chain(content), &mut self.0)?;
            if position != extent.end {
                return Err(io::ErrorKind::UnexpectedEof.into());
            }
        }
        self.0.flush()
    }
}

impl Sink for FileWriter<'_> {
    fn add(&mut self, entry: &Entry, data: &mut dyn Read) -> Result<(), Error> {
        let path = entry.path.clone();
        let refusal = match &entry.kind {
            Kind::File(layout) => {
                return self
                    .write(layout, data)
                    .map_err(|it| Error::Write(path, it));
            }
            Kind::Symlink(target) => {
                format!(
                    "it is a symbolic link to {}",
                    String::from_utf8_lossy(target)
                )
            }
            _ => "it is neither a regular file nor a directory".into(),
        };
        Err(Error::Read(path, io::Error::other(refusal)))
    }

    fn finish(&mut self) -> Result<(), Error> {
        Ok(())
    }
}
