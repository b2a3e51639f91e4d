//! Takes an interrupted call out of its file's queues. Dirty data stays, and is written back as usual.

use polyfs_schema::error::FsError;
use polyfs_schema::place::Ino;

use super::{queue, replies};
use crate::content::leases::pages;
use crate::content::state::context::ContentContext;
use crate::port::CallId;

/// Ends a call with `Interrupted` if it is an fsync or has not started; returns whether it did.
pub(crate) fn interrupt(cx: &mut ContentContext<'_>, id: CallId) -> bool {
    let queued = cx.files.by_ino.iter_mut().find_map(|(ino, file)| {
        let at = file.queue.iter().position(|call| call.id() == id);
        let at = at.filter(|_| file.partial_call != Some(id))?;
        Some((*ino, file.queue.remove(at)?))
    });
    if let Some((ino, call)) = queued {
        replies::fail_waiting(cx, &call, FsError::Interrupted);
        queue::advance(cx, ino);
        return true;
    }
    // Left waiting, it would consume a write-back error that the next fsync must report.
    let fsync = cx
        .files
        .take_waiter(|waiter| waiter.id == id && waiter.of_all && waiter.closes.is_none());
    if fsync.is_some() {
        replies::send(cx, id, Err(FsError::Interrupted));
    }
    fsync.is_some()
}

/// Ends the wait of an abandoned close or synchronous write.
pub(crate) fn stop_awaiting_write_back(cx: &mut ContentContext<'_>, id: CallId) {
    if let Some((ino, waiter)) = cx.files.take_waiter(|waiter| waiter.id == id) {
        // Now rather than after write-back, when the owner may have new locks.
        replies::end_wait(cx, ino, &waiter, Err(FsError::Io));
        changed_behind_kernel(cx, ino);
    }
}

/// A call that the kernel saw fail may have changed the file.
pub(crate) fn changed_behind_kernel(cx: &mut ContentContext<'_>, ino: Ino) {
    if cx.files.by_ino.contains_key(&ino) {
        pages::mark_stale(cx.files, ino);
        queue::advance(cx, ino);
    }
}
