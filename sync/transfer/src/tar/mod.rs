//! Tar streams as sources and sinks.
//!
//! The reader accepts the v7, ustar, GNU and pax formats, with GNU's four encodings of sparse files, and the extended
//! attributes and ACLs of GNU tar and libarchive. The writer produces pax. The `tar` crate is not used, because it
//! reads neither pax sparse files nor ACLs, and takes a truncated stream for a complete one.

mod acl;
mod compression;
mod header;
mod pax;
mod reader;
mod writer;

use std::io::{Read, Write};

use self::compression::Stream;
pub use self::compression::is_compressed;
use self::header::{BLOCK_BYTES, Header};
use self::reader::TarReader;
use self::writer::TarWriter;
use crate::recording::Recording;
use crate::{EntryPath, Error, Kind, Sink, Source};

/// Reads an archive, which may be compressed with gzip, zstd, xz or bzip2. It must have an entry and an end marker.
/// Owners are taken by number.
pub fn reader(input: Box<dyn Read + Send>) -> Box<dyn Source> {
    Box::new(Archive(input))
}

struct Archive(Box<dyn Read + Send>);

impl Source for Archive {
    fn send_to(&mut self, sink: &mut dyn Sink) -> Result<(), Error> {
        let input = std::mem::replace(&mut self.0, Box::new(std::io::empty()));
        let mut stream = Stream::open(input).map_err(|cause| Error::Archive(0, cause))?;
        let mut reader = TarReader::new(&mut stream, acl::resolve_locally);
        reader.send_to(sink)?;
        let end = reader.offset();
        drop(reader);
        stream.finish().map_err(|cause| Error::Archive(end, cause))
    }
}

/// Writes an archive. The format has no sockets, so each is left out and passed to `on_skip`.
pub fn writer<'a>(
    output: Box<dyn Write + Send + 'a>,
    on_skip: fn(&EntryPath),
) -> Box<dyn Sink + 'a> {
    Box::new(TarWriter::new(output, on_skip))
}

/// The fuzz target: decodes any bytes, also with repaired checksums, and panics unless an accepted archive round-trips.
#[doc(hidden)]
pub fn exercise_decoders(input: &[u8]) {
    let mut repaired = input.to_vec();
    for block in repaired.as_chunks_mut::<BLOCK_BYTES>().0 {
        if block[header::MAGIC].starts_with(b"ustar") {
            *block = Header(*block).sealed();
        }
    }
    let decode = |bytes: &[u8]| Recording::of(&mut TarReader::new(bytes, |_, _| None));
    for mut first in [input, &repaired].into_iter().flat_map(decode) {
        let mut archive = Vec::new();
        let mut sink = TarWriter::new(&mut archive, |_| {});
        crate::copy(&mut first, &mut sink, &|_| {}).expect("decoded entries can be encoded");
        drop(sink);
        let second = decode(&archive).expect("an encoded archive can be decoded");
        assert_eq!(first.0.len(), second.0.len());
        for ((old, old_data), (new, new_data)) in first.0.iter().zip(&second.0) {
            assert_eq!((&old.path, &old.metadata), (&new.path, &new.metadata));
            match (&old.kind, &new.kind) {
                // The writer pads extents with zeros.
                (Kind::File(old), Kind::File(new)) => assert_eq!(old.size(), new.size()),
                (old, new) => assert_eq!(old, new),
            }
            let nonzero = |byte: &&u8| **byte != 0;
            let old_data = old_data.iter().filter(nonzero);
            assert!(old_data.eq(new_data.iter().filter(nonzero)));
        }
    }
}
