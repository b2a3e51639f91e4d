//! copy_file_range(2) between nodes: the mount sends only the names of chunks.
//!
//! A copy waits in the source's queue until that file is leased and clean, then runs as a job of the destination. During the
//! job it counts as a read of the source, so changes and recalls of the source wait. It never holds one file while it waits
//! for the other, which could deadlock two mounts: it fails with `Unsupported`, and the caller reads and writes instead.

use alloc::collections::VecDeque;

use polyfs_schema::error::FsError;
use polyfs_schema::limits::{CHUNK_BYTES, FILE_BYTES_MAX, SMALL_INLINE_BYTES_MAX};
use polyfs_schema::place::Ino;
use polyfs_schema::request::{ChunkRange, ContentOp};
use polyfs_schema::vfs::{AllocateMode, CopySource, Handle, Reply};

use super::commit;
use super::job::{Failed, Finish};
use super::plan::{self, Piece, PieceWhat, Plan, Step, in_chunk};
use super::write::Started;
use crate::content::calls::queued::{ContentCall, CopyCall};
use crate::content::calls::{queue, replies};
use crate::content::leases::{lease, pages};
use crate::content::state::context::ContentContext;
use crate::content::state::inode::Content;
use crate::port::CallId;
use crate::timers::Wake;

/// The most data in one call, for which other users of both files wait. It is less on slow links.
const DATA_BYTES_MAX: usize = 64 << 20;
/// The longest hole in one call.
const BYTES_MAX: u64 = 1 << 30;

/// Validates a copy and queues it.
pub(in crate::content) fn enqueue(
    cx: &mut ContentContext<'_>,
    id: CallId,
    source: CopySource,
    (target, handle): (Ino, Handle),
    (offset, len): (u64, u64),
) {
    let checked = if offset.saturating_add(len) > FILE_BYTES_MAX {
        Err(FsError::TooLarge)
    } else if source.ino == target && source.offset.abs_diff(offset) < len {
        Err(FsError::Invalid)
    } else {
        cx.files
            .check_access(source.handle, source.ino, false)
            .and_then(|()| cx.files.check_access(handle, target, true))
            .and_then(|()| cx.files.check_space(handle))
    };
    let copy = CopyCall {
        id,
        source,
        target,
        handle,
        offset,
        len: len.min(BYTES_MAX),
        is_hole: false,
    };
    if cx.files.is_revoked(Some(source.handle)) {
        cx.env.causes.inherit(id, source.ino);
    }
    match checked {
        Err(error) => replies::send(cx, id, Err(error)),
        Ok(()) if source.ino == target => queue::enqueue(cx, target, ContentCall::CopyTo(copy)),
        Ok(()) => queue::enqueue(cx, source.ino, ContentCall::CopyFrom(copy)),
    }
}

/// The source is leased. Passes the copy to the destination once the source's data is committed.
pub(in crate::content) fn flush_source(cx: &mut ContentContext<'_>, copy: CopyCall) -> Started {
    let source = cx.files.file(copy.source.ino);
    if source.is_dirty() || source.job.is_some() {
        source.back.want_all();
        return Started::Waits;
    }
    queue::enqueue(cx, copy.target, ContentCall::CopyTo(copy));
    Started::Yes
}

/// The destination is leased. Starts the job once the destination is clean.
pub(in crate::content) fn start(cx: &mut ContentContext<'_>, mut copy: CopyCall) -> Started {
    let wall = cx.env.now.wall.or_seen(cx.metadata.hints.latest_time());
    let target = cx.files.file(copy.target);
    if target.is_dirty() || target.job.is_some() || target.reads > 0 {
        target.back.want_all();
        return Started::Waits;
    }
    match read_source(cx, &mut copy) {
        Err(error) => replies::send(cx, copy.id, Err(error)),
        Ok(_) if copy.len == 0 => replies::send(cx, copy.id, Ok(Reply::Written(0))),
        Ok(pieces) => {
            let source = cx.files.file(copy.source.ino);
            (source.reads, source.copies) = (source.reads + 1, source.copies + 1);
            let target = cx.files.file(copy.target);
            target.content.touched(wall);
            target.keeps_set_id = cx.env.context(copy.id).keeps_set_id;
            let plan = plan_steps(&target.content, copy, pieces);
            commit::start_job(
                cx,
                copy.target,
                plan,
                Finish::Call(ContentCall::CopyTo(copy)),
            );
        }
    }
    Started::Yes
}

/// Shortens the copy to the source's first hole or run of chunks, and returns the requests that copy the latter.
fn read_source(cx: &ContentContext<'_>, copy: &mut CopyCall) -> Result<VecDeque<Piece>, FsError> {
    cx.files.check_access(copy.handle, copy.target, true)?;
    cx.files
        .check_access(copy.source.handle, copy.source.ino, false)?;
    let source = cx.files.by_ino.get(&copy.source.ino);
    let source = source.filter(|it| {
        it.shows(cx.env.now.mono) && !it.has_bytes() && it.job.is_none() && !it.lease.failed
    });
    let (content, from) = (
        &source.ok_or(FsError::Unsupported)?.content,
        copy.source.offset,
    );
    copy.len = copy.len.min(content.size.saturating_sub(from));
    let mut pieces = VecDeque::new();
    if copy.len == 0 {
        return Ok(pieces);
    }
    let fence = content.attr.as_ref().ok_or(FsError::Unsupported)?.fence;
    let limit = copy
        .len
        .min(cx.requests.buffer_limit().min(DATA_BYTES_MAX) as u64 / CHUNK_BYTES * CHUNK_BYTES);
    let mut done = 0;
    while done < limit
        && let Some((chunk, written)) = content.chunk((from + done) / CHUNK_BYTES)
    {
        if content.map.is_borrowed(chunk.number) {
            return Err(FsError::Unsupported);
        }
        let (offset, to) = (in_chunk(from + done), copy.offset + done);
        let bytes = (limit - done).min(CHUNK_BYTES - u64::from(offset.max(in_chunk(to))));
        let len = u32::try_from(bytes).expect("within a chunk");
        let range = ChunkRange {
            chunk,
            fence,
            offset,
            len,
            absent_is_hole: !written,
        };
        pieces.push_back(Piece {
            chunk: to / CHUNK_BYTES,
            what: PieceWhat::Copy(in_chunk(to), range),
        });
        done += bytes;
    }
    copy.is_hole = pieces.is_empty();
    if !copy.is_hole {
        copy.len = done;
    } else if let Some(next) = content.map.from(from / CHUNK_BYTES) {
        copy.len = copy.len.min(next.first * CHUNK_BYTES - from);
    }
    let is_inline =
        !content.inline_bytes().is_empty() || copy.end() <= SMALL_INLINE_BYTES_MAX as u64;
    let is_truncated = content.cut.is_some_and(|cut| cut < from + copy.len);
    if is_inline || is_truncated || cx.files.by_ino[&copy.target].lease.failed {
        return Err(FsError::Unsupported);
    }
    Ok(pieces)
}

/// Allocates, copies, and only then commits the size (P9).
fn plan_steps(content: &Content, copy: CopyCall, pieces: VecDeque<Piece>) -> Plan {
    let (mut steps, written) = (Plan::new(), plan::chunks_touched(&pieces));
    if copy.is_hole {
        steps = plan::fallocate(content, copy.offset, copy.len, AllocateMode::Punch);
        // Its commit keeps the size.
        steps.pop_back();
    } else {
        plan::to_chunks(content, &mut steps);
        plan::carry_out_cut(content, copy.end(), &mut steps);
        plan::allocate(content, &written, &mut steps);
        steps.push_back(Step::Data(pieces));
    }
    let (size, mtime) = (content.size.max(copy.end()), content.mtime);
    steps.push_back(Step::Content(ContentOp::Commit {
        written,
        size,
        mtime,
    }));
    steps
}

/// The job has ended.
pub(in crate::content) fn finish(
    cx: &mut ContentContext<'_>,
    copy: CopyCall,
    failed: Option<Failed>,
) {
    let now = cx.env.now.mono;
    let source = cx.files.file(copy.source.ino);
    (source.reads, source.copies) = (source.reads - 1, source.copies - 1);
    cx.env.timers.set(now, Wake::File(copy.source.ino));
    let target = cx.files.file(copy.target);
    let Some(failed) = failed else {
        target.content.size = target.content.size.max(copy.end());
        let len = u32::try_from(copy.len).expect("at most BYTES_MAX");
        return replies::send(cx, copy.id, Ok(Reply::Written(len)));
    };
    // A new fence discards what was copied beyond the end, and shuts out delayed requests.
    target.lease.failed = true;
    target.lease.held = target.lease.held.or(target.lease.lapsed.take());
    lease::release(cx, copy.target);
    pages::mark_stale(cx.files, copy.target);
    let has_time = cx
        .env
        .deadlines
        .of(copy.id)
        .is_some_and(|deadline| now < deadline);
    let error = match failed {
        Failed::Lost | Failed::Declined | Failed::Error(FsError::Stale) => FsError::Unsupported,
        Failed::Error(FsError::Io) if has_time => FsError::Unsupported,
        Failed::Error(error) => error,
    };
    replies::send(cx, copy.id, Err(error));
}
