//! Validates content calls and adds them to their file's queue.

use bytes::Bytes;
use polyfs_schema::attr::SetAttr;
use polyfs_schema::error::FsError;
use polyfs_schema::limits::FILE_BYTES_MAX;
use polyfs_schema::place::Ino;
use polyfs_schema::request::{LeaseKind, MetaOp, MetaQuery};
use polyfs_schema::vfs::{AllocateMode, Handle, SeekWhat};

use super::queued::ContentCall;
use super::{queue, replies};
use crate::content::leases::pages;
use crate::content::state::context::ContentContext;
use crate::content::write_back::{copy, truncation};
use crate::ops::single::Single;
use crate::port::CallId;
use crate::tasks::Continuation;

pub(crate) fn read(
    cx: &mut ContentContext<'_>,
    id: CallId,
    ino: Ino,
    handle: Handle,
    (offset, size): (u64, u32),
) {
    pages::on_handle_used(cx.files, handle);
    match cx.files.check_access(handle, ino, false) {
        Err(error) => replies::send(cx, id, Err(error)),
        Ok(()) => queue::enqueue(
            cx,
            ino,
            ContentCall::Read {
                id,
                offset,
                size,
                fetched: None,
            },
        ),
    }
}

pub(crate) fn write(
    cx: &mut ContentContext<'_>,
    id: CallId,
    ino: Ino,
    handle: Handle,
    (offset, data): (Option<u64>, Bytes),
    mapped: bool,
) {
    pages::on_handle_used(cx.files, handle);
    let call = ContentCall::Write {
        id,
        handle,
        offset,
        data,
        mapped,
    };
    let mut allowed = cx.files.check_access(handle, ino, true);
    if allowed.is_ok() && !mapped {
        allowed = cx.files.check_space(handle);
    }
    match allowed {
        Err(error) => {
            if mapped {
                cx.files.barriers.record_loss(ino);
            }
            // The kernel's pages may hold the rejected data.
            pages::mark_stale(cx.files, ino);
            replies::send(cx, id, Err(error));
        }
        Ok(()) => queue::enqueue(cx, ino, call),
    }
}

/// chmod and the like wait for write-back, so that a commit can't undo a time that was set.
pub(crate) fn set_attr(
    cx: &mut ContentContext<'_>,
    id: CallId,
    (ino, by): (Ino, Option<Handle>),
    set: SetAttr,
    size: Option<u64>,
) {
    if let Some(size) = size {
        if cx.files.is_revoked(by) {
            return replies::send(cx, id, Err(FsError::Io));
        }
        if size > FILE_BYTES_MAX {
            return replies::send(cx, id, Err(FsError::TooLarge));
        }
        let follows_open = truncation::follows_open(cx.files.file(ino), cx.env.now.mono);
        let call = ContentCall::SetSize {
            id,
            size,
            is_of_open: follows_open && by.is_none() && size == 0 && set == SetAttr::default(),
            set,
            reply: None,
        };
        return queue::enqueue(cx, ino, call);
    }
    let file = cx.files.by_ino.get(&ino);
    if file.is_some_and(|file| file.is_dirty()) {
        return queue::enqueue(cx, ino, ContentCall::SetAttr { id, set });
    }
    let now = cx.env.now.mono;
    let leased = file.is_some_and(|file| file.allows(LeaseKind::Shared, now));
    let call = Single::op_with_attr(ino, MetaOp::SetAttr { ino, set });
    let call = match leased {
        true => call,
        // Another mount may have uncommitted writes.
        false => call.after_writes_of_others(ino),
    };
    cx.tasks.spawn(Continuation::Reply(id), call);
}

/// Sets an extended attribute that a write removes, after earlier writes have committed.
pub(crate) fn set_after_writes(cx: &mut ContentContext<'_>, id: CallId, ino: Ino, op: MetaOp) {
    let file = cx.files.by_ino.get(&ino);
    if file.is_some_and(|file| file.is_dirty()) {
        queue::enqueue(cx, ino, ContentCall::SetXattr { id, op });
    } else {
        cx.tasks.spawn(
            Continuation::Reply(id),
            Single::op(op).after_writes_of_others(ino),
        );
    }
}

pub(crate) fn allocate(
    cx: &mut ContentContext<'_>,
    id: CallId,
    (ino, handle): (Ino, Handle),
    (offset, len): (u64, u64),
    mode: AllocateMode,
) {
    if let Some(source) = cx.env.context(id).copy_from {
        return copy::enqueue(cx, id, source, (ino, handle), (offset, len));
    }
    let end = offset.checked_add(len);
    let checked = match end {
        _ if len == 0 => Err(FsError::Invalid),
        Some(end) if end <= FILE_BYTES_MAX => cx.files.check_access(handle, ino, true),
        _ => Err(FsError::TooLarge),
    };
    let call = ContentCall::Allocate {
        id,
        offset,
        len,
        mode,
    };
    match checked {
        Err(error) => replies::send(cx, id, Err(error)),
        Ok(()) => queue::enqueue(cx, ino, call),
    }
}

pub(crate) fn seek(cx: &mut ContentContext<'_>, id: CallId, ino: Ino, offset: u64, what: SeekWhat) {
    queue::enqueue(cx, ino, ContentCall::Seek { id, offset, what });
}

/// The kernel checks size and mtime before it uses cached pages. Under a lease this needs no request.
pub(crate) fn revalidate(cx: &mut ContentContext<'_>, id: CallId, ino: Ino, handle: Handle) {
    pages::on_handle_used(cx.files, handle);
    match cx.files.check_access(handle, ino, false) {
        Ok(()) => queue::enqueue(cx, ino, ContentCall::Revalidate { id }),
        Err(FsError::Io) => replies::send(cx, id, Err(FsError::Io)),
        Err(_) => cx.tasks.spawn(
            Continuation::Reply(id),
            Single::query(MetaQuery::GetAttr { ino }),
        ),
    }
}
