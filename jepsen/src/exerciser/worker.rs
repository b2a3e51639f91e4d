//! The state of one process, and the random steps that all phases share.

use std::fs::File;
use std::io::{self, Seek as _, SeekFrom};
use std::ops::{Range, RangeInclusive};
use std::os::unix::fs::FileExt as _;
use std::path::Path;

use anyhow::{Context as _, Result};
use nix::fcntl::OFlag;
use nix::libc;
use rand::RngExt as _;
use rand_chacha::ChaCha8Rng;
use rustix::fs::FallocateFlags;

use super::access::Access;
use super::board::Board;
use super::mix::{APPENDS, Kind, MIB, Mix, PAGE, READS, pick};
use super::rules;
use super::trace::Trace;

/// Writers stop extending the file at about this size.
pub(super) const FILE_BYTES_MAX: usize = 12 * MIB;

/// What writers do in a round, and what readers may see.
pub(super) trait Phase {
    /// One step of a writer.
    fn step(&self, worker: &mut Worker<'_>) -> Result<()>;

    /// Marks the start of an observation, for [`Self::sizes_since`].
    fn mark(&self, board: &Board) -> usize {
        board.size.acknowledged.get()
    }

    /// The sizes that the file may have had since `mark`.
    fn sizes_since(&self, board: &Board, mark: usize) -> RangeInclusive<usize> {
        mark..=board.size.started.get()
    }

    /// The acknowledged versions of the parts of `range`, for [`Self::check_bytes`].
    fn versions(&self, board: &Board, range: &Range<usize>) -> Vec<usize>;

    /// Checks what a read returned that began after `versions` were acknowledged.
    fn check_bytes(
        &self,
        worker: &Worker<'_>,
        versions: &[usize],
        offset: usize,
        found: &[u8],
    ) -> Result<()>;
}

pub(super) struct Worker<'a> {
    /// Writers count from 0.
    pub(super) index: usize,
    pub(super) mount: usize,
    pub(super) path: &'a Path,
    pub(super) mix: &'a Mix,
    pub(super) board: &'a Board,
    pub(super) trace: &'a Trace,
    /// The local file that reads are compared with.
    pub(super) reference: File,
    pub(super) access: Access<'a>,
    pub(super) rng: ChaCha8Rng,
}

/// The whole pages that cover a range.
pub(super) fn align(range: &Range<usize>) -> Range<usize> {
    range.start / PAGE * PAGE..range.end.next_multiple_of(PAGE)
}

impl Worker<'_> {
    /// False unless the mix has `kind`.
    pub(super) fn chance(&mut self, kind: Kind, probability: f64) -> bool {
        self.mix.has(kind) && self.rng.random_bool(probability)
    }

    /// An enabled kind of the group, or else the group's first.
    pub(super) fn draw_kind(&mut self, group: &[Kind]) -> Kind {
        let enabled = Vec::from_iter(group.iter().copied().filter(|kind| self.mix.has(*kind)));
        if enabled.is_empty() {
            group[0]
        } else {
            pick(&mut self.rng, &enabled)
        }
    }

    pub(super) fn draw_append_kind(&mut self) -> Kind {
        if self.chance(Kind::RwfAppend, 0.7) {
            Kind::RwfAppend
        } else {
            self.draw_kind(APPENDS)
        }
    }

    pub(super) fn draw_length(&mut self) -> usize {
        let most = self.mix.access_bytes / pick(&mut self.rng, &[1, 1, 3, 30]);
        self.rng.random_range(1..=most)
    }

    /// A range that is most often near the start or the end of a file of this size.
    pub(super) fn draw_range(&mut self, size: usize) -> Range<usize> {
        let length = self.draw_length();
        let start = match self.rng.random_range(0..6) {
            0 => 0,
            1 | 2 => self.rng.random_range(0..=size),
            _ => size.saturating_sub(self.rng.random_range(0..=length * 3 / 2)),
        };
        start..start + length
    }

    /// `one_way` or O_RDWR.
    pub(super) fn mode(&self, one_way: OFlag) -> OFlag {
        if self.mix.has(Kind::OneWay) {
            one_way
        } else {
            OFlag::O_RDWR
        }
    }

    pub(super) fn draw_write_flags(
        &mut self,
        kind: Kind,
        appends: bool,
        is_aligned: bool,
    ) -> OFlag {
        let mut flags = match appends {
            _ if kind == Kind::MapStore => return OFlag::O_RDWR,
            true if self.chance(Kind::AppendRdwr, 0.7) => OFlag::O_RDWR | OFlag::O_APPEND,
            true => OFlag::O_WRONLY | OFlag::O_APPEND,
            false if self.chance(Kind::WriteOnly, 0.5) => OFlag::O_WRONLY,
            false => self.mode(OFlag::O_WRONLY),
        };
        if kind == Kind::RwfAppend {
            flags.remove(OFlag::O_APPEND);
        }
        flags.set(
            OFlag::O_DIRECT,
            is_aligned && self.chance(Kind::Direct, 0.8),
        );
        flags.set(OFlag::O_DSYNC, self.chance(Kind::Dsync, 0.5));
        flags
    }

    /// The reference file's bytes, with zeros beyond its end.
    pub(super) fn read_reference(&self, offset: usize, length: usize) -> Result<Vec<u8>> {
        let mut bytes = vec![0; length];
        let _count = self.reference.read_at(&mut bytes, offset as u64)?;
        Ok(bytes)
    }

    pub(super) fn fstat(&mut self) -> Result<usize> {
        let file = self.access.descriptor(self.mode(OFlag::O_RDONLY))?;
        let size = self
            .trace
            .call(format_args!("fstat"), || file.metadata().map(|it| it.len()))?;
        Ok(size.try_into()?)
    }

    pub(super) fn seek_to_end(&mut self, flags: OFlag) -> Result<usize> {
        let file = self.access.descriptor(flags)?;
        let size = self.trace.call(format_args!("lseek SEEK_END"), || {
            (&*file).seek(SeekFrom::End(0))
        })?;
        Ok(size.try_into()?)
    }

    /// Checks the result of fstat, stat or lseek. `is_current` says that the process has just locked or called fstat.
    pub(super) fn check_size(&mut self, phase: &dyn Phase, is_current: bool) -> Result<()> {
        let mark = phase.mark(self.board);
        let (call, size) = match self.rng.random_range(0..4) {
            0 => {
                let stat = || self.path.metadata().map(|it| it.len());
                (
                    "stat",
                    self.trace.call(format_args!("stat"), stat)?.try_into()?,
                )
            }
            1 if is_current || self.mix.has(Kind::NoFstat) => {
                ("lseek", self.seek_to_end(self.mode(OFlag::O_RDONLY))?)
            }
            _ => ("fstat", self.fstat()?),
        };
        rules::size(size, &phase.sizes_since(self.board, mark)).context(call)
    }

    /// Reads a random range and checks it. `is_current` is as for [`Self::check_size`].
    pub(super) fn check_read(
        &mut self,
        phase: &dyn Phase,
        kinds: &[Kind],
        is_current: bool,
    ) -> Result<()> {
        let (kind, mark) = (self.draw_kind(kinds), phase.mark(self.board));
        let known = *phase.sizes_since(self.board, mark).start();
        let (mut range, mut flags) = (self.draw_range(known), self.mode(OFlag::O_RDONLY));
        // copy_file_range shortens its range to the end of the file, which O_DIRECT rejects as unaligned.
        if !matches!(kind, Kind::MapLoad | Kind::CopyRead) && self.chance(Kind::Direct, 0.5) {
            (range, flags) = (align(&range), flags | OFlag::O_DIRECT);
        } else if flags == OFlag::O_RDWR && self.chance(Kind::AppendRdwr, 0.3) {
            // That handle is direct, so the kernel drops all pages at its mmap, even under a read into a mapping.
            let drops_pages = kind == Kind::MapLoad && !is_current;
            flags.set(
                OFlag::O_APPEND,
                !(drops_pages && self.mix.has(Kind::ReadIntoMap)),
            );
        }
        let versions = phase.versions(self.board, &range);
        // A size that fstat reports must be readable, even if its write has not returned yet.
        let mut reported = 0;
        if !is_current && !self.mix.skips_fstat(kind) {
            let size = self.fstat()?;
            rules::size(size, &phase.sizes_since(self.board, mark)).context("fstat")?;
            reported = if self.mix.shrinks() { 0 } else { size };
        }
        if kind == Kind::MapLoad {
            range.end = range.end.min(known.max(reported));
        }
        let found = match self.access.read(kind, flags, &range) {
            // A read may first write back mapped pages, and then returns their refusal.
            Err(error) if self.mix.has(Kind::MapStore) => {
                return self.unless_refused(Err(error)).map(drop);
            }
            found => found?,
        };
        let (least, most) = phase.sizes_since(self.board, mark).into_inner();
        if let Err(violation) = rules::length(&range, found.len(), &(least.max(reported)..=most)) {
            // The round continues, to show whether the stale size also destroys data.
            self.trace.failure(format_args!("{kind}, {violation}"));
            return Ok(());
        }
        phase
            .check_bytes(self, &versions, range.start, &found)
            .context(kind)
    }

    /// Returns whether a change was acknowledged, and false if it was refused for lack of space.
    pub(super) fn unless_refused(&self, result: Result<()>) -> Result<bool> {
        let is_refusal = |error: &io::Error| match error.raw_os_error() {
            Some(libc::ENOSPC | libc::EDQUOT) => true,
            // The kernel turns EDQUOT from the write-back of a mapping into EIO.
            Some(libc::EIO) => self.mix.has(Kind::MapStore),
            _ => error.kind() == io::ErrorKind::WriteZero,
        };
        match result {
            Err(error) if self.mix.refuses() && error.downcast_ref().is_some_and(is_refusal) => {
                self.board.refusals.add(1);
                Ok(false)
            }
            result => result.map(|()| true),
        }
    }

    /// Writes, and syncs as the mix demands. Returns false if that was refused.
    pub(super) fn write(
        &mut self,
        kind: Kind,
        flags: OFlag,
        offset: usize,
        data: &[u8],
    ) -> Result<bool> {
        let range = offset..offset + data.len();
        let written = self
            .access
            .write(kind, flags, offset, data)
            .and_then(|count| {
                if count != data.len() {
                    let detail = format!("{kind} wrote {count} bytes of {range:?}");
                    return Err(io::Error::new(io::ErrorKind::WriteZero, detail).into());
                }
                self.read_back(offset, data)
            });
        let is_written = self.unless_refused(written)?;
        let synced = if kind == Kind::MapStore && !self.mix.has(Kind::NoMsync) {
            let mapping = self.access.mapping(flags)?;
            self.trace
                .call(format_args!("msync"), || mapping.sync(&range))
        } else if self.mix.refuses() || self.chance(Kind::Fsync, 0.7) {
            // Where space is short, only fsync acknowledges a buffered write.
            let file = self.access.descriptor(flags)?;
            self.trace.call(format_args!("fsync"), || file.sync_all())
        } else {
            Ok(())
        };
        Ok(self.unless_refused(synced)? && is_written)
    }

    fn read_back(&mut self, offset: usize, data: &[u8]) -> Result<()> {
        // The offset of an unlocked append is unknown.
        if self.mix.has(Kind::Records) || !self.chance(Kind::ReadBack, 0.8) {
            return Ok(());
        }
        let (kind, length) = (self.draw_kind(READS), self.draw_length().min(data.len()));
        let range = offset..offset + length;
        let found = self.access.read(kind, self.mode(OFlag::O_RDONLY), &range)?;
        rules::length(&range, found.len(), &(range.end..=range.end))
            .and_then(|()| rules::equal(offset, &found, &data[..length], &[]))
            .with_context(|| format!("{kind} of own write"))
    }

    /// Sets the size by O_TRUNC, truncate or ftruncate.
    pub(super) fn truncate(&mut self, size: usize) -> Result<()> {
        let flags = self.mode(OFlag::O_WRONLY);
        if size == 0 && !self.access.is_open(flags | OFlag::O_TRUNC) && self.rng.random() {
            self.access.descriptor(flags | OFlag::O_TRUNC).map(drop)
        } else if self.rng.random_bool(0.3) {
            let length = size.try_into()?;
            self.trace.call(format_args!("truncate {size}"), || {
                nix::unistd::truncate(self.path, length)
            })
        } else {
            let file = self.access.descriptor(flags)?;
            self.trace.call(format_args!("ftruncate {size}"), || {
                file.set_len(size as u64)
            })
        }
    }

    /// Returns false if it was refused, or the filesystem lacks this mode.
    pub(super) fn fallocate(&mut self, mode: FallocateFlags, range: &Range<usize>) -> Result<bool> {
        let file = self.access.descriptor(self.mode(OFlag::O_WRONLY))?;
        let call = || rustix::fs::fallocate(&file, mode, range.start as u64, range.len() as u64);
        match self
            .trace
            .call(format_args!("fallocate {range:?} {mode:?}"), call)
        {
            Err(error)
                if error.downcast_ref().and_then(io::Error::raw_os_error)
                    == Some(libc::EOPNOTSUPP) =>
            {
                Ok(false)
            }
            result => self.unless_refused(result),
        }
    }
}
