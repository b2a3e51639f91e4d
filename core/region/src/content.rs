//! Changes a regular file's content map, one log entry at a time (P9).
//!
//! It checks the fence, requires a pending truncation to finish before the file grows, and converts inline content to
//! chunks.

use alloc::vec::Vec;

use bytes::Bytes;
use polyfs_schema::attr::FileKind;
use polyfs_schema::error::FsError;
use polyfs_schema::ids::Fence;
use polyfs_schema::inline::InlineEdit;
use polyfs_schema::kv::{Kv, KvError, KvRead};
use polyfs_schema::limits::{CHUNK_BYTES, FILE_BYTES_MAX, SMALL_INLINE_BYTES_MAX};
use polyfs_schema::open_tail::{TailEnd, TailId};
use polyfs_schema::place::Ino;
use polyfs_schema::planted;
use polyfs_schema::records::Blocks;
use polyfs_schema::request::{Answer, ContentEffects, ContentOp, MetaReply, Refusal, Run};
use polyfs_schema::time::Timestamp;

use super::blocks;
use super::clock::{self, EntryContext};
use super::fences;
use super::garbage;
use super::inline;
use super::inode::{self, Inode};
use super::open_tail;
use super::reservation;
use super::runs::{self, Piece};
use super::tail_clears;
use super::xattr;
use crate::legacy::Rule;

/// The most chunks that one entry may allocate, free or mark.
const CHUNKS_MAX: u64 = FILE_BYTES_MAX / CHUNK_BYTES;

/// Changes the content of a file under the exclusive lease that `fence` belongs to.
pub(super) fn change(
    state: &mut dyn Kv,
    cx: EntryContext,
    ino: Ino,
    fence: Fence,
    change: &ContentOp,
) -> Result<Answer, KvError> {
    change_with(state, cx, ino, fence, change, None)
}

/// [`change`], with the effects that a client reports at level 4.
pub(super) fn change_with(
    state: &mut dyn Kv,
    cx: EntryContext,
    ino: Ino,
    fence: Fence,
    change: &ContentOp,
    effects: Option<&ContentEffects>,
) -> Result<Answer, KvError> {
    let Some(mut inode) = inode::get(state, ino)? else {
        return Ok(Answer::Meta(Err(FsError::NotFound)));
    };
    if inode.kind != FileKind::Regular {
        return Ok(Answer::Meta(Err(FsError::Invalid)));
    }
    if fence < inode.fence && !planted!("fence_unchecked") {
        return Ok(Answer::Refused(Refusal::Fenced));
    }
    // Any other change could contradict acknowledged appends. After this error the client abandons its lease.
    if open_tail::get(state, ino)?.is_some() && !matches!(change, ContentOp::CloseTail { .. }) {
        return Ok(Answer::Meta(Err(FsError::Io)));
    }
    if grows(&inode, change) && inode.cut.is_some() && !planted!("cut_forgotten") {
        // Data beyond the truncation point would reappear as content, so the holder must finish the truncation first.
        return Ok(Answer::Refused(Refusal::NoLease));
    }
    if effects.is_some() {
        blocks::track(state, ino, &mut inode)?;
    }
    let mode = inode.mode;
    match change {
        // Written-back data keeps the time that its client reports.
        ContentOp::Times { mtime }
        | ContentOp::Commit { mtime, .. }
        | ContentOp::CloseTail { mtime, .. }
        | ContentOp::WriteInline { mtime, .. }
        | ContentOp::EditInline(InlineEdit { mtime, .. }) => {
            if clock::is_misdated(state, inode.ctime, cx.time.max(*mtime))? {
                (inode.mtime, inode.ctime) = (*mtime, *mtime);
            }
            inode.overwritten(*mtime);
        }
        // Intermediate steps, with no visible effect.
        ContentOp::Allocate { size: None, .. }
        | ContentOp::AllocateRanges { .. }
        | ContentOp::ToChunks
        | ContentOp::Unshare { .. }
        | ContentOp::CutDone { .. }
        | ContentOp::TailCleared { .. }
        | ContentOp::OpenTail => inode.change += 1,
        ContentOp::Allocate { size: Some(_), .. }
        | ContentOp::Truncate { .. }
        | ContentOp::Free { .. } => cx.touch(state, &mut inode)?,
    }
    let reported = match execute(state, cx, ino, &mut inode, change)? {
        Ok(reported) => reported,
        Err(error) => {
            if effects.is_some() && inode::expect(state, ino)?.blocks == Blocks::Untracked {
                blocks::drop_all(state, ino)?;
            }
            return Ok(Answer::Meta(Err(error)));
        }
    };
    // A client that has written the reserved chunk claims it first, so small files need no garbage record.
    if !matches!(
        change,
        ContentOp::WriteInline { .. } | ContentOp::EditInline(_)
    ) {
        reservation::revoke(state, ino, &mut inode)?;
    }
    inode.content = inode.change;
    count_blocks(state, ino, &mut inode, effects)?;
    if effects.is_some_and(|it| it.keeps_set_id) {
        inode.mode = mode;
    }
    inode::put(state, ino, &inode)?;
    xattr::drop_capability(state, ino)?;
    let attr = inode.attr(ino, None);
    Ok(Answer::Meta(Ok(MetaReply::Content {
        attr,
        runs: reported,
    })))
}

fn grows(inode: &Inode, change: &ContentOp) -> bool {
    match change {
        ContentOp::Allocate { size, .. } => size.is_some_and(|size| size > inode.size),
        ContentOp::Commit { size, .. } | ContentOp::Truncate { size } => *size > inode.size,
        ContentOp::OpenTail => true,
        ContentOp::WriteInline { .. }
        | ContentOp::EditInline(_)
        | ContentOp::ToChunks
        | ContentOp::Times { .. }
        | ContentOp::Unshare { .. }
        | ContentOp::CutDone { .. }
        | ContentOp::TailCleared { .. }
        | ContentOp::CloseTail { .. }
        | ContentOp::AllocateRanges { .. }
        | ContentOp::Free { .. } => false,
    }
}

fn count_blocks(
    state: &mut dyn Kv,
    ino: Ino,
    inode: &mut Inode,
    effects: Option<&ContentEffects>,
) -> Result<(), KvError> {
    let Some(effects) = effects else {
        // The client has not learned of level 4 yet, so the count is unknown again.
        if let Blocks::Sparse(_) = core::mem::take(&mut inode.blocks) {
            blocks::drop_all(state, ino)?;
        }
        return Ok(());
    };
    if let Some((start, end)) = effects.punched {
        blocks::punch(state, ino, inode, start..end)?;
    }
    for &(start, end) in &effects.filled {
        blocks::fill(state, ino, inode, start..end)?;
    }
    match effects.punched {
        Some((0, end)) if end >= inode.size => Ok(()),
        Some(_) | None => blocks::allow_for_uncommitted(state, inode),
    }
}

/// The runs to include in the response.
type ReplyRuns = Result<Vec<Run>, FsError>;

fn execute(
    state: &mut dyn Kv,
    cx: EntryContext,
    ino: Ino,
    inode: &mut Inode,
    change: &ContentOp,
) -> Result<ReplyRuns, KvError> {
    match change {
        ContentOp::Allocate { first, count, size } => {
            if first.saturating_add(*count) > CHUNKS_MAX
                || size.is_some_and(|size| size > FILE_BYTES_MAX)
            {
                return Ok(Err(FsError::TooLarge));
            }
            if let Some(size) = size {
                inode.size = inode.size.max(*size);
                wrote(inode, cx.time);
            }
            allocate(state, ino, inode, *first, *count).map(Ok)
        }
        ContentOp::AllocateRanges { ranges } => allocate_ranges(state, ino, inode, ranges),
        ContentOp::Commit { written, size, .. } => {
            if *size > FILE_BYTES_MAX {
                return Ok(Err(FsError::TooLarge));
            }
            for (first, count) in written {
                mark_written(state, ino, *first, *count)?;
            }
            inode.size = inode.size.max(*size);
            Ok(Ok(Vec::new()))
        }
        ContentOp::Unshare { chunks } => {
            for (first, count) in chunks {
                mark_written(state, ino, *first, *count)?;
            }
            Ok(Ok(Vec::new()))
        }
        ContentOp::Times { .. } => Ok(Ok(Vec::new())),
        ContentOp::WriteInline { content, .. } => {
            if content.len() > SMALL_INLINE_BYTES_MAX || inode.mapped > 0 {
                return Ok(Err(FsError::Invalid));
            }
            inline::put(state, ino, content)?;
            inode.size = content.len() as u64;
            blocks::fill(state, ino, inode, 0..inode.size)?;
            Ok(Ok(Vec::new()))
        }
        ContentOp::EditInline(edit) => edit_inline(state, ino, inode, edit),
        ContentOp::ToChunks => {
            inline::delete(state, ino)?;
            mark_written(state, ino, 0, 1)?;
            Ok(Ok(Vec::new()))
        }
        ContentOp::Truncate { size } => {
            if *size > FILE_BYTES_MAX {
                return Ok(Err(FsError::TooLarge));
            }
            truncate(state, ino, inode, *size)?;
            wrote(inode, cx.time);
            Ok(Ok(Vec::new()))
        }
        ContentOp::CutDone { size } | ContentOp::TailCleared { size, .. } => {
            if inode.cut == Some(*size) {
                inode.cut = None;
                if let ContentOp::TailCleared { serial, .. } = change {
                    tail_clears::add(state, (ino, inode.volume), *size, *serial)?;
                }
            }
            Ok(Ok(Vec::new()))
        }
        // Apply adds the record, which names the session.
        ContentOp::OpenTail => {
            let chunk = open_tail::last_chunk(state, ino, inode.size)?;
            Ok(chunk.map(|_| Vec::new()).ok_or(FsError::Invalid))
        }
        ContentOp::CloseTail { size, .. } => {
            if open_tail::get(state, ino)?.is_none_or(|tail| *size > tail.size_max()) {
                return Ok(Err(FsError::Invalid));
            }
            close_tail(state, ino, inode, *size).map(|()| Ok(Vec::new()))
        }
        ContentOp::Free { first, count } => {
            free(state, ino, inode, *first, first.saturating_add(*count))?;
            let [start, end] =
                [*first, first.saturating_add(*count)].map(|it| it.saturating_mul(CHUNK_BYTES));
            blocks::punch(state, ino, inode, start..end)?;
            wrote(inode, cx.time);
            Ok(Ok(Vec::new()))
        }
    }
}

/// Applies the whole edit, or nothing if it is invalid.
fn edit_inline(
    state: &mut dyn Kv,
    ino: Ino,
    inode: &mut Inode,
    edit: &InlineEdit,
) -> Result<ReplyRuns, KvError> {
    let fits = edit.empties || inode.mapped == 0 && inode.size <= edit.size.into();
    let content = edit.applied_to(&inline::get(state, ino)?.unwrap_or_default());
    let bytes_max = polyfs_schema::inline::bytes_max(inode.volume);
    let Some(content) = content.filter(|it| fits && it.len() <= bytes_max) else {
        return Ok(Err(FsError::Invalid));
    };
    if edit.empties && !planted!("edit_keeps_chunks") {
        free(state, ino, inode, 0, u64::MAX)?;
        blocks::punch(state, ino, inode, 0..u64::MAX)?;
    }
    match content.is_empty() {
        true => inline::delete(state, ino)?,
        false => inline::put(state, ino, &content)?,
    }
    // No chunk is left whose truncated bytes could reappear.
    (inode.size, inode.cut) = (content.len() as u64, None);
    blocks::fill(state, ino, inode, 0..inode.size)?;
    Ok(Ok(Vec::new()))
}

/// Appends to an open tail leave no holes.
fn close_tail(state: &mut dyn Kv, ino: Ino, inode: &mut Inode, size: u64) -> Result<(), KvError> {
    blocks::fill(state, ino, inode, inode.size..size)?;
    inode.size = inode.size.max(size);
    open_tail::delete(state, ino)
}

fn wrote(inode: &mut Inode, mtime: Timestamp) {
    inode.mtime = mtime.max(inode.ctime);
    inode.ctime = inode.mtime;
    inode.drop_set_id();
}

/// Allocates unwritten chunks for the holes in a range. Returns all runs of the range.
fn allocate(
    state: &mut dyn Kv,
    ino: Ino,
    inode: &mut Inode,
    first: u64,
    count: u64,
) -> Result<Vec<Run>, KvError> {
    let (from, to) = (first, first.saturating_add(count));
    let version = polyfs_schema::volume::chunk_version(inode.volume, inode.change);
    let before = runs::rewrite(state, ino, from, to, |piece| match piece {
        Piece::Hole => Some((version, false)),
        Piece::Named(run) => Some((run.version, run.written)),
    })?;
    let named: u64 = before.iter().map(|run| run.count).sum();
    inode.mapped += (to - from) - named;
    let mut reported = runs::list(state, ino, from, to, usize::MAX)?;
    for run in &mut reported {
        let end = (run.first + run.count).min(to);
        run.first = run.first.max(from);
        run.count = end - run.first;
    }
    Ok(reported)
}

/// Allocates all ranges, or none if one is invalid.
fn allocate_ranges(
    state: &mut dyn Kv,
    ino: Ino,
    inode: &mut Inode,
    ranges: &[(u64, u64)],
) -> Result<ReplyRuns, KvError> {
    let mut end = 0;
    for &(first, count) in ranges {
        if first < end || count == 0 {
            return Ok(Err(FsError::Invalid));
        }
        end = first.saturating_add(count);
    }
    if end > CHUNKS_MAX {
        return Ok(Err(FsError::TooLarge));
    }
    let mut reported = Vec::new();
    for &(first, count) in ranges {
        reported.extend(allocate(state, ino, inode, first, count)?);
    }
    Ok(Ok(reported))
}

fn mark_written(state: &mut dyn Kv, ino: Ino, first: u64, count: u64) -> Result<(), KvError> {
    runs::rewrite(
        state,
        ino,
        first,
        first.saturating_add(count),
        |piece| match piece {
            Piece::Hole => None,
            Piece::Named(run) => Some((run.version, true)),
        },
    )?;
    Ok(())
}

fn free(
    state: &mut dyn Kv,
    ino: Ino,
    inode: &mut Inode,
    from: u64,
    to: u64,
) -> Result<(), KvError> {
    let freed = runs::rewrite(state, ino, from, to, |_| None)?;
    inode.mapped -= freed.iter().map(|run| run.count).sum::<u64>();
    if !freed.is_empty() {
        tail_clears::drop_range(state, ino, from..to)?;
    }
    garbage::add(state, ino, &freed)
}

/// Takes a lease from a dead or unreachable holder (P8). The fence rises, and uncommitted writes beyond the end of the file
/// never reappear as content. With an open tail the end is not known yet, so [`recover_tail`] does the latter.
pub(super) fn take_over(state: &mut dyn Kv, ino: Ino) -> Result<(), KvError> {
    let Some(mut inode) = inode::get(state, ino)? else {
        return Ok(());
    };
    let fence = fences::next(state)?;
    debug_assert!(fence > inode.fence, "a takeover raises the fence (P8)");
    inode.fence = fence;
    reservation::revoke(state, ino, &mut inode)?;
    if open_tail::get(state, ino)?.is_none() {
        discard_beyond_end(state, ino, &mut inode)?;
    }
    inode::put(state, ino, &inode)
}

/// Closes the tail `id` of a fenced writer, at the `end` that its chunk has recorded (P17).
///
/// The content number stays. Opening the tail has raised it, and no other mount has had a lease since. The writer can thus
/// still tell that nobody else has changed the file, and save its buffered data.
pub(super) fn recover_tail(
    state: &mut dyn Kv,
    ino: Ino,
    id: TailId,
    end: Option<TailEnd>,
) -> Result<(), KvError> {
    let (Some(tail), Some(mut inode)) = (open_tail::get(state, ino)?, inode::get(state, ino)?)
    else {
        return Ok(());
    };
    if tail.id != id {
        return Ok(());
    }
    let appended = tail.appended(end);
    if let Some((_, mtime)) = appended {
        inode.overwritten(mtime);
    }
    let size = appended.filter(|_| !planted!("appended_size_not_recovered"));
    close_tail(state, ino, &mut inode, size.map_or(0, |(size, _)| size))?;
    discard_beyond_end(state, ino, &mut inode)?;
    inode::put(state, ino, &inode)
}

/// Frees the chunks from the end on, except that one with content before the end gets a pending truncation. What the
/// writer may have left before the end is counted.
fn discard_beyond_end(state: &mut dyn Kv, ino: Ino, inode: &mut Inode) -> Result<(), KvError> {
    let at = inode.size / CHUNK_BYTES;
    let inside = !inode.size.is_multiple_of(CHUNK_BYTES);
    let last = runs::list(state, ino, at, at + 1, 1)?;
    // It may hold what an earlier crashed writer left, and others have read since.
    let keeps_unwritten = Rule::UnwrittenTails.holds(state)?
        && !inline::has_bytes(state, ino)?
        && !planted!("takeover_frees_unwritten_tail");
    let has_content = |run: &Run| run.is_borrowed() || run.written || keeps_unwritten;
    let stays = inside && last.iter().any(has_content);
    if stays {
        inode.cut = Some(inode.cut.map_or(inode.size, |cut| cut.min(inode.size)));
    }
    let from = if stays { at + 1 } else { at };
    free(state, ino, inode, from, u64::MAX)?;
    blocks::punch(state, ino, inode, inode.size..u64::MAX)?;
    blocks::count_unwritten(state, ino, inode)
}

fn truncate(state: &mut dyn Kv, ino: Ino, inode: &mut Inode, size: u64) -> Result<(), KvError> {
    let whole = size.div_ceil(CHUNK_BYTES);
    free(state, ino, inode, whole, u64::MAX)?;
    blocks::punch(state, ino, inode, size..u64::MAX)?;
    if size < inode.size {
        let inside = !size.is_multiple_of(CHUNK_BYTES);
        let last = runs::list(state, ino, size / CHUNK_BYTES, size / CHUNK_BYTES + 1, 1)?;
        inode.cut = (inside && !last.is_empty()).then_some(size);
    }
    let keep = usize::try_from(size).unwrap_or(usize::MAX);
    if let Some(content) = inline::get(state, ino)?.filter(|it| keep < it.len()) {
        inline::put(state, ino, &content[..keep])?;
    }
    inode.size = size;
    Ok(())
}

/// A file's inline content. It has the written length, and the rest up to the file's size is zeros. A file keeps it until
/// it is copied to chunks, even if some are already allocated. A file without any content has empty inline content.
pub(super) fn inline(
    state: &dyn KvRead,
    ino: Ino,
    inode: &Inode,
) -> Result<Option<Bytes>, KvError> {
    if inode.kind != FileKind::Regular {
        return Ok(None);
    }
    let content = inline::get(state, ino)?;
    let empty = (inode.mapped == 0).then(Bytes::new);
    Ok(content.map(Bytes::from).or(empty))
}

#[cfg(test)]
mod tests {
    use alloc::vec;

    use super::*;
    use crate::mem::MemKv;
    use polyfs_schema::attr::NewInode;
    use polyfs_schema::ids::VolumeId;
    use polyfs_schema::place::{Places, Salt};

    const FILE: Ino = Ino(7);

    /// A file of `size` bytes with `written` written chunks, followed by `ahead` unwritten ones.
    fn file(size: u64, written: u64, ahead: u64) -> MemKv {
        let mut state = MemKv::default();
        let new = NewInode {
            kind: FileKind::Regular,
            mode: 0o644,
            uid: 0,
            gid: 0,
            rdev: 0,
            target: Bytes::new(),
        };
        let mut inode = Inode::new(&new, Salt(0), Ino(1), VolumeId(1), Timestamp::default());
        inode.size = size;
        inode.change = 9;
        allocate(&mut state, FILE, &mut inode, 0, written + ahead).expect("memory");
        mark_written(&mut state, FILE, 0, written).expect("memory");
        inode::put(&mut state, FILE, &inode).expect("memory");
        state
    }

    fn after(mut state: MemKv) -> (Inode, Vec<(u64, u64, bool)>) {
        take_over(&mut state, FILE).expect("memory");
        let inode = inode::get(&state, FILE)
            .expect("memory")
            .expect("the file exists");
        let runs = runs::list(&state, FILE, 0, u64::MAX, usize::MAX).expect("memory");
        let runs = runs.iter().map(|run| (run.first, run.count, run.written));
        (inode, runs.collect())
    }

    #[test]
    fn a_takeover_leaves_nothing_of_the_dead_holder_beyond_the_end() {
        let (inode, runs) = after(file(CHUNK_BYTES + 5, 2, 3));
        assert_eq!(inode.fence, Fence(1));
        assert_eq!(
            inode.cut,
            Some(CHUNK_BYTES + 5),
            "the last written chunk is truncated"
        );
        assert_eq!(
            runs,
            vec![(0, 2, true)],
            "the chunks beyond the end are freed"
        );
        assert_eq!(inode.mapped, 2);

        let (inode, runs) = after(file(5, 0, 2));
        assert_eq!(inode.cut, None);
        assert_eq!(runs, vec![], "inline content: no chunk was committed");

        let (inode, runs) = after(file(CHUNK_BYTES, 1, 1));
        assert_eq!(inode.cut, None, "the end is the end of a chunk");
        assert_eq!(runs, vec![(0, 1, true)]);
    }

    #[test]
    fn ranges_are_allocated_together_or_not_at_all() {
        let mut state = file(CHUNK_BYTES, 1, 0);
        let mut inode = inode::expect(&state, FILE).unwrap();
        let mut allocate = |ranges: &[(u64, u64)]| {
            let runs = allocate_ranges(&mut state, FILE, &mut inode, ranges).unwrap();
            (runs.map(|it| it.len()), inode.mapped)
        };
        assert_eq!(allocate(&[(2, 2), (3, 1)]), (Err(FsError::Invalid), 1));
        assert_eq!(
            allocate(&[(2, 2), (9, u64::MAX)]),
            (Err(FsError::TooLarge), 1)
        );
        assert_eq!(allocate(&[(0, 2), (9, 3)]), (Ok(3), 5));
    }

    /// A client that defers an mtime update may not know of another client's chmod.
    #[test]
    fn a_deferred_mtime_is_kept_and_counts_as_a_write() {
        let at = |seconds| Timestamp { seconds, nanos: 0 };
        let mut state = file(CHUNK_BYTES, 1, 0);
        let mut inode = inode::get(&state, FILE)
            .expect("memory")
            .expect("the file exists");
        inode.mode = 0o6755;
        inode::put(&mut state, FILE, &inode).expect("memory");
        let mut report = |mtime| {
            let cx = EntryContext {
                places: Places::ALL,
                time: at(100),
            };
            let op = ContentOp::Times { mtime };
            let answer = change(&mut state, cx, FILE, Fence(0), &op).expect("memory");
            let Answer::Meta(Ok(MetaReply::Content { attr, .. })) = answer else {
                panic!("{answer:?}");
            };
            attr
        };
        let attr = report(at(7));
        assert_eq!((attr.mtime, attr.ctime), (at(7), at(7)), "not the entry's");
        assert_eq!(attr.mode, 0o755, "a write clears set-id bits");
        assert!(attr.change > inode.change);
        assert_eq!(report(at(6)).mtime, at(7), "times don't run backwards");
    }

    /// utimensat(2) may set an mtime in the future. A later overwrite replaces it, but an earlier one does not.
    #[test]
    fn only_a_later_write_replaces_a_future_mtime() {
        let at = |seconds| Timestamp { seconds, nanos: 0 };
        for (written, reported) in [(9, at(1 << 40)), (11, at(11))] {
            let mut state = file(CHUNK_BYTES, 1, 0);
            let mut inode = inode::get(&state, FILE)
                .expect("memory")
                .expect("the file exists");
            (inode.mtime, inode.ctime) = (at(1 << 40), at(10));
            inode::put(&mut state, FILE, &inode).expect("memory");
            let cx = EntryContext {
                places: Places::ALL,
                time: at(100),
            };
            let op = ContentOp::Times { mtime: at(written) };
            let answer = change(&mut state, cx, FILE, Fence(0), &op).expect("memory");
            let Answer::Meta(Ok(MetaReply::Content { attr, .. })) = answer else {
                panic!("{answer:?}");
            };
            assert_eq!(attr.mtime, reported);
        }
    }
}
