//! Decodes a tar stream into entries.

use std::io::{self, BufReader, ErrorKind, Read};
use std::ops::Range;

use polyfs_schema::acl::{Acl, AclKind};
use polyfs_schema::attr::MODE_ALL;
use polyfs_schema::time::Timestamp;

use super::acl::{self, Resolver};
use super::header::{self, BLOCK_BYTES, Header, padding, until_nul};
use super::pax::{self, Records};
use crate::error::invalid;
use crate::{Device, Entry, EntryPath, Error, Kind, Layout, Metadata, Sink, Source};

const BUFFER_BYTES: usize = 128 << 10;
/// The limit on the extended headers of one entry, global ones included.
const EXTENSION_BYTES_MAX: u64 = 16 << 20;
/// The limit on a sparse file's extents, which take 16 bytes of memory each.
const EXTENTS_MAX: usize = 1 << 24;
/// This much is read beyond the end marker, so that a writer that pads its last record gets no SIGPIPE.
const TRAILER_BYTES_MAX: usize = 16 << 20;
/// The programs that unpack other formats, by magic number.
const COMPRESSORS: [(&[u8], &str); 3] = [
    (b"\x1f\x9d", "gzip"),
    (b"LZIP", "lzip"),
    (b"\x04\x22\x4d\x18", "lz4"),
];

/// The stream, which counts its bytes. Its end is always an error, because the end marker comes before it.
struct Input<R> {
    reader: BufReader<R>,
    offset: u64,
}

impl<R: Read> Read for Input<R> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        let length = self.reader.read(buffer)?;
        self.offset += length as u64;
        match length == 0 && !buffer.is_empty() {
            true => Err(io::Error::new(
                ErrorKind::UnexpectedEof,
                "the archive is truncated",
            )),
            false => Ok(length),
        }
    }
}

impl<R: Read> Input<R> {
    fn block(&mut self) -> io::Result<Header> {
        let mut block = Header([0; BLOCK_BYTES]);
        self.read_exact(&mut block.0)?;
        Ok(block)
    }

    /// The next header, or a block of zeros.
    fn header(&mut self) -> io::Result<Header> {
        let (is_first, mut header) = (self.offset == 0, Header([0; BLOCK_BYTES]));
        let is_valid = |header: &Header| header.is_zero() || header.has_valid_checksum();
        match self.read_exact(&mut header.0) {
            Ok(()) if is_valid(&header) => Ok(header),
            Err(error) if !is_first || error.kind() != ErrorKind::UnexpectedEof => Err(error),
            _ if !is_first => Err(invalid("a header is damaged: its checksum is wrong")),
            _ if self.offset == 0 => Err(invalid("the input is empty")),
            _ => Err(invalid(
                match COMPRESSORS.iter().find(|it| header.0.starts_with(it.0)) {
                    Some((_, program)) => format!(
                        "it is compressed; pipe it through `{program} -dc`, and give `-` as the source"
                    ),
                    None => "it is not a tar archive".into(),
                },
            )),
        }
    }

    /// Discards everything before an offset, and the padding after that.
    fn skip_to(&mut self, end: u64) -> io::Result<()> {
        let length = end.saturating_add(padding(end)) - self.offset;
        io::copy(&mut self.take(length), &mut io::sink()).map(drop)
    }

    /// The data of an extended header, which is charged to `budget`.
    fn extension(&mut self, header: &Header, budget: &mut u64) -> io::Result<Vec<u8>> {
        let (size, mut bytes) = (header.number(header::SIZE)?, Vec::new());
        *budget = budget
            .checked_sub(size)
            .ok_or_else(|| invalid("an entry has more than 16 MiB of extended headers"))?;
        self.take(size).read_to_end(&mut bytes)?;
        self.skip_to(self.offset)?;
        Ok(bytes)
    }

    /// Reads the rest after the first block of zeros. A second archive there would be lost silently.
    fn trailer(&mut self) -> io::Result<()> {
        for index in 0..TRAILER_BYTES_MAX / BLOCK_BYTES {
            match self.block() {
                Ok(block) if index == 0 && !block.is_zero() => {
                    return Err(invalid("a header is damaged: it is all zeros"));
                }
                Ok(block) if !block.is_zero() && block.has_valid_checksum() => {
                    return Err(invalid(
                        "more entries follow the end marker; join archives with `tar --concatenate`",
                    ));
                }
                Ok(_) => {}
                Err(error) if error.kind() == ErrorKind::UnexpectedEof => break,
                Err(error) => return Err(error),
            }
        }
        Ok(())
    }

    /// The size and extents in GNU's old sparse format: four pairs in the header, and 21 in each further block.
    fn old_sparse_map(&mut self, header: &Header) -> io::Result<(u64, Vec<Range<u64>>)> {
        let mut numbers = Vec::new();
        let mut collect = |block: &Header, fields: Range<usize>| {
            for start in fields.clone().step_by(12) {
                if block.0[start] != 0 {
                    numbers.push(block.number(start..start + 12)?);
                }
            }
            match numbers.len() > 2 * EXTENTS_MAX {
                true => Err(too_many_extents()),
                false => Ok(block.0[fields.end] != 0),
            }
        };
        let mut continues = collect(header, 386..482)?;
        while continues {
            continues = collect(&self.block()?, 0..504)?;
        }
        Ok((header.number(483..495)?, pax::extents(&numbers)?))
    }

    /// The extents in sparse format 1.0, which precede the data as decimal lines: a count, then offsets and lengths.
    fn inline_sparse_map(&mut self) -> io::Result<Vec<Range<u64>>> {
        let count = self.decimal_line()?;
        if count > EXTENTS_MAX as u64 {
            return Err(too_many_extents());
        }
        let numbers = (0..2 * count).map(|_| self.decimal_line());
        let extents = pax::extents(&numbers.collect::<io::Result<Vec<_>>>()?)?;
        self.skip_to(self.offset)?;
        Ok(extents)
    }

    fn decimal_line(&mut self) -> io::Result<u64> {
        let mut line = [0; 32];
        for length in 0..line.len() {
            self.read_exact(&mut line[length..=length])?;
            if line[length] == b'\n' {
                return pax::decimal(&line[..length]);
            }
        }
        Err(invalid("a sparse map is malformed"))
    }
}

fn too_many_extents() -> io::Error {
    invalid("a sparse file has more than 16,777,216 extents")
}

/// An entry's header with the extensions that preceded it.
struct Headers {
    header: Header,
    records: Records,
    long_name: Option<Vec<u8>>,
    long_link: Option<Vec<u8>>,
}

impl Headers {
    fn name(&self) -> Vec<u8> {
        let records = &self.records;
        let extended = records.get("GNU.sparse.name").or(records.get("path"));
        let name = extended.or(self.long_name.as_deref());
        name.map_or_else(|| self.header.path(), <[u8]>::to_vec)
    }

    fn link(&self) -> &[u8] {
        let extended = self.records.get("linkpath").or(self.long_link.as_deref());
        extended.unwrap_or(self.header.text(header::LINK))
    }

    fn number<T>(&self, keyword: &str, field: Range<usize>) -> io::Result<T>
    where
        T: TryFrom<i128> + std::str::FromStr,
    {
        let extended = self.records.number(keyword)?;
        extended.map_or_else(|| self.header.number(field), Ok)
    }

    fn device(&self) -> io::Result<Device> {
        Ok(Device {
            major: self.number("SCHILY.devmajor", header::MAJOR)?,
            minor: self.number("SCHILY.devminor", header::MINOR)?,
        })
    }

    fn metadata(&self, resolve: Resolver) -> io::Result<Metadata> {
        let mtime = match self.records.time("mtime")? {
            Some(time) => time,
            None => Timestamp {
                seconds: self.header.number(header::MTIME)?,
                nanos: 0,
            },
        };
        let mode = self.header.number::<u32>(header::MODE)? & u32::from(MODE_ALL);
        let mut metadata = Metadata {
            mode: u16::try_from(mode).expect("it has 12 bits"),
            uid: self.number("uid", header::UID)?,
            gid: self.number("gid", header::GID)?,
            atime: self.records.time("atime")?.unwrap_or(mtime),
            mtime,
            xattrs: self.records.xattrs()?,
        };
        for kind in [AclKind::Access, AclKind::Default] {
            // The attribute has IDs where the text may have only names.
            let text = self.records.get(pax::acl_keyword(kind));
            let encoded = match (metadata.xattrs.remove(kind.xattr()), text) {
                (Some(encoded), _) => encoded,
                (None, Some(text)) => acl::from_text(text, resolve)?,
                (None, None) => continue,
            };
            let acl = Acl::parse(&encoded).ok_or_else(|| invalid("an ACL is invalid"))?;
            if kind == AclKind::Access {
                // In libarchive's headers the group bits are not the mask.
                metadata.mode = metadata.mode & !0o777 | acl.permissions();
            }
            if kind == AclKind::Default || acl.is_extended() {
                metadata.xattrs.insert(kind.xattr().to_vec(), encoded);
            }
        }
        Ok(metadata)
    }
}

pub(super) struct TarReader<R> {
    input: Input<R>,
    resolve: Resolver,
    global: Records,
    /// The part of [`EXTENSION_BYTES_MAX`] that global headers have left.
    budget: u64,
    /// The offset at which the current entry's data ends.
    data_end: u64,
}

impl<R: Read> TarReader<R> {
    pub(super) fn new(input: R, resolve: Resolver) -> Self {
        Self {
            input: Input {
                reader: BufReader::with_capacity(BUFFER_BYTES, input),
                offset: 0,
            },
            resolve,
            global: Records::default(),
            budget: EXTENSION_BYTES_MAX,
            data_end: 0,
        }
    }

    pub(super) const fn offset(&self) -> u64 {
        self.input.offset
    }

    /// `None` at the end marker.
    fn next_headers(&mut self) -> io::Result<Option<Headers>> {
        let (mut records, mut budget) = (self.global.clone(), self.budget);
        let (mut long_name, mut long_link, mut is_extended) = (None, None, false);
        loop {
            let header = self.input.header()?;
            if header.is_zero() {
                return match is_extended {
                    true => Err(invalid("the last extended header has no entry")),
                    false => self.input.trailer().map(|()| None),
                };
            }
            let mut extension = || self.input.extension(&header, &mut budget);
            match header.type_flag() {
                b'x' | b'X' => records.parse(&extension()?)?,
                b'L' => long_name = Some(until_nul(&extension()?).to_vec()),
                b'K' => long_link = Some(until_nul(&extension()?).to_vec()),
                b'g' => {
                    let bytes = extension()?;
                    self.budget -= bytes.len() as u64;
                    self.global.parse(&bytes)?;
                    records.parse(&bytes)?;
                }
                // The archive's label.
                b'V' => drop(extension()?),
                _ => {
                    return Ok(Some(Headers {
                        header,
                        records,
                        long_name,
                        long_link,
                    }));
                }
            }
            is_extended |= !matches!(header.type_flag(), b'g' | b'V');
        }
    }

    /// Skips the rest of the current entry, and reads up to the data of the next.
    fn next_entry(&mut self) -> io::Result<Option<Entry>> {
        self.input.skip_to(self.data_end)?;
        let Some(headers) = self.next_headers()? else {
            return Ok(None);
        };
        let name = headers.name();
        let entry = self.entry(&headers, &name).map_err(|error| {
            let name = String::from_utf8_lossy(&name);
            io::Error::new(error.kind(), format!("entry {name:.300}: {error}"))
        });
        entry.map(Some)
    }

    fn entry(&mut self, headers: &Headers, name: &[u8]) -> io::Result<Entry> {
        let path = EntryPath::parse(name).map_err(io::Error::other)?;
        self.data_end = self.input.offset;
        let kind = match headers.header.type_flag() {
            b'0' | b'7' | 0 if !name.ends_with(b"/") => Kind::File(self.layout(headers)?),
            b'S' if headers.header.is_gnu() => Kind::File(self.layout(headers)?),
            // A directory of an incremental archive, whose data is its listing.
            b'D' => {
                self.expect_data(headers)?;
                Kind::Directory
            }
            b'1' if headers.records.number::<u64>("size")? > Some(0) => {
                return Err(invalid("hard links with data are not supported"));
            }
            b'1' => Kind::HardLink(EntryPath::parse(headers.link()).map_err(io::Error::other)?),
            b'2' if headers.link().contains(&0) => {
                return Err(invalid("the link target contains NUL"));
            }
            b'2' => Kind::Symlink(headers.link().to_vec()),
            b'3' => Kind::CharDevice(headers.device()?),
            b'4' => Kind::BlockDevice(headers.device()?),
            // Old archives mark a directory only by its slash. No data follows, whatever its size.
            b'5' | b'0' | b'7' | 0 => Kind::Directory,
            b'6' => Kind::Fifo,
            other => {
                let flag = other.escape_ascii();
                return Err(invalid(format!("the entry type '{flag}' is not supported")));
            }
        };
        if path.is_root() && kind != Kind::Directory {
            return Err(invalid("the root must be a directory"));
        }
        Ok(Entry {
            path,
            kind,
            metadata: headers.metadata(self.resolve)?,
        })
    }

    /// Notes that the entry's data begins here, and returns its length.
    fn expect_data(&mut self, headers: &Headers) -> io::Result<u64> {
        let size = headers.number("size", header::SIZE)?;
        self.data_end = self.input.offset.saturating_add(size);
        Ok(size)
    }

    fn layout(&mut self, headers: &Headers) -> io::Result<Layout> {
        let records = &headers.records;
        let old_map = match headers.header.type_flag() {
            b'S' => Some(self.input.old_sparse_map(&headers.header)?),
            _ => None,
        };
        let stored_bytes = self.expect_data(headers)?;
        let real_size = records.number("GNU.sparse.realsize")?;
        let real_size = real_size.or(records.number("GNU.sparse.size")?);
        let version: (Option<u8>, Option<u8>) = (
            records.number("GNU.sparse.major")?,
            records.number("GNU.sparse.minor")?,
        );
        let layout = match (old_map, real_size, version) {
            (Some((size, extents)), ..) => Layout::new(size, extents),
            (None, None, (None, _)) => Layout::dense(stored_bytes),
            (None, Some(size), (None | Some(0), _)) => Layout::new(size, records.sparse_map()?),
            (None, Some(size), (Some(1), Some(0))) => {
                Layout::new(size, self.input.inline_sparse_map()?)
            }
            _ => return Err(invalid("its sparse format is not supported")),
        };
        let left = self.data_end.checked_sub(self.input.offset);
        layout
            .filter(|it| Some(it.data_bytes()) == left)
            .ok_or_else(|| invalid("its size or sparse map is invalid"))
    }
}

impl<R: Read + Send> Source for TarReader<R> {
    fn send_to(&mut self, sink: &mut dyn Sink) -> Result<(), Error> {
        let mut is_empty = true;
        loop {
            match self.next_entry() {
                Ok(Some(entry)) => {
                    let length = match &entry.kind {
                        Kind::File(layout) => layout.data_bytes(),
                        _ => 0,
                    };
                    sink.add(&entry, &mut (&mut self.input).take(length))?;
                    is_empty = false;
                }
                // A file of zeros is more likely than an archive of nothing, not even a root.
                Ok(None) if is_empty => {
                    return Err(Error::Archive(0, invalid("it has no entries")));
                }
                Ok(None) => return Ok(()),
                Err(cause) => return Err(Error::Archive(self.input.offset, cause)),
            }
        }
    }
}
