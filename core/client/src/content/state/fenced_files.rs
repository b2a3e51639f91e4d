//! Drops what a fenced program has left in the content cache (P22).

use polyfs_schema::error::FsError;
use polyfs_schema::place::Ino;
use polyfs_schema::time::Timestamp;
use polyfs_schema::vfs::Handle;

use super::cache::ContentCache;
use super::context::ContentContext;
use crate::content::calls::queue;
use crate::content::leases::{outage, pages};
use crate::diagnosis::IoCause;
use crate::notices::LossCause;
use crate::port::CallId;

/// The number of a file's last write, and its mtime.
pub(crate) fn last_write(files: &ContentCache, ino: Ino) -> (u64, Option<Timestamp>) {
    let file = files.by_ino.get(&ino).filter(|it| it.is_dirty());
    file.map_or((0, None), |it| {
        (it.back.last_data_write, Some(it.content.mtime))
    })
}

/// Whether the data of the write with this number, or of an earlier one, is uncommitted.
pub(crate) fn has_unsaved(files: &ContentCache, ino: Ino, write: u64) -> bool {
    let file = files.by_ino.get(&ino);
    file.is_some_and(|it| it.has_bytes() && write > it.back.committed)
}

/// Whether a change of the file may have taken effect without a response.
pub(crate) fn has_job(files: &ContentCache, ino: Ino) -> bool {
    files.by_ino.get(&ino).is_some_and(|it| it.job.is_some())
}

pub(crate) fn is_awaiting_sync(files: &ContentCache, id: CallId) -> bool {
    let mut waiters = files.by_ino.values().flat_map(|it| &it.back.syncs);
    waiters.any(|it| it.id == id)
}

pub(crate) fn file_of(files: &ContentCache, handle: Handle) -> Option<Ino> {
    files.handles.get(handle).map(|it| it.ino)
}

/// Fails all further I/O through a handle, and returns its file. The kernel may write a mapping's pages through any handle
/// of the file, so all of those are refused.
pub(crate) fn revoke(files: &mut ContentCache, handle: Handle) -> Option<Ino> {
    let opened = files.handles.get_mut(handle)?;
    opened.revoked = true;
    let (ino, can_map) = (opened.ino, opened.flags.read);
    if can_map {
        pages::mark_conflict(files, ino);
    }
    Some(ino)
}

/// The kernel's pages may hold the data of a write that has failed.
pub(crate) fn reject_write(files: &mut ContentCache, ino: Ino) {
    if files.by_ino.contains_key(&ino) {
        pages::mark_stale(files, ino);
    }
}

/// Discards a file's dirty data. The caller must give up its job, and then [`resume`] it.
pub(crate) fn discard(cx: &mut ContentContext<'_>, ino: Ino) {
    outage::discard_dirty(cx, ino, FsError::Io, LossCause::Fenced);
}

/// Lets the lease expire, because the cached size includes the discarded data. Only the open handles report the loss: the
/// program's next run has lost nothing.
pub(crate) fn resume(cx: &mut ContentContext<'_>, ino: Ino) {
    cx.files.unreported.remove(&ino);
    cx.files.barriers.take_loss(ino);
    cx.files.unsaved.touch(ino);
    let now = cx.env.now.mono;
    if let Some(held) = &mut cx.files.file(ino).lease.held {
        held.until = held.until.min(now);
    }
    cx.env
        .causes
        .set_for_file(ino, IoCause::WritesLost(LossCause::Fenced));
    queue::advance(cx, ino);
}
