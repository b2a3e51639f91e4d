//! Two calls at once, by two threads of the writer that has the turn. The result must be that of one after the other.

use std::ops::Range;
use std::os::unix::fs::FileExt as _;
use std::time::Duration;

use anyhow::{Context as _, Result};
use nix::fcntl::OFlag;
use rand::RngExt as _;

use super::mix::{Kind, MIB, PAGE, READS, WRITES, pick};
use super::trace::Trace;
use super::worker::{FILE_BYTES_MAX, Worker, align};
use super::{content, rules};

const STORE_BYTES_MAX: usize = 64;
/// About the time of one request.
const CALL_MICROS: u64 = 1000;
/// About the speed of a large write.
const BYTES_PER_MICRO: u64 = 100;

/// Runs `own` at once, and `other` in a second thread at a random time within about `micros`.
fn race(
    worker: &mut Worker<'_>,
    micros: u64,
    own: impl FnOnce(&mut Worker<'_>) -> Result<()>,
    other: impl FnOnce(&Trace) -> Result<()> + Send,
) -> Result<()> {
    let most = micros / pick(&mut worker.rng, &[1, 1, 4]);
    let delay = Duration::from_micros(worker.rng.random_range(0..=most));
    let trace = worker.trace.for_thread()?;
    std::thread::scope(|scope| {
        let thread = std::thread::Builder::new().spawn_scoped(scope, || {
            std::thread::sleep(delay);
            other(&trace)
        })?;
        own(worker).and(thread.join().expect("the thread does not panic"))
    })
}

/// Calls msync as the mix demands, and reads the range back.
fn check_stored(worker: &mut Worker<'_>, range: &Range<usize>, data: &[u8]) -> Result<()> {
    if !worker.mix.has(Kind::NoMsync) {
        let mapping = worker.access.mapping(OFlag::O_RDWR)?;
        let call = || mapping.sync(range);
        worker.trace.call(format_args!("msync"), call)?;
    }
    let flags = worker.mode(OFlag::O_RDONLY);
    let found = worker.access.read(Kind::Read, flags, range)?;
    rules::length(range, found.len(), &(range.end..=range.end))?;
    Ok(rules::equal(range.start, &found, data, &[])?)
}

/// Writes a range, while the bytes before it are stored to. `size` is not 0, and the kernel knows it.
pub(super) fn store_during_write(worker: &mut Worker<'_>, size: usize) -> Result<()> {
    let mut kind = worker.draw_kind(WRITES);
    let mut drawn = worker.draw_range(size.min(FILE_BYTES_MAX));
    if worker.mix.has(Kind::Large) && worker.chance(Kind::CopyWrite, 0.8) {
        // PolyFS copies such a range between the nodes, and the kernel then discards its pages.
        (kind, drawn.end) = (Kind::CopyWrite, drawn.end.max(drawn.start + MIB));
    } else if matches!(kind, Kind::MapStore | Kind::SeekWrite) {
        kind = Kind::Write;
    }
    let offset = drawn.start.max(1);
    let whole = offset.saturating_sub(STORE_BYTES_MAX)..offset + drawn.len();
    let flags = worker.draw_write_flags(kind, false, false);
    let mapping = &*worker.access.mapping(OFlag::O_RDWR)?;
    let version = worker.board.begin_change(&whole, size.max(whole.end));
    let data = content::bytes(version, &whole);
    let (stored, written) = data.split_at(offset - whole.start);
    let store = whole.start..offset;
    race(
        worker,
        CALL_MICROS + written.len() as u64 / BYTES_PER_MICRO,
        |worker| worker.write(kind, flags, offset, written).map(drop),
        |trace| {
            let call = || mapping.store(store.start, stored, None);
            trace
                .call(format_args!("map-store {store:?}"), call)
                .map(drop)
        },
    )?;
    // An earlier msync would save the store from a write that discards its page.
    check_stored(worker, &store, stored).with_context(|| format!("store during {kind}"))?;
    worker.reference.write_all_at(&data, whole.start as u64)?;
    worker.board.acknowledge_changes();
    Ok(())
}

/// Fills mapped pages by an O_DIRECT read, while the file's attributes are requested. `size` is at least a page.
///
/// The pages are clean until the read has completed, so the kernel would drop them without a write-back.
pub(super) fn read_into_mapping(worker: &mut Worker<'_>, size: usize) -> Result<()> {
    let (path, drawn) = (worker.path, align(&worker.draw_range(size)));
    let end = drawn.end.min(size / PAGE * PAGE);
    let range = drawn.start.min(end - PAGE)..end;
    let data = content::bytes(worker.board.begin_change(&range, size), &range);
    let source = worker.access.direct_source(&data)?;
    let mapping = worker.access.mapping(OFlag::O_RDWR)?;
    // A write-back changes the mtime, and the kernel drops all pages when it learns of that.
    worker.trace.call(format_args!("map-store, msync"), || {
        mapping.store(range.start, &[!data[0]], None)?;
        mapping.sync(&range)
    })?;
    race(
        worker,
        CALL_MICROS / 4,
        |worker| {
            let call = || mapping.read_from(&source, range.start, range.len());
            let name = format_args!("{} {range:?}", Kind::ReadIntoMap);
            worker.trace.call(name, call).map(drop)
        },
        |trace| trace.call(format_args!("stat"), || path.metadata().map(drop)),
    )?;
    check_stored(worker, &range, &data).context(Kind::ReadIntoMap)?;
    worker.reference.write_all_at(&data, range.start as u64)?;
    worker.board.acknowledge_changes();
    Ok(())
}

/// Truncates the file, while a range beyond its new end is written. The size then tells which came last.
pub(super) fn write_during_truncate(worker: &mut Worker<'_>, size: usize) -> Result<()> {
    let (board, range) = (worker.board, worker.draw_range(size.min(FILE_BYTES_MAX)));
    let cut = pick(&mut worker.rng, &[0, 0, 0, range.start]);
    let changing = cut..size.max(range.end);
    let flags = worker.draw_write_flags(Kind::Write, false, false);
    let (file, read) = (
        &*worker.access.descriptor(flags)?,
        worker.mode(OFlag::O_RDONLY),
    );
    // An open after the race would refresh the kernel's size.
    worker.access.descriptor(read)?;
    let data = content::bytes(board.begin_change(&changing, changing.end), &range);
    board.begin_change(&changing, cut);
    let mut count = 0;
    race(
        worker,
        CALL_MICROS,
        |worker| worker.truncate(cut),
        |trace| {
            let call = || file.write_at(&data, range.start as u64);
            count = trace.call(format_args!("write {range:?}"), call)?;
            Ok(())
        },
    )?;
    anyhow::ensure!(count == data.len(), "wrote {count} bytes of {range:?}");

    // This read precedes fstat, which would also refresh it. A load could raise SIGBUS.
    let kind = match worker.draw_kind(READS) {
        Kind::MapLoad => Kind::SendfileRead,
        kind => kind,
    };
    let found = worker.access.read(kind, read, &range)?;
    let reported = worker.fstat()?;
    let new_size = if reported > cut { range.end } else { cut };
    board.begin_change(&changing, new_size);
    rules::size(reported, &(new_size..=new_size))
        .and_then(|()| rules::length(&range, found.len(), &(new_size..=new_size)))
        .and_then(|()| rules::equal(range.start, &found, &data[..found.len()], &[]))
        .with_context(|| format!("{kind} after a write during a truncation"))?;
    worker.reference.set_len(cut as u64)?;
    worker.reference.write_all_at(&found, range.start as u64)?;
    board.acknowledge_changes();
    Ok(())
}
