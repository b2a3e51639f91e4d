//! Keeps the kernel's page cache coherent with the lease (P11).
//!
//! The kernel drops a file's pages when it opens it without `keep_cache`, and a call through that handle proves it has.
//! Later opens may keep the pages until another mount changes the content. If the file is open then, the kernel is
//! given a different mtime before its next read, which makes it drop them.

use alloc::vec::Vec;
use core::time::Duration;

use polyfs_schema::attr::{Attr, FileKind};
use polyfs_schema::place::Ino;
use polyfs_schema::request::{Grant, LeaseKind};
use polyfs_schema::time::{Instant, Now};
use polyfs_schema::vfs::{Handle, Reply};

use super::lease_state::RecallStage;
use crate::content::calls::replies;
use crate::content::state::cache::ContentCache;
use crate::content::state::context::ContentContext;
use crate::content::state::file::{DelayedInvalidation, FileState};
use crate::env::Env;
use crate::kernel_cache::{AttrReply, AttrRequest, FileVersion};
use crate::metadata::kernel_attrs::LATE;
use crate::port::{CallId, Output};
use crate::tasks::Tasks;
use crate::timers::Wake;

/// The longest that an invalidation waits for a running read.
const READ_AWAITED: Duration = Duration::from_millis(400);
/// How often a recall repeats an invalidation that races with reads.
const REFILLS_MAX: u32 = 3;
/// The same for a file open for writing, whose mapped stores would otherwise be lost.
const REFILLS_OF_WRITERS_MAX: u32 = 30;
/// The kernel processes a reply within this time.
const TOLD: Duration = Duration::from_secs(1);
/// Added to mtime's nanoseconds to give a value that the kernel has not seen.
const OTHER_NANOS: u32 = 500_000_007;
/// The pages of this many idle files stay valid without a lease.
const IDLE_FILES_MAX: usize = 1 << 16;

/// A file's current version. `deferred` has its attributes while the deferred layer owns them.
pub(crate) fn version(
    files: &ContentCache,
    env: &Env,
    now: Instant,
    ino: Ino,
    deferred: Option<&Attr>,
) -> Option<FileVersion> {
    let file = files.by_ino.get(&ino)?;
    let latest = || Some(files.with_dirty(env, file.content.latest()?.clone()));
    Some(FileVersion {
        attr: deferred.cloned().or_else(latest)?,
        generation: file.pages.generation,
        is_leased: deferred.is_some() || file.allows(LeaseKind::Shared, now),
        accepts_writes: deferred.is_some()
            || (file.allows(LeaseKind::Exclusive, now) && !file.is_leaving(LeaseKind::Exclusive)),
    })
}

/// Drops an idle file's state, but remembers which content the kernel's pages have.
pub(in crate::content) fn retire(files: &mut ContentCache, ino: Ino) {
    if let Some(file) = files.by_ino.remove(&ino)
        && let Some(attr) = &file.content.attr
        && file.pages.proven
        && !file.lease.failed
    {
        if files.idle_pages.len() >= IDLE_FILES_MAX {
            files.idle_pages.pop_first();
        }
        let content = (file.content.number, attr.fence);
        files.idle_pages.insert(ino, content);
    }
}

/// Whether a file's first grant shows that the pages from before [`retire`] are still valid.
pub(super) fn revive(files: &mut ContentCache, ino: Ino, grant: &Grant) -> bool {
    let is_unchanged = files.idle_pages.remove(&ino) == Some((grant.content, grant.attr.fence));
    is_unchanged && files.file(ino).opens == 0
}

/// The running invalidation has left no page.
pub(crate) fn confirm_empty(files: &mut ContentCache, ino: Ino) {
    if let Some(file) = files.by_ino.get_mut(&ino) {
        file.pages.refilled = false;
    }
}

/// Whether the kernel may keep what it caches of a file that is being opened.
pub(crate) fn keeps_pages(files: &ContentCache, now: Now, handle: Handle) -> bool {
    let file = files
        .handles
        .get(handle)
        .filter(|opened| !opened.directory)
        .and_then(|opened| files.by_ino.get(&opened.ino));
    file.is_some_and(|file| file.pages.proven && file.shows(now.mono))
}

/// Whether an open file is idle and its cached content stays valid until `until`.
fn is_valid_until(files: &ContentCache, tasks: &Tasks, ino: Ino, until: Instant) -> bool {
    let file = files.by_ino.get(&ino);
    let shows = file.is_some_and(|file| {
        let told = file.pages.told_stale.is_none_or(|told| told + TOLD < until);
        file.is_idle() && !file.pages.stale && told && file.shows(until)
    });
    shows && !tasks.opens(ino)
}

/// A call through a handle proves that the kernel has completed the open.
pub(in crate::content) fn on_handle_used(files: &mut ContentCache, handle: Handle) {
    if let Some(opened) = files.handles.get(handle)
        && let Some(file) = files.by_ino.get_mut(&opened.ino)
        && file.pages.generation == opened.generation
    {
        file.pages.proven = true;
        file.pages.stale = false;
        file.pages.overtaken = false;
    }
}

/// Marks the kernel's pages stale, after a remote change or a lost write.
pub(in crate::content) fn mark_stale(files: &mut ContentCache, ino: Ino) {
    let generation = files.fresh();
    let file = files.file(ino);
    file.pages.generation = generation;
    file.pages.proven = false;
    // Open handles cannot have read pages before the first grant.
    let is_open = file.opens > 0 && file.content.attr.is_some();
    file.pages.stale |= is_open;
    file.own_writes.on_stale(is_open);
}

/// A write is about to be buffered. Unless it `keeps_pages`, its mtime makes the kernel drop them.
pub(in crate::content) fn on_write(
    files: &mut ContentCache,
    env: &Env,
    ino: Ino,
    keeps_pages: bool,
) {
    let file = &files.by_ino[&ino];
    // A write makes the kernel ignore a concurrent reply, which may be the one that drops stale pages.
    let told = file.pages.told_stale;
    let may_be_stale = file.pages.stale || told.is_some_and(|told| env.now.mono <= told + TOLD);
    let keeps = keeps_pages && !may_be_stale;
    let before = file.content.latest().filter(|_| keeps).cloned();
    match before.map(|attr| files.with_dirty(env, attr).mtime) {
        Some(mtime) => files.file(ino).own_writes.on_cached_write(mtime),
        None => files.file(ino).own_writes.release_mtime(),
    }
}

/// Decides how the kernel gets a regular file's attributes.
pub(crate) fn attr_reply(
    files: &mut ContentCache,
    now: Instant,
    request: AttrRequest,
    attr: &Attr,
) -> AttrReply {
    let Some(file) = files.by_ino.get_mut(&attr.ino) else {
        return AttrReply::Current;
    };
    if !file.allows(LeaseKind::Exclusive, now) || !file.shows(now) {
        file.own_writes.release_mtime();
    }
    file.own_writes.reply(request, attr)
}

/// Whether the kernel may keep a file's pages although it has just been written.
pub(crate) fn holds_mtime(files: &ContentCache, ino: Ino) -> bool {
    let file = files.by_ino.get(&ino);
    file.is_some_and(|file| file.own_writes.holds_mtime())
}

/// Another mount changed the content before the kernel had dropped its pages.
pub(in crate::content) fn mark_conflict(files: &mut ContentCache, ino: Ino) {
    let pages = &mut files.file(ino).pages;
    pages.overtaken |= core::mem::take(&mut pages.mapped);
    mark_stale(files, ino);
}

pub(in crate::content) fn is_dropping_pages(files: &ContentCache, ino: Ino) -> bool {
    files
        .by_ino
        .get(&ino)
        .is_some_and(|file| file.pages.dropping > 0)
}

/// Makes the kernel drop its pages.
pub(in crate::content) fn invalidate(files: &mut ContentCache, env: &mut Env, ino: Ino) {
    schedule_invalidation(files.file(ino), env.now.mono);
    invalidate_when_due(files, env, ino);
}

/// Prepares an invalidation for [`invalidate_when_due`] to send.
pub(in crate::content) fn schedule_invalidation(file: &mut FileState, since: Instant) {
    if file.pages.delayed.is_none() {
        // Limited, or a program that keeps storing through a mapping would always have a page.
        let waits = file.reads > 0 && file.pages.refills < REFILLS_MAX;
        let until = if waits { since + READ_AWAITED } else { since };
        file.pages.dropping += 1;
        file.pages.delayed = Some(DelayedInvalidation { since, until });
    }
}

/// Sends a delayed invalidation once it is due.
pub(in crate::content) fn invalidate_when_due(files: &mut ContentCache, env: &mut Env, ino: Ino) {
    let now = env.now.mono;
    let pages = &mut files.file(ino).pages;
    match pages.delayed {
        Some(DelayedInvalidation { until, .. }) if now < until => {
            env.timers.set(until, Wake::File(ino))
        }
        Some(_) => {
            (pages.delayed, pages.refilled) = (None, false);
            env.out.push_back(Output::Invalidate { ino });
        }
        None => {}
    }
}

/// Handles an acknowledged invalidation. Returns whether none remains.
pub(super) fn on_dropped(files: &mut ContentCache, env: &mut Env, ino: Ino) -> bool {
    let now = env.now.mono;
    let Some(file) = files.by_ino.get_mut(&ino) else {
        return false;
    };
    file.pages.dropping = file.pages.dropping.saturating_sub(1);
    if file.pages.dropping > 0 {
        return false;
    }
    let refilled = core::mem::take(&mut file.pages.refilled);
    let recall = file.lease.recall;
    let waits = recall.is_some_and(|recall| recall.stage == RecallStage::Invalidating);
    let refills_max = match file.min_lease() {
        LeaseKind::Exclusive => REFILLS_OF_WRITERS_MAX,
        LeaseKind::Shared => REFILLS_MAX,
    };
    if refilled && waits && file.serves_kernel(now) && file.pages.refills < refills_max {
        file.pages.refills += 1;
        invalidate(files, env, ino);
        return false;
    }
    file.pages.refills = 0;
    file.pages.mapped &= refilled;
    true
}

pub(in crate::content) fn reply_revalidation(cx: &mut ContentContext<'_>, id: CallId, ino: Ino) {
    let now = cx.env.now.mono;
    let file = cx.files.file(ino);
    let stale = core::mem::take(&mut file.pages.stale);
    if stale {
        file.pages.told_stale = Some(now);
    }
    // The latest attributes, so that times never go backwards.
    let attr = file.content.latest().cloned();
    let mut attr = attr.expect("a lease comes with attributes");
    // An invalidation would make the kernel ignore this reply, size included (`fuse_change_attributes`). A changed mtime
    // makes it drop the pages itself. No program sees this reply.
    if stale {
        cx.files.note_shown(&attr);
        attr.mtime.nanos = (attr.mtime.nanos + OTHER_NANOS) % 1_000_000_000;
    }
    replies::send(cx, id, Ok(Reply::Attr(attr)));
}

/// How long the kernel may cache these attributes. For an open file they also validate cached pages, so they need a
/// content lease. They are invalidated at close, when no read can delay that.
pub(crate) fn keep_attr(cx: &mut ContentContext<'_>, now: Now, attr: &Attr) -> Duration {
    let until = now.mono + LATE;
    // The kernel caches only the attributes of a directory.
    let shows = attr.kind == FileKind::Directory
        || !cx.files.is_open(cx.tasks, attr.ino)
        || is_valid_until(cx.files, cx.tasks, attr.ino, until);
    // An ended session receives no recalls.
    if shows && cx.session.is_valid(until) {
        let cut = match cx.regions.is_partial(attr) {
            true => cx.regions.parts(attr.ino.bucket().places()),
            false => Vec::new(),
        };
        cx.metadata.views.keep(attr, &cut, now.mono)
    } else {
        Duration::ZERO
    }
}

/// Invalidates the kernel's attributes of a newly opened file, unless a content lease covers them.
pub(in crate::content) fn on_open(cx: &mut ContentContext<'_>, ino: Ino) {
    let file = cx.files.file(ino);
    if file.opens == 1 {
        file.own_writes.on_first_open(file.content.latest());
    }
    if !is_valid_until(cx.files, cx.tasks, ino, cx.env.now.mono + LATE) {
        cx.metadata.views.invalidate_kernel_attr(ino);
    }
}
