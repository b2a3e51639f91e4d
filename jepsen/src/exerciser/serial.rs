//! The phases locked and turns: one writer at a time changes both the file and a local reference file.
//!
//! Writers announce each change on the board. Bystanders take no lock, and compare all bytes outside the changes that
//! overlapped their call.

use std::fs::File;
use std::ops::{Range, RangeInclusive};
use std::os::unix::fs::FileExt as _;
use std::time::Duration;

use anyhow::{Context as _, Result};
use nix::fcntl::{FcntlArg, OFlag, fcntl};
use nix::libc;
use rand::RngExt as _;
use rustix::fs::FallocateFlags;

use super::board::{Board, CHANGES_MAX};
use super::mix::{APPENDS, Kind, LOCKS, PAGE, READS, WRITES, pick};
use super::worker::{FILE_BYTES_MAX, Phase, Worker, align};
use super::{content, races, rules};

const CALLS_PER_TURN_MAX: usize = 3;

pub(super) struct Serial;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Lock {
    Shared,
    Exclusive,
    Unlock,
}

fn set_lock(file: &File, kind: Kind, lock: Lock) -> std::io::Result<()> {
    let mode = match (kind, lock) {
        (Kind::Flock, Lock::Shared) => return file.lock_shared(),
        (Kind::Flock, Lock::Exclusive) => return file.lock(),
        (Kind::Flock, Lock::Unlock) => return file.unlock(),
        (_, Lock::Shared) => libc::F_RDLCK,
        (_, Lock::Exclusive) => libc::F_WRLCK,
        (_, Lock::Unlock) => libc::F_UNLCK,
    };
    let whole = libc::flock {
        l_type: mode.try_into().expect("lock types are small"),
        l_whence: 0,
        l_start: 0,
        l_len: 0,
        l_pid: 0,
    };
    let command = if kind == Kind::OfdLock {
        FcntlArg::F_OFD_SETLKW(&whole)
    } else {
        FcntlArg::F_SETLKW(&whole)
    };
    fcntl(file, command)?;
    Ok(())
}

impl Phase for Serial {
    fn step(&self, worker: &mut Worker<'_>) -> Result<()> {
        let (lock, mode) = match worker.rng.random_bool(0.2) {
            true => (Lock::Shared, OFlag::O_RDONLY),
            false => (Lock::Exclusive, OFlag::O_WRONLY),
        };
        let set = |worker: &mut Worker<'_>, lock| match worker.mix.first_of(LOCKS) {
            Some(kind) => {
                let file = worker.access.descriptor(worker.mode(mode))?;
                worker.trace.call(format_args!("{kind} {lock:?}"), || {
                    set_lock(&file, kind, lock)
                })
            }
            None => Ok(set_lock(&worker.reference, Kind::Flock, lock)?),
        };
        set(worker, lock)?;
        take_turn(worker, lock)?;
        set(worker, Lock::Unlock)?;
        let closes_all = worker.mix.closes_after_turns();
        worker
            .access
            .close(|flags| closes_all || flags.contains(OFlag::O_TRUNC));
        Ok(())
    }

    fn mark(&self, board: &Board) -> usize {
        board.latest.acknowledged.get()
    }

    fn sizes_since(&self, board: &Board, mark: usize) -> RangeInclusive<usize> {
        let sizes = board.changes[mark..=board.latest.started.get()]
            .iter()
            .map(|change| change.size.get());
        sizes.clone().min().unwrap_or(0)..=sizes.max().unwrap_or(0)
    }

    fn versions(&self, board: &Board, _: &Range<usize>) -> Vec<usize> {
        vec![self.mark(board)]
    }

    fn check_bytes(
        &self,
        worker: &Worker<'_>,
        versions: &[usize],
        offset: usize,
        found: &[u8],
    ) -> Result<()> {
        // This comes first, so that the changes also cover the read of the reference.
        let expected = worker.read_reference(offset, found.len())?;
        let changes = &worker.board.changes[versions[0] + 1..=worker.board.latest.started.get()];
        let changing = Vec::from_iter(changes.iter().map(|it| it.start.get()..it.end.get()));
        rules::equal(offset, found, &expected, &changing)?;
        if worker.mix.has(Kind::Copytruncate) && found.contains(&0) {
            rules::zero_reads(worker.board.zero_reads.add(1))?;
        }
        Ok(())
    }
}

/// Whether a turn begins with a lock on the file, or with fstat.
fn is_current(worker: &Worker<'_>) -> bool {
    !worker.mix.has(Kind::Turns) || !worker.mix.has(Kind::NoFstat)
}

fn take_turn(worker: &mut Worker<'_>, lock: Lock) -> Result<()> {
    let board = worker.board;
    if worker.mix.has(Kind::Turns) && !worker.mix.has(Kind::NoFstat) {
        worker.check_size(&Serial, false)?;
    }
    for _ in 0..pick(&mut worker.rng, &[1, 1, 2, CALLS_PER_TURN_MAX]) {
        let latest = board.latest.acknowledged.get();
        // A race takes up to three entries.
        if board.is_stopped() || latest + 3 >= CHANGES_MAX {
            break;
        }
        if board.latest.started.get() != latest {
            // If the previous holder has died, the round is about to stop and report that.
            std::thread::sleep(Duration::from_millis(200));
            if board.is_stopped() && board.latest.acknowledged.get() == latest {
                break;
            }
            rules::violation(
                "not-exclusive",
                "another process is changing the file".into(),
            )
            .context("lock")?;
        }
        let size = board.changes[latest].size.get();
        if worker.rng.random_bool(0.04) {
            worker.check_size(&Serial, true)?;
        } else if lock == Lock::Shared || worker.rng.random_bool(0.2) {
            worker.check_read(&Serial, READS, is_current(worker))?;
        } else if worker.mix.has(Kind::Copytruncate) {
            append_and_empty(worker, size)?;
        } else if worker.chance(Kind::WriteDuringTruncate, 0.5) {
            races::write_during_truncate(worker, size)?;
        } else if size > 0 && worker.chance(Kind::StoreDuringWrite, 0.6) {
            if !is_current(worker) && !worker.mix.skips_fstat(Kind::MapStore) {
                worker.check_size(&Serial, false)?;
            }
            races::store_during_write(worker, size)?;
        } else if size >= PAGE && worker.chance(Kind::ReadIntoMap, 0.7) {
            races::read_into_mapping(worker, size)?;
        } else if worker.chance(Kind::Truncate, 0.2) {
            let near = worker.draw_range(size.min(FILE_BYTES_MAX));
            let new_size = pick(&mut worker.rng, &[near.start, near.end, align(&near).start]);
            truncate(worker, size, new_size)?;
        } else if worker.chance(Kind::Fallocate, 0.2) {
            fallocate(worker, size)?;
        } else {
            write(worker, size)?;
        }
    }
    Ok(())
}

/// An append drops the last page from the cache, so readers request it while the truncation runs.
fn append_and_empty(worker: &mut Worker<'_>, size: usize) -> Result<()> {
    write(worker, size)?;
    let size = worker.board.changes[Serial.mark(worker.board)].size.get();
    if size >= FILE_BYTES_MAX || worker.rng.random_bool(0.7) {
        truncate(worker, size, 0)?;
    }
    Ok(())
}

fn write(worker: &mut Worker<'_>, size: usize) -> Result<()> {
    let (mut kind, may_grow) = (worker.draw_kind(WRITES), size < FILE_BYTES_MAX);
    let appends =
        may_grow && (worker.mix.has(Kind::Copytruncate) || worker.chance(Kind::Append, 0.4));
    // Stores cannot extend the file, so other writes do that for them.
    let needs_growth = kind == Kind::MapStore && (size == 0 || worker.rng.random_bool(0.25));
    if appends {
        kind = worker.draw_append_kind();
    } else if needs_growth || (kind == Kind::SeekWrite && !may_grow) {
        kind = worker.draw_kind(APPENDS);
    }
    let mut range = worker.draw_range(size.min(FILE_BYTES_MAX));
    let is_at_end = appends || kind == Kind::SeekWrite;
    if is_at_end || (may_grow && kind != Kind::MapStore && worker.rng.random_bool(0.3)) {
        let gap = if is_at_end {
            0
        } else {
            pick(&mut worker.rng, &[0, 0, 0, 1, PAGE])
        };
        range = size + gap..size + gap + range.len();
    }
    if worker.mix.has(Kind::Aligned) || worker.chance(Kind::Direct, 0.6) {
        range = align(&range);
    }
    if is_at_end {
        range.start = size;
    } else if kind == Kind::MapStore {
        range = range.start.min(size - 1)..range.end.min(size);
        if !is_current(worker) && !worker.mix.skips_fstat(kind) {
            worker.check_size(&Serial, false)?;
        }
    }
    let flags = worker.draw_write_flags(kind, appends, range == align(&range));
    let position = if kind == Kind::SeekWrite {
        worker.seek_to_end(flags)?
    } else {
        size
    };
    let data = content::bytes(
        worker.board.begin_change(&range, size.max(range.end)),
        &range,
    );
    // The write goes ahead at a wrong position too, so that the audit shows the damage.
    let written = worker.write(kind, flags, range.start, &data);
    rules::size(position, &(size..=size)).context(kind)?;
    if !written? {
        return discard_refused(worker, size, &range);
    }
    worker.reference.write_all_at(&data, range.start as u64)?;
    worker.board.acknowledge_changes();
    Ok(())
}

/// A refused change leaves its range undefined. Checks the rest of the file, then truncates both files before the range.
fn discard_refused(worker: &mut Worker<'_>, size: usize, range: &Range<usize>) -> Result<()> {
    worker
        .check_size(&Serial, false)
        .context("refused change")?;
    worker
        .check_read(&Serial, READS, true)
        .context("refused change")?;
    truncate(worker, size.max(range.end), size.min(range.start))
}

fn truncate(worker: &mut Worker<'_>, size: usize, new_size: usize) -> Result<()> {
    worker
        .board
        .begin_change(&(new_size.min(size)..size), new_size);
    let result = worker.truncate(new_size);
    if worker.unless_refused(result)? {
        worker.reference.set_len(new_size as u64)?;
        worker.board.acknowledge_changes();
    } else {
        // The size is now undefined. The audit still checks the bytes below it.
        worker.board.stop();
    }
    Ok(())
}

fn fallocate(worker: &mut Worker<'_>, size: usize) -> Result<()> {
    let (keep, zero) = (FallocateFlags::KEEP_SIZE, FallocateFlags::ZERO_RANGE);
    let modes = [
        FallocateFlags::empty(),
        keep,
        keep | FallocateFlags::PUNCH_HOLE,
        zero,
        zero | keep,
    ];
    let (mode, range) = (
        pick(&mut worker.rng, &modes),
        worker.draw_range(size.min(FILE_BYTES_MAX)),
    );
    let new_size = if mode.contains(keep) {
        size
    } else {
        size.max(range.end)
    };
    let zeroed = if keep.contains(mode) {
        size..size
    } else {
        range.start..range.end.min(size)
    };
    worker.board.begin_change(&zeroed, new_size);
    if worker.fallocate(mode, &range)? {
        worker
            .reference
            .write_all_at(&content::bytes(0, &zeroed), zeroed.start as u64)?;
        worker.reference.set_len(new_size as u64)?;
    } else if worker.mix.refuses() {
        return discard_refused(worker, size, &range);
    } else {
        worker.board.begin_change(&(size..size), size);
    }
    worker.board.acknowledge_changes();
    Ok(())
}
