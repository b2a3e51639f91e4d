//! Reads a volume's tree, with read-ahead.

use std::collections::{BTreeMap, VecDeque};
use std::io::{self, ErrorKind, Read};
use std::ops::Range;

use bytes::{Buf as _, Bytes};
use polyfs_schema::attr::{Attr, FileKind, MODE_ALL};
use polyfs_schema::limits::PAGE_BYTES;
use polyfs_schema::place::{Cookie, Ino};
use polyfs_schema::vfs::{Call, Handle, Reply, SeekWhat};

use super::session::{OpenFile, Pending, Session, lost, unexpected};
use crate::stream::PIECE_BYTES;
use crate::walk::Tree;
use crate::{Device, Kind, Layout, Metadata};

/// Directory entries per request.
const PAGE_ENTRIES: u32 = 256;
/// Reads in flight.
const READ_AHEAD: usize = 8;

pub(super) struct VolumeTree(pub(super) Session);

impl VolumeTree {
    fn entries(&self, ino: Ino, handle: Handle) -> io::Result<Vec<(Vec<u8>, Option<Attr>)>> {
        let (mut all, mut cookie) = (Vec::new(), Cookie::DOT_DOT);
        loop {
            let call = Call::ReadDir {
                ino,
                handle,
                cookie,
                limit: PAGE_ENTRIES,
                plus: true,
            };
            let Reply::Entries(page) = self.0.call(call)? else {
                return Err(unexpected());
            };
            if page.is_empty() {
                return Ok(all);
            }
            for entry in page {
                cookie = entry.cookie;
                // A listing shows only one region's part of a split directory.
                let attr = match entry.attr.filter(|it| it.kind != FileKind::Directory) {
                    None => match self.0.attr(Call::GetAttr { ino: entry.ino }) {
                        Err(error)
                            if matches!(
                                error.kind(),
                                ErrorKind::InvalidData | ErrorKind::NotFound
                            ) =>
                        {
                            None
                        }
                        attr => Some(attr?),
                    },
                    attr => attr,
                };
                all.push((entry.name, attr));
            }
        }
    }

    fn open_file(&self, attr: &Attr) -> io::Result<(Kind, Box<dyn Read>)> {
        let ino = attr.ino;
        let mut data = FileData::new(self.0.open_file(ino, false)?);
        let layout = match attr.allocated >= attr.size {
            true => Layout::dense(attr.size),
            false => Layout::new(attr.size, chunk_extents(&data.file, attr.size)?),
        };
        let mut layout = layout.ok_or_else(unexpected)?;
        // Seeking finds only the holes that cover whole chunks. The others show as fewer allocated blocks.
        if attr.allocated < layout.data_bytes() {
            data.select(&layout);
            layout = Layout::new(attr.size, data.nonzero_extents()?).ok_or_else(unexpected)?;
        }
        data.select(&layout);
        Ok((Kind::File(layout), Box::new(data)))
    }
}

impl Tree for VolumeTree {
    /// `None` for a name whose inode is lost.
    type Node = Option<Attr>;

    fn root(&self) -> io::Result<Self::Node> {
        self.0.attr(Call::GetAttr { ino: self.0.root }).map(Some)
    }

    fn list(&self, node: &Self::Node) -> io::Result<Vec<(Vec<u8>, Option<Attr>)>> {
        let ino = node.as_ref().ok_or_else(lost)?.ino;
        let handle = self.0.handle(Call::OpenDir { ino })?;
        let entries = self.entries(ino, handle);
        self.0.start(Call::ReleaseDir { handle });
        entries
    }

    fn link_id(&self, node: &Self::Node) -> Option<(u64, u64)> {
        let attr = node.as_ref()?;
        (attr.nlink > 1 && attr.kind != FileKind::Directory).then_some((0, attr.ino.0))
    }

    fn metadata(&self, node: &Self::Node) -> io::Result<Metadata> {
        let attr = node.as_ref().ok_or_else(lost)?;
        let (ino, mut xattrs) = (attr.ino, BTreeMap::new());
        let Reply::Names(names) = self.0.call(Call::ListXattr { ino })? else {
            return Err(unexpected());
        };
        for name in names {
            let key = name.clone();
            let value = self.0.start(Call::GetXattr { ino, name }).data()?;
            xattrs.insert(key, value.to_vec());
        }
        Ok(Metadata {
            mode: attr.mode & MODE_ALL,
            uid: attr.uid,
            gid: attr.gid,
            atime: attr.atime,
            mtime: attr.mtime,
            xattrs,
        })
    }

    fn open(&self, node: &Self::Node) -> io::Result<(Kind, Box<dyn Read>)> {
        let attr = node.as_ref().ok_or_else(lost)?;
        let device = Device {
            major: rustix::fs::major(attr.rdev.into()),
            minor: rustix::fs::minor(attr.rdev.into()),
        };
        let kind = match attr.kind {
            FileKind::Regular => return self.open_file(attr),
            FileKind::Directory => Kind::Directory,
            FileKind::Symlink => {
                let target = self.0.start(Call::ReadLink { ino: attr.ino }).data()?;
                Kind::Symlink(target.to_vec())
            }
            FileKind::Fifo => Kind::Fifo,
            FileKind::Socket => Kind::Socket,
            FileKind::CharDevice => Kind::CharDevice(device),
            FileKind::BlockDevice => Kind::BlockDevice(device),
        };
        Ok((kind, Box::new(io::empty())))
    }
}

/// The ranges that SEEK_DATA reports.
fn chunk_extents(file: &OpenFile, size: u64) -> io::Result<Vec<Range<u64>>> {
    let seek = |offset, what| {
        let call = Call::Seek {
            ino: file.ino,
            handle: file.handle,
            offset,
            what,
        };
        match file.session.call(call) {
            Ok(Reply::Offset(found)) => Ok(found.min(size)),
            Ok(_) => Err(unexpected()),
            Err(error) if error.kind() == ErrorKind::UnexpectedEof => Ok(size),
            Err(error) => Err(error),
        }
    };
    let (mut extents, mut offset) = (Vec::new(), 0);
    while offset < size {
        let start = seek(offset, SeekWhat::Data)?;
        let end = seek(start, SeekWhat::Hole)?;
        if end <= offset {
            return Err(unexpected());
        }
        extents.push(start..end);
        offset = end;
    }
    Ok(extents)
}

fn start_read(file: &OpenFile, offset: u64, size: u32) -> Pending {
    file.session.start(Call::Read {
        ino: file.ino,
        handle: file.handle,
        offset,
        size,
    })
}

/// A page that is damaged on every replica times out as in an outage. The piece is lost only if it does so again although
/// its region serves its first or last byte.
fn read_again(file: &OpenFile, offset: u64, size: u32) -> io::Result<Bytes> {
    let probe = |at: u64| start_read(file, at, 1).data();
    probe(offset).or_else(|_| probe(offset + u64::from(size) - 1))?;
    match start_read(file, offset, size).data() {
        Err(error) if error.kind() == ErrorKind::TimedOut => Err(lost()),
        piece => piece,
    }
}

/// The bytes of some ranges of a file.
struct FileData {
    file: OpenFile,
    unrequested: Box<dyn Iterator<Item = (u64, u32)>>,
    requests: VecDeque<(u64, u32, Pending)>,
    unread: Bytes,
}

impl FileData {
    fn new(file: OpenFile) -> Self {
        Self {
            file,
            unrequested: Box::new(std::iter::empty()),
            requests: VecDeque::new(),
            unread: Bytes::new(),
        }
    }

    /// Chooses the ranges to read. The previous ones must have been read completely.
    fn select(&mut self, layout: &Layout) {
        self.unrequested = Box::new(layout.pieces(PIECE_BYTES));
    }

    /// The next piece and its range.
    fn next_piece(&mut self) -> Option<(Range<u64>, io::Result<Bytes>)> {
        let wanted = READ_AHEAD - self.requests.len();
        for (offset, size) in self.unrequested.by_ref().take(wanted) {
            let request = start_read(&self.file, offset, size);
            self.requests.push_back((offset, size, request));
        }
        let (offset, size, request) = self.requests.pop_front()?;
        let piece = match request.data() {
            Err(error) if error.kind() == ErrorKind::TimedOut => {
                read_again(&self.file, offset, size)
            }
            piece => piece,
        };
        let piece = piece.and_then(|piece| match piece.len() == size as usize {
            true => Ok(piece),
            false => Err(io::Error::other("the file is shorter than its size")),
        });
        Some((offset..offset + u64::from(size), piece))
    }

    /// Reads the selected ranges, and returns the blocks that are lost or not all zeros.
    fn nonzero_extents(&mut self) -> io::Result<Vec<Range<u64>>> {
        let mut extents: Vec<Range<u64>> = Vec::new();
        while let Some((range, piece)) = self.next_piece() {
            let (mut offset, piece) = match piece {
                Err(error) if error.kind() == ErrorKind::InvalidData => {
                    extents.push(range);
                    continue;
                }
                piece => (range.start, piece?),
            };
            for block in piece.chunks(PAGE_BYTES) {
                let end = offset + block.len() as u64;
                match extents.last_mut() {
                    _ if block == &[0; PAGE_BYTES][..block.len()] => {}
                    Some(last) if last.end == offset => last.end = end,
                    _ => extents.push(offset..end),
                }
                offset = end;
            }
        }
        Ok(extents)
    }
}

impl Read for FileData {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        if self.unread.is_empty()
            && let Some((_, piece)) = self.next_piece()
        {
            self.unread = piece?;
        }
        (&mut self.unread).reader().read(buffer)
    }
}
