//! Encodes entries as a pax archive, with GNU's sparse format 1.0. Names begin with `./`, and owners are numeric.

use std::io::{self, BufWriter, Read, Write};
use std::ops::Range;

use polyfs_collections::SortedSet;
use polyfs_schema::acl::{Acl, AclKind};
use polyfs_schema::limits::NAME_BYTES_MAX;

use super::acl;
use super::header::{self, BLOCK_BYTES, Header, padding};
use super::pax::{self, RecordWriter};
use crate::stream::{PIECE_BYTES, read_piece};
use crate::{Entry, EntryPath, Error, Kind, Layout, Metadata, Problems, Sink};

const BUFFER_BYTES: usize = 128 << 10;
const BLOCK: u64 = BLOCK_BYTES as u64;
/// BusyBox skips a longer pax header with only a warning.
const BUSYBOX_RECORDS_BYTES_MAX: usize = 4095;

pub(super) struct TarWriter<W: Write> {
    output: BufWriter<W>,
    on_skip: fn(&EntryPath),
    /// The paths that were left out. So are hard links to them.
    skipped: SortedSet<EntryPath>,
    problems: Option<Problems>,
}

impl<W: Write> TarWriter<W> {
    pub(super) fn new(output: W, on_skip: fn(&EntryPath)) -> Self {
        Self {
            output: BufWriter::with_capacity(BUFFER_BYTES, output),
            on_skip,
            skipped: SortedSet::new(),
            problems: None,
        }
    }

    fn zeros(&mut self, length: u64) -> io::Result<()> {
        let length = usize::try_from(length).expect("at most two blocks");
        self.output.write_all(&[0; 2 * BLOCK_BYTES][..length])
    }

    /// Writes the data of `stored`, which is `layout` with some zeros around its extents.
    fn data(
        &mut self,
        path: &EntryPath,
        (layout, stored): (&Layout, &Layout),
        data: &mut dyn Read,
    ) -> Result<(), Error> {
        let failed = Error::writing(path);
        let mut pieces = layout.pieces(PIECE_BYTES).peekable();
        for extent in stored.extents() {
            let mut position = extent.start;
            while let Some((offset, length)) = pieces.next_if(|it| it.0 < extent.end) {
                self.zeros(offset - position).map_err(&failed)?;
                let piece = read_piece(path, data, length)?;
                self.output.write_all(&piece).map_err(&failed)?;
                position = offset + u64::from(length);
            }
            self.zeros(extent.end - position).map_err(&failed)?;
        }
        self.zeros(padding(stored.data_bytes())).map_err(&failed)
    }
}

impl<W: Write + Send> Sink for TarWriter<W> {
    fn add(&mut self, entry: &Entry, data: &mut dyn Read) -> Result<(), Error> {
        let (path, failed) = (&entry.path, Error::writing(&entry.path));
        let type_flag = match &entry.kind {
            Kind::File(_) => b'0',
            Kind::HardLink(target) if !self.skipped.contains(target) => b'1',
            Kind::Symlink(_) => b'2',
            Kind::CharDevice(_) => b'3',
            Kind::BlockDevice(_) => b'4',
            Kind::Directory => b'5',
            Kind::Fifo => b'6',
            Kind::Socket | Kind::HardLink(_) => {
                (self.on_skip)(path);
                self.skipped.insert(path.clone());
                return Ok(());
            }
        };
        let mut headers = Headers::new(type_flag, &entry.metadata);
        let mut name = [b"./", path.as_bytes()].concat();
        match &entry.kind {
            Kind::File(layout) => {
                let stored = aligned(layout);
                let encoded = headers.encode_file(&name, &stored);
                self.output.write_all(&encoded).map_err(&failed)?;
                return self.data(path, (layout, &stored), data);
            }
            Kind::HardLink(target) => {
                let target = [b"./", target.as_bytes()].concat();
                headers.text(header::LINK, "linkpath", &target);
            }
            Kind::Symlink(target) => headers.text(header::LINK, "linkpath", target),
            Kind::CharDevice(device) | Kind::BlockDevice(device) => {
                headers.number(header::MAJOR, "SCHILY.devmajor", device.major.into());
                headers.number(header::MINOR, "SCHILY.devminor", device.minor.into());
            }
            Kind::Directory if !path.is_root() => name.push(b'/'),
            Kind::Directory | Kind::Fifo | Kind::Socket => {}
        }
        headers.text(header::NAME, "path", &name);
        self.output.write_all(&headers.encode()).map_err(&failed)
    }

    fn tolerate(&mut self, problems: &Problems) {
        self.problems = Some(problems.clone());
    }

    /// An incomplete archive has no end marker. tar unpacks it, but an import refuses it.
    fn finish(&mut self) -> Result<(), Error> {
        let is_complete = self.problems.as_ref().is_none_or(|it| it.count() == 0);
        let marker = if is_complete { 2 * BLOCK } else { 0 };
        let written = self.zeros(marker).and_then(|()| self.output.flush());
        written.map_err(|cause| Error::Write(EntryPath::default(), cause))
    }
}

/// Widens the extents to whole blocks. GNU tar expects each to begin in a new block, and libarchive expects no padding.
fn aligned(layout: &Layout) -> Layout {
    let mut covered = 0;
    let widened = layout.extents().iter().map(|extent| {
        let start = (extent.start / BLOCK * BLOCK).max(covered);
        covered = extent.end.next_multiple_of(BLOCK).min(layout.size());
        start..covered
    });
    Layout::new(layout.size(), widened).expect("the extents stay in order")
}

/// An entry's header, and the records for what does not fit in it.
struct Headers {
    header: Header,
    records: RecordWriter,
    /// A record holds a name that is not UTF-8.
    is_binary: bool,
    /// The names that the records hold, as entries of GNU's format.
    long_names: Vec<u8>,
}

impl Headers {
    fn new(type_flag: u8, metadata: &Metadata) -> Self {
        let mut headers = Self {
            header: Header::new(type_flag),
            records: RecordWriter::default(),
            is_binary: false,
            long_names: Vec::new(),
        };
        headers.number(header::UID, "uid", metadata.uid.into());
        headers.number(header::GID, "gid", metadata.gid.into());
        let (header, records) = (&mut headers.header, &mut headers.records);
        header.set_number(header::MODE, metadata.mode.into());
        let seconds = u64::try_from(metadata.mtime.seconds).unwrap_or(0);
        header.set_number(header::MTIME, seconds);
        records.add_time("mtime", metadata.mtime);
        records.add_time("atime", metadata.atime);
        for (name, value) in &metadata.xattrs {
            // `tar --acls` and libarchive read the text; Docker and `tar --xattrs` read the attribute.
            if let Some(kind) = AclKind::of_xattr(name).filter(|_| Acl::parse(value).is_some()) {
                records.add(pax::acl_keyword(kind), acl::to_text(value));
            }
            records.add_xattr(name, value);
        }
        headers
    }

    fn number(&mut self, field: Range<usize>, keyword: &str, value: u64) {
        if !self.header.set_number(field, value) {
            self.records.add(keyword, value.to_string());
        }
    }

    fn text(&mut self, field: Range<usize>, keyword: &str, text: &[u8]) {
        if text.len() > field.len() {
            self.name_record(keyword, text);
            let type_flag = if field == header::LINK { b'K' } else { b'L' };
            let entry = extension(type_flag, b"././@LongLink", &[text, b"\0"].concat());
            self.long_names.extend(entry);
        }
        self.header.set_text(field, text);
    }

    fn name_record(&mut self, keyword: &str, name: &[u8]) {
        self.is_binary |= str::from_utf8(name).is_err();
        self.records.add(keyword, name);
    }

    /// The blocks that precede a file's data.
    fn encode_file(mut self, name: &[u8], layout: &Layout) -> Vec<u8> {
        let mut map = Vec::new();
        if layout.data_bytes() == layout.size() {
            self.text(header::NAME, "path", name);
        } else {
            // Some readers take the last name, so the real one comes second.
            self.text(header::NAME, "path", &unusable_name(name));
            self.records.add("GNU.sparse.major", "1");
            self.records.add("GNU.sparse.minor", "0");
            self.name_record("GNU.sparse.name", name);
            self.records
                .add("GNU.sparse.realsize", layout.size().to_string());
            map = sparse_map(layout);
        }
        self.number(header::SIZE, "size", map.len() as u64 + layout.data_bytes());
        [self.encode(), map].concat()
    }

    fn encode(self) -> Vec<u8> {
        let mut records = RecordWriter::default();
        if self.is_binary {
            records.add("hdrcharset", "BINARY");
        }
        let records = [records.0, self.records.0].concat();
        let mut blocks = extension(b'x', b"./PaxHeader", &records);
        if records.len() > BUSYBOX_RECORDS_BYTES_MAX {
            blocks.extend(self.long_names);
        }
        blocks.extend(self.header.sealed());
        blocks
    }
}

/// The blocks of an entry that describes the next one.
fn extension(type_flag: u8, name: &[u8], data: &[u8]) -> Vec<u8> {
    let mut header = Header::new(type_flag);
    header.set_text(header::NAME, name);
    header.set_number(header::MODE, 0o600);
    header.set_number(header::SIZE, data.len() as u64);
    let mut blocks = [&header.sealed()[..], data].concat();
    blocks.resize(blocks.len().next_multiple_of(BLOCK_BYTES), 0);
    blocks
}

/// The name under which a reader that lacks the sparse format, such as BusyBox, would store the condensed data and report
/// success. It is too long to create, so that reader fails and prints it.
fn unusable_name(name: &[u8]) -> Vec<u8> {
    let advice = " is a sparse file; extract this archive with GNU tar or bsdtar ";
    [name, format!("{advice:.<NAME_BYTES_MAX$}").as_bytes()].concat()
}

/// GNU tar takes the size from the end of the last extent, so a final hole needs an empty one.
fn sparse_map(layout: &Layout) -> Vec<u8> {
    let (size, extents) = (layout.size(), layout.extents());
    let end = (extents.last().is_none_or(|it| it.end < size)).then_some(size..size);
    let mut map = format!("{}\n", extents.len() + usize::from(end.is_some())).into_bytes();
    for extent in extents.iter().chain(&end) {
        map.extend(format!("{}\n{}\n", extent.start, extent.end - extent.start).bytes());
    }
    map.resize(map.len().next_multiple_of(BLOCK_BYTES), 0);
    map
}
