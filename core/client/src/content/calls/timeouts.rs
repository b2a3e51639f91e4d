//! Timeouts of the calls that wait for a file: for its lease, for buffer space, or for write-back.
//!
//! A call fails when nothing that it waits for has made progress for the mount's timeout. No dirty data is discarded.

use core::time::Duration;

use polyfs_schema::error::FsError;
use polyfs_schema::limits::CALL_DEADLINE;
use polyfs_schema::place::Ino;
use polyfs_schema::request::{LeaseDone, LeaseSerial};
use polyfs_schema::time::Instant;

use super::queued::ContentCall;
use super::{queue, replies, waits};
use crate::content::leases::pages;
use crate::content::state::cache::ContentCache;
use crate::content::state::context::ContentContext;
use crate::diagnosis::IoCause;
use crate::env::Env;
use crate::notices::LossCause;
use crate::port::CallId;
use crate::requests::send;
use crate::timers::Wake;

/// Deadlines are rounded down to this fraction of the timeout, so that one wake-up serves many calls.
const GRID_STEPS: u32 = 30;
/// The open requests are scanned for progress at most this often.
const REFRESH_INTERVAL: Duration = Duration::from_millis(100);

/// Ends the calls that have timed out, and returns whether there were any.
pub(super) fn end_overdue(cx: &mut ContentContext<'_>, ino: Ino) -> bool {
    let now = cx.env.now.mono;
    let (mut any, mut is_refreshed) = (false, false);
    while let Some((until, id)) = first_deadline(cx.files, cx.env, ino) {
        if now < until {
            cx.env.timers.set(until, Wake::File(ino));
            break;
        }
        if core::mem::replace(&mut is_refreshed, true) {
            time_out(cx, ino, id);
            any = true;
        } else {
            refresh_progress(cx);
        }
    }
    any
}

fn first_deadline(files: &ContentCache, env: &Env, ino: Ino) -> Option<(Instant, CallId)> {
    let file = files.by_ino.get(&ino)?;
    let queued = file
        .queue
        .iter()
        .map(|call| (call.id(), files.last_saved(ino)));
    let syncs = file.back.syncs.iter().map(|sync| (sync.id, file.saved));
    let timeout = env.deadlines.timeout();
    let deadline = |(id, progress): (CallId, Instant)| {
        (
            env.deadlines
                .of(id)
                .unwrap_or_default()
                .max(env.deadlines.after(progress)),
            id,
        )
    };
    let (until, id) = queued.chain(syncs).map(deadline).min()?;
    // These wake-ups are never cancelled, so distant ones would pile up.
    let until = until.min(env.now.mono + CALL_DEADLINE);
    let grid = (timeout.min(CALL_DEADLINE) / GRID_STEPS).as_nanos().max(1);
    let grid = u64::try_from(grid).expect("at most a second");
    Some((Instant(until.0 / grid * grid), id))
}

fn time_out(cx: &mut ContentContext<'_>, ino: Ino, id: CallId) {
    if let Some(wait) = waits::of_call(cx, ino, id) {
        cx.env.causes.set(id, IoCause::TimedOut(wait));
    }
    let file = cx.files.file(ino);
    if let Some(index) = file.back.syncs.iter().position(|sync| sync.id == id) {
        let waiter = file.back.syncs.remove(index);
        if !waiter.of_all {
            // The kernel sees the write fail, but its data stays.
            pages::mark_stale(cx.files, ino);
        }
        // A program may retry after a timeout, so this error does not count as the report of a loss.
        return replies::end_wait(cx, ino, &waiter, Err(FsError::Io));
    }
    let index = file.queue.iter().position(|call| call.id() == id);
    let call = index.and_then(|index| file.queue.remove(index));
    let call = call.expect("a waiting call is a sync or is queued");
    if file
        .partial_call
        .take_if(|partial_call| *partial_call == id)
        .is_some()
    {
        replies::report_loss(cx.metadata, cx.env, ino, LossCause::IncompleteCall);
    }
    if matches!(call, ContentCall::Write { mapped: true, .. }) {
        // The kernel would mark the pages clean and never offer them again.
        if queue::buffer_without_lease(cx, ino, &call) {
            return;
        }
        cx.files.barriers.record_loss(ino);
        replies::report_loss(cx.metadata, cx.env, ino, LossCause::Rejected(FsError::Io));
    }
    replies::fail_waiting(cx, &call, FsError::Io);
}

/// A response came after the end of the lease that it grants or needs, so the file's calls start over. The cluster is slow
/// rather than down, so their timeouts restart too.
pub(in crate::content) fn note_late_response(cx: &mut ContentContext<'_>, ino: Ino) {
    let (now, file) = (cx.env.now.mono, cx.files.file(ino));
    let queued = file.queue.iter().map(ContentCall::id);
    let mut is_awaited = false;
    for id in queued.chain(file.back.syncs.iter().map(|sync| sync.id)) {
        cx.env.deadlines.extend(now, id);
        is_awaited = true;
    }
    if let Some(region) = cx.regions.meta_group(ino).filter(|_| is_awaited) {
        cx.requests.troubles.note_late(now, region);
    }
}

/// Credits every file with the progress of its unanswered requests.
pub(crate) fn refresh_progress(cx: &mut ContentContext<'_>) {
    if cx.env.now.mono.since(cx.files.refreshed) >= REFRESH_INTERVAL {
        cx.files.refreshed = cx.env.now.mono;
        for (ino, at) in cx.requests.progress_by_file(cx.regions, cx.env) {
            cx.files.note_progress(ino, at);
        }
    }
}

/// A recall has arrived. If it repeats one, reports progress to the leader, so that the waiting mounts do not time out.
pub(in crate::content) fn report_recall_progress(
    cx: &mut ContentContext<'_>,
    ino: Ino,
    serial: LeaseSerial,
) {
    let now = cx.env.now.mono;
    let lease = &mut cx.files.file(ino).lease;
    if lease.recall.is_none() {
        lease.progress_reported = now;
        return;
    }
    refresh_progress(cx);
    let file = cx.files.file(ino);
    if file.saved > file.lease.progress_reported + REFRESH_INTERVAL {
        file.lease.progress_reported = file.saved;
        send::report_lease(
            &mut cx.request_context(),
            LeaseDone::Flushed(ino, serial, polyfs_schema::limits::PROGRESS_ROUND),
        );
    }
}
