//! Opens, syncs and closes file handles.

use polyfs_schema::attr::{Attr, FileKind, SetAttr};
use polyfs_schema::error::FsError;
use polyfs_schema::place::Ino;
use polyfs_schema::planted;
use polyfs_schema::request::{Grant, LeaseKind};
use polyfs_schema::vfs::{Call, Handle, LockOwner, OpenFlags, Outcome, Reply};
use polyfs_schema::volume::Setting;

use super::queued::ContentCall;
use super::{queue, replies, timeouts};
use crate::content::leases::lease_state::Contention;
use crate::content::leases::{grant, lease, pages};
use crate::content::reads::prefetch;
use crate::content::state::cache::OpenHandle;
use crate::content::state::context::ContentContext;
use crate::content::state::file::SyncWaiter;
use crate::content::write_back::follow_up;
use crate::ops::single::Single;
use crate::port::{CallId, syncs_mount};
use crate::requests::uncommitted;
use crate::routing::Route;
use crate::tasks::{Continuation, Opening};

/// The lease that an open with these flags needs.
pub(crate) const fn lease_for(flags: OpenFlags) -> LeaseKind {
    if flags.write || flags.truncate {
        LeaseKind::Exclusive
    } else {
        LeaseKind::Shared
    }
}

/// Why something can't be opened as a file. The kernel follows links and opens pipes and devices itself.
const fn not_a_file(kind: FileKind) -> Option<FsError> {
    match kind {
        FileKind::Regular => None,
        FileKind::Directory => Some(FsError::IsDirectory),
        FileKind::Symlink => Some(FsError::Loop),
        FileKind::Fifo | FileKind::Socket | FileKind::CharDevice | FileKind::BlockDevice => {
            Some(FsError::NoSuchAddress)
        }
    }
}

pub(in crate::content) fn allocate(
    cx: &mut ContentContext<'_>,
    ino: Ino,
    flags: OpenFlags,
    directory: bool,
) -> Handle {
    let handle = Handle(cx.files.fresh());
    let file = cx.files.by_ino.get(&ino).filter(|_| !directory);
    let opened = OpenHandle {
        ino,
        flags,
        directory,
        revoked: false,
        generation: file.map_or(0, |file| file.pages.generation),
        error: cx.files.unreported.get(&ino).copied(),
        error_at_close: None,
        out_of_space: false,
    };
    cx.files.handles.insert(handle, opened);
    if !directory {
        let now = cx.env.now.mono;
        let file = cx.files.file(ino);
        file.opened(flags);
        if flags.write {
            file.opened_for_writing = Some(now);
        }
        // Otherwise the kernel drops the pages while it opens the file, so none can be dirty.
        if file.shows(now) {
            file.has_pages();
        }
        pages::on_open(cx, ino);
    }
    handle
}

/// Opens a directory, which needs no request.
pub(crate) fn open_dir(cx: &mut ContentContext<'_>, call: CallId, ino: Ino) {
    let handle = allocate(cx, ino, OpenFlags::default(), true);
    prefetch::on_open(cx, ino);
    replies::send(cx, call, Ok(Reply::Opened(handle)));
}

/// Opens a file. A valid lease saves the request.
pub(crate) fn open_file(cx: &mut ContentContext<'_>, call: CallId, ino: Ino, flags: OpenFlags) {
    if cx.files.reporting_orphans.contains(&ino) {
        // A temporary file may have been linked since the leader listed it as an orphan.
        return cx.files.parked_opens.push((call, ino, flags));
    }
    cx.metadata.hints.open_predictor.opened(ino, flags.write);
    if lease_for(flags) == LeaseKind::Shared {
        prefetch::on_open(cx, ino);
    }
    let now = cx.env.now.mono;
    let known = cx.files.by_ino.get(&ino).and_then(|file| {
        let usable = file.allows(LeaseKind::Shared, now) && file.lease.recall.is_none();
        file.content.attr.clone().filter(|_| usable)
    });
    let opening = Opening::of(Some(ino), flags);
    match known.or_else(|| written_elsewhere(cx, ino).filter(|_| flags.write)) {
        Some(attr) => {
            finish_open(cx, call, opening, attr, None, None);
        }
        None => cx.tasks.spawn(
            Continuation::Open(call, opening),
            Single::open(ino, lease_for(flags)),
        ),
    }
}

/// The view of a file that has been written since this mount returned its lease. The writer's view would make the leader
/// deny the exclusive lease to an open, which recalls nothing. So only the first access requests it.
fn written_elsewhere(cx: &ContentContext<'_>, ino: Ino) -> Option<Attr> {
    let now = cx.env.now.mono;
    let file = cx
        .files
        .by_ino
        .get(&ino)
        .filter(|file| file.lease.held.is_none() && file.is_idle())?;
    let view = cx.metadata.views.attr(ino, now)?;
    (cx.session.is_valid(now) && view.mtime != file.content.attr.as_ref()?.mtime)
        .then(|| view.clone())
}

/// Completes an open or create whose inode is known.
pub(crate) fn finish_open(
    cx: &mut ContentContext<'_>,
    call: CallId,
    opening: Opening,
    attr: Attr,
    granted: Option<(Grant, Route)>,
    created: Option<bool>,
) {
    let flags = opening.flags;
    if let Some(error) = not_a_file(attr.kind) {
        return replies::send(cx, call, Err(error));
    }
    let ino = attr.ino;
    if let Some((grant, route)) = granted {
        grant::install_if_better(cx, ino, grant, &route);
    }
    let handle = allocate(cx, ino, flags, false);
    if !cx
        .files
        .file(ino)
        .allows(LeaseKind::Shared, cx.env.now.mono)
    {
        cx.files.note_shown(&attr);
    }
    let cuts = flags.truncate && created != Some(true) && !cx.interrupts.is_abandoned(call);
    let size = if cuts { 0 } else { attr.size };
    let reply = match created {
        None => Reply::Opened(handle),
        Some(_) => Reply::Created(Attr { size, ..attr }, handle),
    };
    if cuts {
        let call = ContentCall::SetSize {
            id: call,
            size: 0,
            set: SetAttr::default(),
            is_of_open: flags.write && created.is_none(),
            reply: Some(reply),
        };
        return queue::enqueue(cx, ino, call);
    }
    replies::send(cx, call, Ok(reply));
    queue::advance(cx, ino);
}

/// Blocks opens of unlinked inodes that are being reported as closed, so that none overtakes the report (P9).
pub(crate) fn forget_orphans(cx: &mut ContentContext<'_>, inos: &[Ino]) {
    for ino in inos {
        cx.files.reporting_orphans.insert(*ino);
        if cx.files.by_ino.contains_key(ino) {
            lease::release(cx, *ino);
            cx.files.by_ino.remove(ino);
        }
    }
}

/// Continues the opens that waited for a report. If it failed it may still arrive, so they fail too.
pub(crate) fn resume_opens(cx: &mut ContentContext<'_>, inos: &[Ino], is_reported: bool) {
    let parked = cx
        .files
        .parked_opens
        .extract_if(.., |(_, ino, _)| inos.contains(ino));
    let parked: alloc::vec::Vec<_> = parked.collect();
    for (call, ino, flags) in parked {
        if is_reported {
            open_file(cx, call, ino, flags);
        } else {
            replies::send(cx, call, Err(FsError::Stale));
        }
    }
}

/// The inode of an fsync, if another mount's change of it may have had an early reply and be uncommitted (P24). A view rules
/// that out, and so does a lease for the content.
pub(crate) fn shared_with_sync(cx: &ContentContext<'_>, call: &Call) -> Option<Ino> {
    let &Call::Sync { ino, data_only, .. } = call else {
        return None;
    };
    let (now, file) = (cx.env.now.mono, cx.files.by_ino.get(&ino));
    let is_known = data_only && file.is_some_and(|it| it.allows(LeaseKind::Shared, now))
        || cx.metadata.views.attr(ino, now).is_some();
    let is_due = uncommitted::is_configured(cx.env) && !syncs_mount(call) && !is_known;
    (is_due && !planted!("early_fsync_of_others_returns")).then_some(ino)
}

/// fsync(2): waits for earlier writes, and reports a write-back error once per handle.
pub(crate) fn sync_call(
    cx: &mut ContentContext<'_>,
    call: CallId,
    ino: Ino,
    by: Option<Handle>,
    data_only: bool,
) {
    let error = cx.files.take_error(ino, by);
    match error.or_else(|| cx.files.take_inherited_error(ino, by?)) {
        Some(error) => replies::send(cx, call, Err(error)),
        None if cx.files.is_revoked(by) => replies::send(cx, call, Err(FsError::Io)),
        None => queue::sync(cx, ino, Some((call, by)), data_only),
    }
}

/// Whether acknowledged writes may stay buffered after close(2), as on a local disk. On a shared volume, another writer
/// would make the mount discard them after an absence. Under a keeper, a crash of the worker would lose them.
fn may_outlast_close(cx: &ContentContext<'_>) -> bool {
    let is_alone = cx.env.volume_settings.has(Setting::Exclusive) && !cx.env.has_keeper;
    (is_alone || planted!("close_skips_write_back")) && !cx.files.sync_on_close
}

/// close(2) starts write-back, and returns `None` if it waits for it. That of a writable handle does, unless the writes
/// [may outlast it](may_outlast_close) and replace no truncated content. When space is low, every close waits: many programs
/// check no later result.
pub(crate) fn flush(
    cx: &mut ContentContext<'_>,
    id: CallId,
    (ino, handle): (Ino, Handle),
    owner: LockOwner,
) -> Option<Outcome> {
    pages::on_handle_used(cx.files, handle);
    let error = cx.files.take_error_at_close(handle);
    if let Some(file) = cx.files.by_ino.get_mut(&ino)
        && file.back.wanted < file.back.writes
    {
        file.back.closed = Some(file.back.writes);
    }
    write_back_at_close(cx, ino);
    if let Some(error) = error {
        return Some(Err(error));
    }
    let writes = cx.files.check_access(handle, ino, true).is_ok();
    let waits = !may_outlast_close(cx);
    let file = cx.files.by_ino.get_mut(&ino);
    let unsaved = file.filter(|file| file.back.committed < file.back.last_data_write);
    match unsaved {
        Some(file) if cx.session.is_low_on_space() || (writes && (waits || file.rewritten)) => {
            file.back.syncs.push(SyncWaiter {
                id,
                target: file.back.last_data_write,
                reply: Reply::Done,
                of_all: true,
                by: Some(handle),
                is_mapped: false,
                closes: Some(owner),
            });
            follow_up::advance(cx, ino);
            timeouts::end_overdue(cx, ino);
            None
        }
        Some(_) | None => Some(Ok(Reply::Done)),
    }
}

/// Starts write-back at an unlock, if mounts take turns at the file: the next holder would wait for it.
pub(crate) fn write_back_for_next_holder(cx: &mut ContentContext<'_>, ino: Ino) {
    if let Some(file) = cx.files.by_ino.get_mut(&ino)
        && file.lease.contention != Contention::None
        && file.has_bytes()
    {
        file.back.want_all();
        queue::advance(cx, ino);
    }
}

/// Releases a handle after its last descriptor is closed.
pub(crate) fn release(cx: &mut ContentContext<'_>, handle: Handle) {
    let Some(opened) = cx.files.handles.remove(handle) else {
        return;
    };
    if opened.directory {
        return;
    }
    cx.metadata.views.invalidate_kernel_attr(opened.ino);
    cx.files.file(opened.ino).closed(opened.flags);
    write_back_at_close(cx, opened.ino);
}

/// Starts write-back. An mtime that may lag is left for the next create or its timer: an entry of its own would delay the
/// program's next call by a sync. When space is low it is not, because a deleted file keeps its space while it is dirty.
fn write_back_at_close(cx: &mut ContentContext<'_>, ino: Ino) {
    let Some(file) = cx.files.by_ino.get(&ino) else {
        return;
    };
    let leaves_mtime = file.back.is_synced_without_mtime() && !cx.session.is_low_on_space();
    if file.is_dirty() && !file.has_bytes() {
        cx.files.closed_with_mtime = Some(ino);
    }
    queue::sync(cx, ino, None, leaves_mtime);
}

/// Starts write-back of all files.
pub(crate) fn sync_everything(cx: &mut ContentContext<'_>) {
    for ino in cx.files.used_files() {
        let back = &mut cx.files.file(ino).back;
        back.want_all();
        back.owed = back.writes;
        queue::sync(cx, ino, None, false);
    }
}
