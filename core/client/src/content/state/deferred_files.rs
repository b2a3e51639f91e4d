//! What the deferred layer needs of the content cache. It uses the cache's handles, so that a file can pass from one to the
//! other while it is open.

use polyfs_schema::attr::Attr;
use polyfs_schema::error::FsError;
use polyfs_schema::place::Ino;
use polyfs_schema::vfs::{Handle, OpenFlags};

use super::cache::{ContentCache, DEFERRED_QUEUE};
use super::context::ContentContext;
use crate::content::calls::{handles, replies};
use crate::content::leases::{lease, pages};
use crate::notices::LossCause;

/// Opens a file without a content lease.
pub(crate) fn open(cx: &mut ContentContext<'_>, ino: Ino, flags: OpenFlags) -> Handle {
    handles::allocate(cx, ino, flags, false)
}

/// The flags of a usable handle of this file.
pub(crate) fn flags(files: &ContentCache, ino: Ino, handle: Handle) -> Option<OpenFlags> {
    let opened = files.handles.get(handle)?;
    (opened.ino == ino && !opened.directory && !opened.revoked).then_some(opened.flags)
}

/// Whether close(2) of this handle waits until the file is durable.
pub(crate) fn syncs_on_close(cx: &ContentContext<'_>, ino: Ino, handle: Handle) -> bool {
    (cx.files.sync_on_close || cx.session.is_low_on_space())
        && flags(cx.files, ino, handle).is_some_and(|it| it.write)
}

/// Whether a file must not get a new name without a barrier: it has unsaved or lost writes, or may be mapped for writing.
pub(crate) fn needs_barrier(files: &ContentCache, ino: Ino) -> bool {
    let may_map = || {
        files
            .handles
            .of(ino)
            .any(|it| it.flags.read && it.flags.write)
    };
    files.barriers.incomplete.contains(&ino)
        || files
            .by_ino
            .get(&ino)
            .is_some_and(|file| file.has_bytes() || (file.writers > 0 && may_map()))
}

/// Takes over an open file whose pages the kernel may have cached, as if its lease had just expired.
pub(crate) fn take_over(cx: &mut ContentContext<'_>, attr: Attr, content_number: u64) {
    let ino = attr.ino;
    let Some(file) = cx.files.by_ino.get_mut(&ino).filter(|file| file.opens > 0) else {
        return;
    };
    (file.content.size, file.content.mtime) = (attr.size, attr.mtime);
    (file.content.attr, file.content.number) = (Some(attr), content_number);
    file.content.shown = None;
    file.has_pages();
    let kind = file.min_lease();
    lease::acquire(cx, ino, kind);
}

/// Deferred content has committed. A lease that a lookup or a prefetch brought earlier describes an empty file.
pub(crate) fn content_committed(cx: &mut ContentContext<'_>, ino: Ino) {
    cx.files.deferred_commits.record(ino, cx.env.last_message());
    if let Some(file) = cx.files.by_ino.get_mut(&ino) {
        file.lease.lapsed = None;
        lease::release(cx, ino);
    }
}

pub(crate) fn is_acquiring(files: &ContentCache, ino: Ino) -> bool {
    files
        .by_ino
        .get(&ino)
        .is_some_and(|file| file.lease.acquiring.is_some())
}

/// Records whether an inode has deferred changes or buffered writes.
pub(crate) fn set_unsaved(files: &mut ContentCache, ino: Ino, is_unsaved: bool) {
    let has_changed = match is_unsaved {
        true => files.deferred.insert(ino),
        false => files.deferred.remove(&ino),
    };
    files.unsaved.touch(ino);
    if has_changed {
        files.unsaved.touch(DEFERRED_QUEUE);
    }
}

/// Records a loss that the next fsync of any file reports.
pub(crate) fn set_queue_error(files: &mut ContentCache, error: FsError) {
    files.unreported.insert(DEFERRED_QUEUE, error);
    files.unsaved.touch(DEFERRED_QUEUE);
}

pub(crate) fn has_queue_error(files: &ContentCache) -> bool {
    files.unreported.contains_key(&DEFERRED_QUEUE)
}

pub(crate) fn take_queue_error(files: &mut ContentCache) -> Option<FsError> {
    files.unsaved.touch(DEFERRED_QUEUE);
    files.unreported.remove(&DEFERRED_QUEUE)
}

/// Logs that an inode's deferred changes are lost, and makes its next fsync fail.
pub(crate) fn report_loss(cx: &mut ContentContext<'_>, ino: Ino, error: FsError, cause: LossCause) {
    replies::report_loss(cx.metadata, cx.env, ino, cause);
    cx.files.lost_bytes(ino, error);
}

/// An fsync has reported a loss.
pub(crate) fn mark_reported(files: &mut ContentCache, ino: Ino, by: Option<Handle>) {
    files.take_error(ino, by);
}

/// A write has failed before it reached the cache. The kernel's pages may hold its data.
pub(crate) fn reject_write(files: &mut ContentCache, ino: Ino, is_mapped: bool) {
    if is_mapped {
        files.barriers.record_loss(ino);
    }
    if files.has_open(ino) {
        pages::mark_stale(files, ino);
    }
}
