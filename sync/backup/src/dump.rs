//! Writes one file of a backup, or a directory as tar, to a stream.

use std::io::{self, BufWriter, Read, Write};
use std::time::Duration;

use polyfs_transfer::{Entry, EntryPath, Error, Kind, Layout, Problems, Resumable, Sink, tar};

use crate::repository::Repository;
use crate::restore::Restore;

const BUFFER_BYTES: usize = 256 << 10;

/// Writes the one path that `restore` selects. A file ends with an error at its first damaged byte. An archive continues,
/// and leaves out the sockets, which are passed to `on_skip`.
pub fn dump(
    repository: &Repository,
    restore: &Restore,
    output: &mut (dyn Write + Send),
    problems: &Problems,
    on_skip: fn(&EntryPath),
) -> Result<(), crate::Error> {
    if restore.has_directory() {
        let mut sink = Unresumable(tar::writer(Box::new(output), on_skip));
        return restore.run_tolerant(repository, &mut sink, Duration::MAX, &|_| {}, problems);
    }
    let file = FileWriter(BufWriter::with_capacity(BUFFER_BYTES, output));
    let mut sink = Unresumable(Box::new(file));
    restore.run(repository, &mut sink, Duration::MAX, &|_| {})
}

struct Unresumable<'a>(Box<dyn Sink + 'a>);

impl Sink for Unresumable<'_> {
    fn add(&mut self, entry: &Entry, data: &mut dyn Read) -> Result<(), Error> {
        self.0.add(entry, data)
    }

    fn tolerate(&mut self, problems: &Problems) {
        self.0.tolerate(problems);
    }

    fn finish(&mut self) -> Result<(), Error> {
        self.0.finish()
    }
}

impl Resumable for Unresumable<'_> {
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
            Kind::Directory => return Ok(()),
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
