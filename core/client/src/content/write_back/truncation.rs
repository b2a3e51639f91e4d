//! Buffers the truncation of an open with O_TRUNC like a write, so that it commits with the file's new content (P9).

use core::time::Duration;

use polyfs_schema::error::FsError;
use polyfs_schema::level::Level;
use polyfs_schema::limits::CHUNK_BYTES;
use polyfs_schema::place::Ino;
use polyfs_schema::time::Instant;
use polyfs_schema::vfs::Reply;

use super::plan::PRIVILEGES;
use super::write;
use crate::content::calls::queued::ContentCall;
use crate::content::calls::replies;
use crate::content::state::context::ContentContext;
use crate::content::state::file::FileState;

/// The kernel sends the truncation of O_TRUNC as soon as it has the reply to the open.
const OPEN_GAP_MAX: Duration = Duration::from_millis(50);

/// Whether a truncation without a handle may belong to an open. It has the form of truncate(2).
pub(in crate::content) fn follows_open(file: &mut FileState, now: Instant) -> bool {
    let opened = file.opened_for_writing.take();
    opened.is_some_and(|at| now.since(at) <= OPEN_GAP_MAX)
}

/// Keeps a truncation whose data was refused for lack of space. Later writes would otherwise land on the old content.
pub(super) fn on_failed(file: &mut FileState, error: FsError) {
    let is_refused = matches!(error, FsError::NoSpace | FsError::QuotaExceeded);
    if is_refused && file.content.is_emptied && file.back.in_flight.len() > 0 {
        let ends = file
            .back
            .dirty
            .pieces()
            .map(|(at, it)| at + it.len() as u64);
        file.content.size = ends.max().unwrap_or(0);
        file.back.writes += 1;
        file.back.last_data_write = file.back.writes;
        file.back.want_all();
    }
}

/// Buffers a call if it is such a truncation, and replies to it. Returns whether it did. The file must be clean and idle.
pub(in crate::content) fn buffer(
    cx: &mut ContentContext<'_>,
    ino: Ino,
    call: &ContentCall,
) -> bool {
    let ContentCall::SetSize {
        id,
        is_of_open: true,
        reply,
        ..
    } = call
    else {
        return false;
    };
    // A program that truncates a file to free space must not have to wait for it.
    let may_wait = cx.env.level >= Level::INLINE_EDITS && !cx.session.is_low_on_space();
    let wall = cx.env.now.wall;
    let file = cx.files.file(ino);
    let Some(attr) = file.content.latest().cloned() else {
        return false;
    };
    // Only the region can clear set-ID bits, or set times back.
    let is_plain = attr.mode & PRIVILEGES == 0 && !file.content.is_dated_ahead(wall);
    let is_small = (1..=CHUNK_BYTES).contains(&file.content.size);
    if !(may_wait && is_plain && is_small && file.writers > 0) {
        return false;
    }
    file.rewritten = true;
    file.own_writes.release_mtime();
    file.content.empty();
    write::note_buffered(cx, ino, *id);
    cx.files.barriers.take_loss(ino);
    replies::send(cx, *id, Ok(reply.clone().unwrap_or(Reply::Attr(attr))));
    true
}
