//! One process's descriptors and mappings of the file, and every way to move bytes through them.

use std::collections::BTreeMap;
use std::fs::File;
use std::io::{self, IoSlice, Seek as _, SeekFrom, Write as _};
use std::ops::Range;
use std::os::fd::AsRawFd;
use std::os::unix::fs::FileExt as _;
use std::path::{Path, PathBuf};
use std::rc::Rc;

use anyhow::Result;
use memmap2::MmapMut;
use nix::errno::Errno;
use nix::fcntl::{FcntlArg, OFlag, fcntl};
use nix::libc;
use nix::sys::stat::Mode;
use rustix::fs::{MemfdFlags, copy_file_range, memfd_create, sendfile};
use rustix::io::{ReadWriteFlags, pwritev2};

use super::async_io::{Direction, Queues};
use super::board::{Writes, open_or_create};
use super::mapping::Mapping;
use super::mix::{Kind, MIB, Mix, PAGE};
use super::trace::Trace;

/// Longer than any access. Also the size of a source file from which PolyFS copies between nodes.
const BUFFER_BYTES: usize = 4 * MIB;

pub(super) struct Access<'a> {
    path: &'a Path,
    mix: &'a Mix,
    trace: &'a Trace,
    descriptors: BTreeMap<OFlag, Rc<File>>,
    mappings: BTreeMap<OFlag, Rc<Mapping>>,
    /// Aligned for O_DIRECT.
    buffer: MmapMut,
    /// The other end of sendfile and splice.
    memory: File,
    /// The other end of copy_file_range, which must be on the same filesystem.
    sibling: Option<File>,
    queues: Queues,
    /// Whether the process must survive a failed page fault, which truncation or a full disk can cause.
    faults_may_fail: bool,
    writes: &'a Writes,
    /// The process's number; writers come first.
    index: usize,
}

fn describe(flags: OFlag) -> String {
    let names = Vec::from_iter(flags.iter_names().map(|(name, _)| name));
    let mode = (!flags.intersects(OFlag::O_ACCMODE)).then_some("O_RDONLY");
    [mode.as_slice(), &names].concat().join("|")
}

impl<'a> Access<'a> {
    pub(super) fn new(
        path: &'a Path,
        mix: &'a Mix,
        trace: &'a Trace,
        faults_may_fail: bool,
        writes: &'a Writes,
        index: usize,
    ) -> Result<Self> {
        Ok(Self {
            path,
            mix,
            trace,
            descriptors: BTreeMap::new(),
            mappings: BTreeMap::new(),
            buffer: MmapMut::map_anon(BUFFER_BYTES)?,
            memory: memfd_create("exerciser", MemfdFlags::CLOEXEC)?.into(),
            sibling: None,
            queues: Queues::default(),
            faults_may_fail,
            writes,
            index,
        })
    }

    fn sibling_path(&self) -> PathBuf {
        self.path.with_extension(std::process::id().to_string())
    }

    /// Prepares for copy_file_range and [`Self::direct_source`].
    pub(super) fn create_sibling(&mut self) -> Result<()> {
        let sibling = open_or_create(&self.sibling_path())?;
        Ok(self.sibling.insert(sibling).set_len(BUFFER_BYTES as u64)?)
    }

    /// An O_DIRECT descriptor of another file, which starts with `data`.
    pub(super) fn direct_source(&self, data: &[u8]) -> Result<File> {
        let sibling = self.sibling.as_ref().expect("this mix creates it");
        sibling.write_all_at(data, 0)?;
        // A read of buffered data would be too quick to race with.
        sibling.sync_data()?;
        Ok(nix::fcntl::open(&self.sibling_path(), OFlag::O_DIRECT, Mode::empty())?.into())
    }

    /// The descriptor with these flags. It stays open until [`Self::close`], because any close releases POSIX locks.
    pub(super) fn descriptor(&mut self, flags: OFlag) -> Result<Rc<File>> {
        if !self.is_open(flags) {
            let mut at_open = flags;
            if self.mix.has(Kind::AppendFcntl) {
                at_open.remove(OFlag::O_APPEND);
            }
            self.trace
                .call(format_args!("open {}", describe(flags)), || {
                    let file = nix::fcntl::open(self.path, at_open, Mode::empty())?;
                    if at_open != flags {
                        fcntl(&file, FcntlArg::F_SETFL(flags))?;
                    }
                    self.descriptors.insert(flags, Rc::new(file.into()));
                    nix::Result::Ok(())
                })?;
        }
        Ok(Rc::clone(&self.descriptors[&flags]))
    }

    pub(super) fn is_open(&self, flags: OFlag) -> bool {
        self.descriptors.contains_key(&flags)
    }

    pub(super) fn mapping(&mut self, flags: OFlag) -> Result<Rc<Mapping>> {
        if !self.mappings.contains_key(&flags) {
            let file = self.descriptor(flags)?;
            self.trace
                .call(format_args!("mmap {}", describe(flags)), || {
                    let mapping = Mapping::new(&file, flags.contains(OFlag::O_RDWR))?;
                    self.mappings.insert(flags, Rc::new(mapping));
                    io::Result::Ok(())
                })?;
        }
        Ok(Rc::clone(&self.mappings[&flags]))
    }

    /// Closes the descriptors and mappings that `select` returns true for.
    pub(super) fn close(&mut self, mut select: impl FnMut(OFlag) -> bool) {
        for (flags, _file) in self.descriptors.extract_if(.., |flags, _| select(*flags)) {
            self.trace.note(format_args!("close {}", describe(flags)));
        }
        for (flags, _mapping) in self.mappings.extract_if(.., |flags, _| select(*flags)) {
            self.trace.note(format_args!("munmap {}", describe(flags)));
        }
    }

    pub(super) fn read(
        &mut self,
        kind: Kind,
        flags: OFlag,
        range: &Range<usize>,
    ) -> Result<Vec<u8>> {
        let name = format_args!("{kind} {range:?} {}", describe(flags));
        let count = if kind == Kind::MapLoad {
            let mapping = self.mapping(flags)?;
            let bounce = self.faults_may_fail.then_some(&self.memory);
            self.trace.call(name, || {
                mapping.load(range.start, &mut self.buffer[..range.len()], bounce)
            })?
        } else {
            let file = self.descriptor(flags)?;
            // A failed write marks its pages as invalid, also those that wait in another process's pipe
            // (`page_cache_pipe_buf_confirm`). That process's transfer then ends early, or fails.
            let uses_pipe = matches!(kind, Kind::SendfileRead | Kind::SpliceRead | Kind::CopyRead);
            self.trace.call(name, || {
                let failed_before = self.writes.failed.get();
                let first = self.read_to_buffer(kind, &file, range);
                let is_cut = match &first {
                    Ok(count) => *count < range.len(),
                    Err(error) => error.raw_os_error() == Some(libc::EIO),
                };
                if uses_pipe && is_cut {
                    self.writes.wait_for_running();
                    if self.writes.failed.get() > failed_before {
                        return self.read_to_buffer(kind, &file, range);
                    }
                }
                first
            })?
        };
        Ok(self.buffer[..count].to_vec())
    }

    fn read_to_buffer(
        &mut self,
        kind: Kind,
        file: &File,
        range: &Range<usize>,
    ) -> io::Result<usize> {
        let (mut offset, length) = (range.start as u64, range.len());
        let buffer = &mut self.buffer[..length];
        // Otherwise an earlier access could supply bytes that this one fails to deliver.
        buffer.fill(0xee);
        let (copy, count) = match kind {
            Kind::Read => return file.read_at(buffer, offset),
            Kind::AioRead => return self.queues.aio(Direction::Read, file, buffer, offset),
            Kind::UringRead => return self.queues.uring(Direction::Read, file, buffer, offset),
            Kind::SendfileRead => {
                self.memory.rewind()?;
                (
                    &self.memory,
                    sendfile(&self.memory, file, Some(&mut offset), length)?,
                )
            }
            Kind::SpliceRead => (
                &self.memory,
                splice_range(file, offset, &self.memory, 0, length)?,
            ),
            Kind::CopyRead => {
                let sibling = self.sibling.as_ref().expect("a mix with copies creates it");
                (sibling, copy_range(file, offset, sibling, 0, length)?)
            }
            _ => unreachable!("{kind} does not read from a descriptor"),
        };
        copy.read_at(&mut buffer[..count], 0)
    }

    /// Returns the number of bytes written. [`Kind::SeekWrite`] writes at the descriptor's position.
    pub(super) fn write(
        &mut self,
        kind: Kind,
        flags: OFlag,
        offset: usize,
        data: &[u8],
    ) -> Result<usize> {
        let name = format_args!(
            "{kind} {:?} {}",
            offset..offset + data.len(),
            describe(flags)
        );
        if kind == Kind::MapStore {
            let mapping = self.mapping(flags)?;
            let bounce = self.faults_may_fail.then_some(&self.memory);
            return self
                .trace
                .call(name, || mapping.store(offset, data, bounce));
        }
        let file = self.descriptor(flags)?;
        // An append must find the end by itself.
        let offset = if flags.contains(OFlag::O_APPEND) || kind == Kind::RwfAppend {
            0
        } else {
            offset as u64
        };
        // The mount cannot restore the bytes of these calls if a write-back has zeroed them (docs/reference/semantics.md).
        let mut repeats = match kind {
            Kind::SendfileWrite
            | Kind::SpliceWrite
            | Kind::AioWrite
            | Kind::UringWrite
            | Kind::RwfAppend => 0..8,
            _ => 0..0,
        };
        let (writes, index) = (self.writes, self.index);
        self.trace.call(name, || {
            loop {
                let write = || self.write_to(kind, &file, offset, data);
                match writes.count(index, data.len(), write) {
                    Err(error)
                        if error.kind() == io::ErrorKind::Interrupted
                            && repeats.next().is_some() => {}
                    result => return result,
                }
            }
        })
    }

    fn write_to(
        &mut self,
        kind: Kind,
        mut file: &File,
        offset: u64,
        data: &[u8],
    ) -> io::Result<usize> {
        let buffer = &mut self.buffer[..data.len()];
        buffer.copy_from_slice(data);
        match kind {
            Kind::Write => file.write_at(buffer, offset),
            Kind::SeekWrite => file.write(buffer),
            Kind::RwfAppend => {
                let buffers = [IoSlice::new(buffer)];
                Ok(pwritev2(file, &buffers, offset, ReadWriteFlags::APPEND)?)
            }
            Kind::AioWrite => self.queues.aio(Direction::Write, file, buffer, offset),
            Kind::UringWrite => self.queues.uring(Direction::Write, file, buffer, offset),
            Kind::SendfileWrite => {
                self.memory.write_all_at(data, 0)?;
                file.seek(SeekFrom::Start(offset))?;
                Ok(sendfile(file, &self.memory, Some(&mut 0), data.len())?)
            }
            Kind::SpliceWrite => {
                self.memory.write_all_at(data, 0)?;
                splice_range(&self.memory, 0, file, offset, data.len())
            }
            Kind::CopyWrite => {
                let sibling = self.sibling.as_ref().expect("a mix with copies creates it");
                sibling.write_all_at(data, 0)?;
                if self.faults_may_fail {
                    // Space is short, so the source could lose its buffered bytes.
                    sibling.sync_data()?;
                }
                copy_range(sibling, 0, file, offset, data.len())
            }
            _ => unreachable!("{kind} does not write to a descriptor"),
        }
    }
}

/// Repeats `transfer`, which gets the remaining length, until it is done or reaches the end of the source.
fn repeat(
    source_offset: u64,
    length: usize,
    mut transfer: impl FnMut(usize) -> io::Result<usize>,
) -> io::Result<usize> {
    let mut done = 0;
    while done < length {
        let is_aligned = (source_offset + done as u64).is_multiple_of(PAGE as u64);
        match transfer(length - done) {
            Ok(0) => break,
            // O_DIRECT cannot continue from the former end of a growing file.
            Err(error) if done > 0 && !is_aligned && error.raw_os_error() == Some(libc::EINVAL) => {
                break;
            }
            count => done += count?,
        }
    }
    Ok(done)
}

fn copy_range(
    source: &File,
    mut from: u64,
    target: &File,
    mut to: u64,
    length: usize,
) -> io::Result<usize> {
    repeat(from, length, |rest| {
        Ok(copy_file_range(
            source,
            Some(&mut from),
            target,
            Some(&mut to),
            rest,
        )?)
    })
}

fn splice_range(
    source: &File,
    mut from: u64,
    target: &File,
    mut to: u64,
    length: usize,
) -> io::Result<usize> {
    let (reader, writer) = io::pipe()?;
    repeat(from, length, |rest| {
        let count = splice(source, Some(&mut from), &writer, None, rest)?;
        repeat(0, count, |rest| {
            splice(&reader, None, target, Some(&mut to), rest)
        })
    })
}

#[expect(unsafe_code, reason = "the workspace enables no wrapper of splice")]
fn splice(
    source: &impl AsRawFd,
    from: Option<&mut u64>,
    target: &impl AsRawFd,
    to: Option<&mut u64>,
    length: usize,
) -> io::Result<usize> {
    let pointer = |offset: Option<&mut u64>| {
        offset
            .map_or(std::ptr::null_mut(), std::ptr::from_mut)
            .cast()
    };
    // SAFETY: each offset is null, or points to a borrowed 64-bit integer.
    let count = unsafe {
        libc::splice(
            source.as_raw_fd(),
            pointer(from),
            target.as_raw_fd(),
            pointer(to),
            length,
            0,
        )
    };
    Ok(Errno::result(count)?.unsigned_abs())
}
