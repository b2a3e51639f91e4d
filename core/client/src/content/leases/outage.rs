//! Dirty data that has outlived its lease or its session (P8).
//!
//! The mount keeps it and requests the lease again for as long as that takes. The new grant decides: if no other mount has
//! changed the content, the data is written back under the new fence; otherwise it is discarded and reported.

use polyfs_collections::SortedSet;
use polyfs_schema::error::FsError;
use polyfs_schema::place::Ino;
use polyfs_schema::planted;

use super::pages;
use crate::content::calls::{queue, replies};
use crate::content::state::cache::ContentCache;
use crate::content::state::context::ContentContext;
use crate::content::state::file::write_back_due;
use crate::diagnosis::IoCause;
use crate::notices::LossCause;
use crate::timers::Wake;

/// The session has ended: write-back stops, and starts over under the next one.
pub(crate) fn strand_dirty_files(files: &mut ContentCache) {
    for file in files.by_ino.values_mut() {
        if !file.is_dirty() && !file.owns_mapped_pages() {
            continue;
        }
        let lease = &mut file.lease;
        (lease.held, lease.lapsed, lease.recall) = (None, None, None);
        let stranded = lease.stranded.get_or_insert_default();
        if let Some(job) = &mut file.job {
            stranded.unknown = job.interrupt_write_back();
            stranded.sets_attr = job.sets_attr;
        }
    }
}

/// Decides the fate of dirty data when a new grant shows that the lease was taken over.
pub(super) fn resolve_takeover(cx: &mut ContentContext<'_>, ino: Ino, changed_elsewhere: bool) {
    let file = cx.files.file(ino);
    if !file.is_dirty() || planted!("change_unchecked") {
        return;
    }
    if changed_elsewhere || !file.has_bytes() || planted!("takeover_discards") {
        discard_dirty(cx, ino, FsError::Io, LossCause::Conflict);
    } else if file.uses_locks
        && file.last_unlocked_write > Some(file.back.committed)
        && !file.is_finished_append()
        && cx.locks.delegations.held_grant(ino).is_none()
        && cx.session.is_sole_writer(cx.env) != Some(true)
    {
        // Another mount may hold the released lock now, and be about to write on the basis of what it read.
        discard_dirty(cx, ino, FsError::Io, LossCause::Locks);
    } else {
        replies::report_late(cx.metadata, cx.env, ino);
    }
}

/// Locks were lost that may have guarded these files. Dirty data stays, but its writers' next fsync fails: the
/// lock's next holder may have read the file without it.
pub(crate) fn withhold_acknowledgements(cx: &mut ContentContext<'_>, guarded: &SortedSet<Ino>) {
    for opened in cx.files.handles.values_mut() {
        if cx
            .files
            .by_ino
            .get(&opened.ino)
            .is_some_and(|file| file.has_bytes() && guarded.contains(&opened.ino))
        {
            opened.error.get_or_insert(FsError::Io);
            cx.env.causes.set_for_file(opened.ino, IoCause::LocksLost);
        }
    }
    for &ino in guarded {
        for waiter in core::mem::take(&mut cx.files.file(ino).back.syncs) {
            cx.env.causes.set(waiter.id, IoCause::LocksLost);
            replies::fail_sync(cx, ino, &waiter, FsError::Io);
        }
    }
}

/// Dirty bytes wait for the next session; unsaved timestamps alone are dropped.
pub(crate) fn after_session_loss(cx: &mut ContentContext<'_>, ino: Ino) {
    let file = cx.files.file(ino);
    if file.job.is_none() && !file.has_bytes() {
        lose_dirty(cx, ino, FsError::Io);
    }
    queue::advance(cx, ino);
}

/// Discards the dirty data of a file whose handles were revoked, and fails its calls. Its job must have ended.
pub(crate) fn after_revocation(cx: &mut ContentContext<'_>, ino: Ino, cause: LossCause) {
    discard_dirty(cx, ino, FsError::Io, cause);
    pages::mark_stale(cx.files, ino);
    for call in cx.files.take_calls(ino) {
        replies::fail_waiting(cx, &call, FsError::Io);
    }
}

/// Reports all dirty data as lost when an unmount times out.
pub(crate) fn report_unsaved(cx: &mut ContentContext<'_>) {
    for ino in cx.files.used_files() {
        let file = cx.files.file(ino);
        // Chunks may have changed without a new content number. The new fence invalidates other mounts' caches.
        file.lease.failed |= file.is_dirty() || file.job.is_some();
        if file.has_bytes() {
            // Part of it may still arrive, and has to be fenced out.
            file.lease.failed = true;
            replies::report_loss(cx.metadata, cx.env, ino, LossCause::Unmounted);
        }
    }
}

/// Discards dirty data that cannot be saved. Each open handle reports the error once (P8).
pub(super) fn lose_dirty(cx: &mut ContentContext<'_>, ino: Ino, error: FsError) {
    discard_dirty(cx, ino, error, LossCause::of(error));
}

/// As [`lose_dirty`], with the cause to report.
pub(in crate::content) fn discard_dirty(
    cx: &mut ContentContext<'_>,
    ino: Ino,
    error: FsError,
    cause: LossCause,
) {
    let now = cx.env.now.mono;
    let file = cx.files.file(ino);
    let had_bytes = file.has_bytes();
    file.back.committed = file.back.writes;
    file.back.since = None;
    file.back.after_reads = false;
    file.content.is_emptied = false;
    if file.lease.stranded.is_some() || error == FsError::Stale || cx.session.is_denied() {
        file.tail.forget();
    } else if file.tail.is_open() {
        // Its appends are not lost, and the next attempt may close it.
        file.count_open_tail();
        file.back.since = Some(now);
        cx.env.timers.set(write_back_due(now), Wake::File(ino));
    }
    if !had_bytes {
        // Losing only a timestamp is not an error.
        return replies::complete_syncs(cx, ino, None);
    }
    let lost = file.back.dirty.take().len() + file.back.in_flight.take().len();
    cx.files.dirty_bytes -= lost;
    pages::mark_stale(cx.files, ino);
    replies::report_loss(cx.metadata, cx.env, ino, cause);
    cx.files.lost_bytes(ino, error);
    replies::complete_syncs(cx, ino, Some(error));
    queue::wake_stalled(cx, ino);
}
