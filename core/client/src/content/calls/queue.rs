//! Schedules the work of one file: queued calls, write-back, recalls and lease requests.
//!
//! [`advance`] runs after every event that may have unblocked something, and is idempotent.

use core::time::Duration;

use polyfs_schema::error::FsError;
use polyfs_schema::limits::{
    CALL_DEADLINE, INTERRUPT_OUTAGE_EXIT, INTERRUPT_OUTAGE_TERMINATE, SMALL_INLINE_BYTES_MAX,
};
use polyfs_schema::place::Ino;
use polyfs_schema::request::{Answer, LeaseKind, LeaseSerial, MetaOp, RecallKind, Refusal};
use polyfs_schema::time::Instant;
use polyfs_schema::vfs::{Handle, Reply};

use super::queued::ContentCall;
use super::{replies, timeouts};
use crate::content::leases::{lease, pages};
use crate::content::reads::{borrowed, read};
use crate::content::state::context::ContentContext;
use crate::content::state::file::SyncWaiter;
use crate::content::write_back::job::Finish;
use crate::content::write_back::write::{self, Started};
use crate::content::write_back::{commit, copy, follow_up, plan, redate, truncation};
use crate::port::CallId;
use crate::routing::Route;
use crate::timers::Wake;

/// A lease is returned after being idle this long.
const IDLE_MAX: Duration = Duration::from_secs(10);
/// Mapped pages that wait are checked for an outage at multiples of this, so that they share their wake-ups.
const STUCK_PAGES_CHECK_NANOS: u64 = 1_000_000_000;

/// Adds a call to its file's queue.
pub(in crate::content) fn enqueue(cx: &mut ContentContext<'_>, ino: Ino, call: ContentCall) {
    if call.needs() == LeaseKind::Exclusive {
        cx.metadata.views.invalidate_kernel_attr(ino);
    }
    cx.files.file(ino).queue.push_back(call);
    advance(cx, ino);
}

/// Starts all of a file's work that can proceed.
pub(crate) fn advance(cx: &mut ContentContext<'_>, ino: Ino) {
    if !cx.files.by_ino.contains_key(&ino) {
        return;
    }
    borrowed::request_bases(cx, ino);
    let mut want = run_queue(cx, ino);
    accept_stuck_pages(cx, ino);
    if timeouts::end_overdue(cx, ino) {
        want = run_queue(cx, ino);
    }
    pages::invalidate_when_due(cx.files, cx.env, ino);
    lease::drive_recall(cx, ino);
    let held_up = cx.files.file(ino).back.after_reads;
    if write::start_write_back(cx, ino) {
        want = Some(LeaseKind::Exclusive);
    }
    // Reads waited for write-back to begin, not to end.
    if held_up && !cx.files.file(ino).back.after_reads {
        want = want.max(run_queue(cx, ino));
    }
    let file = cx.files.file(ino);
    let recalling = file
        .lease
        .recall
        .is_some_and(|recall| recall.want != RecallKind::Flush);
    if let Some(kind) = want
        && !recalling
        && file.job.is_none()
    {
        lease::acquire(cx, ino, kind);
    }
    follow_up::advance(cx, ino);
    if let Some(closed) = cx.files.file(ino).take_close_report() {
        crate::requests::send::report_lease(&mut cx.request_context(), closed);
    }
    forget_idle(cx, ino);
}

/// Starts the calls that the lease allows. Returns the lease that the others need.
fn run_queue(cx: &mut ContentContext<'_>, ino: Ino) -> Option<LeaseKind> {
    let now = cx.env.now.mono;
    let mut want: Option<LeaseKind> = None;
    let mut index = 0;
    let mut blocked = false;
    loop {
        let file = cx.files.file(ino);
        let Some(call) = file.queue.get(index) else {
            return want;
        };
        let need = call.needs().max(file.min_lease());
        if file.is_leaving(need) || !file.allows(need, now) {
            want = want.max(Some(need));
            index += 1;
            continue;
        }
        // SEEK_END does not depend on calls that have changed nothing yet, and those may wait for a write-back.
        let overtakes =
            matches!(call, ContentCall::Revalidate { .. }) && file.partial_call.is_none();
        if blocked && !overtakes {
            index += 1;
            continue;
        }
        let call = file.queue.remove(index).expect("looked at just now");
        cx.env.deadlines.extend(cx.files.last_saved(ino), call.id());
        match try_start(cx, ino, &call) {
            Started::Yes => {}
            Started::Waits => {
                cx.files.file(ino).queue.insert(index, call);
                blocked = true;
                index += 1;
            }
        }
    }
}

fn try_start(cx: &mut ContentContext<'_>, ino: Ino, call: &ContentCall) -> Started {
    let file = cx.files.file(ino);
    let changing = file
        .job
        .as_ref()
        .is_some_and(|job| matches!(job.finish, Finish::Call(_)));
    if changing || file.lacks_bases() && !matches!(call, ContentCall::Write { .. }) {
        return Started::Waits;
    }
    if redate::holds_up(cx, ino, call) {
        return Started::Waits;
    }
    let file = cx.files.file(ino);
    match call {
        ContentCall::Read { .. } if file.back.after_reads => return Started::Waits,
        ContentCall::Read { .. } if file.content.head.is_in_flight() => return Started::Waits,
        ContentCall::Read { .. } => read::start(cx, ino, call.clone()),
        ContentCall::Seek { id, offset, what } => {
            let outcome = read::seek(cx.files, ino, *offset, *what);
            replies::send(cx, *id, outcome);
        }
        ContentCall::Revalidate { id } => pages::reply_revalidation(cx, *id, ino),
        ContentCall::CopyFrom(call) => return copy::flush_source(cx, *call),
        ContentCall::CopyTo(call) => return copy::start(cx, *call),
        ContentCall::Write { .. } => return write::buffer(cx, ino, call),
        ContentCall::SetSize { .. }
        | ContentCall::SetAttr { .. }
        | ContentCall::SetXattr { .. }
        | ContentCall::Allocate { .. } => return start_change(cx, ino, call),
    }
    Started::Yes
}

/// Starts a truncate or similar call once the file is clean (P9).
fn start_change(cx: &mut ContentContext<'_>, ino: Ino, call: &ContentCall) -> Started {
    let wall = cx.env.now.wall.or_seen(cx.metadata.hints.latest_time());
    let file = cx.files.file(ino);
    if file.is_dirty() || file.job.is_some() || file.reads > 0 {
        file.back.want_all();
        return Started::Waits;
    }
    if truncation::buffer(cx, ino, call) {
        return Started::Yes;
    }
    let file = cx.files.file(ino);
    file.own_writes.release_mtime();
    let content = &mut file.content;
    let plan = match call {
        ContentCall::SetSize { size, .. } => {
            file.rewritten |= *size == 0 && content.size > 0;
            plan::set_size(content, *size)
        }
        ContentCall::Allocate {
            offset, len, mode, ..
        } => {
            content.touched(wall);
            plan::fallocate(content, *offset, *len, *mode)
        }
        ContentCall::SetAttr { id, set } => {
            let op = MetaOp::SetAttr {
                ino,
                set: set.clone(),
            };
            commit::submit_mutation(cx, *id, op, Some(ino));
            return Started::Yes;
        }
        ContentCall::SetXattr { id, op } => {
            commit::submit_mutation(cx, *id, op.clone(), None);
            return Started::Yes;
        }
        ContentCall::Read { .. }
        | ContentCall::Write { .. }
        | ContentCall::Revalidate { .. }
        | ContentCall::CopyFrom(_)
        | ContentCall::CopyTo(_)
        | ContentCall::Seek { .. } => {
            unreachable!("the caller tells these apart")
        }
    };
    file.keeps_set_id = cx.env.context(call.id()).keeps_set_id;
    commit::start_job(cx, ino, plan, Finish::Call(call.clone()));
    Started::Yes
}

/// No signal ends the kernel's wait for a mapping's write-back, so a long timeout would keep a killed process from exiting.
fn accept_stuck_pages(cx: &mut ContentContext<'_>, ino: Ino) {
    while cx.env.deadlines.timeout() > CALL_DEADLINE {
        let mut queue = cx.files.file(ino).queue.iter().enumerate();
        let Some((index, ContentCall::Write { mapped: true, .. })) =
            queue.find(|(_, call)| call.needs() == LeaseKind::Exclusive)
        else {
            return;
        };
        let now = cx.env.now.mono;
        let next_check =
            Instant(now.0.next_multiple_of(STUCK_PAGES_CHECK_NANOS) + STUCK_PAGES_CHECK_NANOS);
        cx.env.timers.set(next_check, Wake::File(ino));
        if !(cx.requests).is_in_outage(cx.regions, cx.session, cx.env, INTERRUPT_OUTAGE_TERMINATE) {
            return;
        }
        let call = cx.files.file(ino).queue.remove(index);
        let call = call.expect("it was just found");
        if !buffer_without_lease(cx, ino, &call) {
            return cx.files.file(ino).queue.insert(index, call);
        }
    }
}

/// Takes mapped pages from the kernel during an outage, if that is possible. The next grant decides their fate.
pub(super) fn buffer_without_lease(
    cx: &mut ContentContext<'_>,
    ino: Ino,
    call: &ContentCall,
) -> bool {
    let (now, file) = (cx.env.now.mono, cx.files.file(ino));
    // A shared lease too proves which content the pages are based on. While it is valid, a recall expects no dirty data.
    let last = file.lease.held.or(file.lease.lapsed);
    let has_expired = last.is_some_and(|it| it.until <= now) && file.lease.recall.is_none();
    let is_known = file.owns_mapped_pages() || has_expired && is_in_long_outage(cx);
    is_known && matches!(try_start(cx, ino, call), Started::Yes)
}

/// Whether an outage has outlasted an exit's patience, on a mount whose calls go on waiting.
pub(in crate::content) fn is_in_long_outage(cx: &ContentContext<'_>) -> bool {
    cx.env.deadlines.timeout() > CALL_DEADLINE
        && (cx.requests).is_in_outage(cx.regions, cx.session, cx.env, INTERRUPT_OUTAGE_EXIT)
}

/// Commits all earlier writes, with an approximate mtime unless `data_only`, then replies to the waiter.
pub(in crate::content) fn sync(
    cx: &mut ContentContext<'_>,
    ino: Ino,
    waiter: Option<(CallId, Option<Handle>)>,
    data_only: bool,
) {
    let reply = Reply::Done;
    let Some(file) = cx.files.by_ino.get_mut(&ino) else {
        if let Some((id, _)) = waiter {
            replies::send(cx, id, Ok(reply));
        }
        return;
    };
    let times =
        !data_only && !file.times_within(file.times_behind_synced()) && !file.is_appending_mtime();
    let target = if times {
        file.back.writes
    } else {
        file.back.last_data_write
    };
    file.back.want(target, data_only);
    if let Some((id, by)) = waiter {
        file.back.fsync_predictor.synced(data_only);
        if data_only {
            file.back.data_synced = target;
        }
        if file.back.committed >= target {
            replies::send(cx, id, Ok(reply));
        } else {
            file.back.syncs.push(SyncWaiter {
                id,
                target,
                reply,
                of_all: true,
                by,
                is_mapped: false,
                closes: None,
            });
            cx.files.note_awaited(ino, cx.env.now.mono);
        }
    }
    advance(cx, ino);
}

/// Resumes other files' writers after buffer space was freed.
pub(in crate::content) fn wake_stalled(cx: &mut ContentContext<'_>, but: Ino) {
    for other in core::mem::take(&mut cx.files.stalled) {
        if other != but {
            advance(cx, other);
        }
    }
}

/// Returns an idle file's lease and drops its state.
fn forget_idle(cx: &mut ContentContext<'_>, ino: Ino) {
    let now = cx.env.now.mono;
    let file = cx.files.file(ino);
    if file.opens > 0 || !file.is_idle() {
        file.idle_since = now;
        return;
    }
    file.queue.shrink_to_fit();
    lease::pass_on(cx, ino);
    let file = cx.files.file(ino);
    let until = file.idle_since + IDLE_MAX;
    let held = file.lease.held;
    if held.is_some() && now < until {
        cx.env.timers.set(until, Wake::File(ino));
        return limit_idle_inline(cx, ino);
    }
    lease::release(cx, ino);
    // Remember a revoked grant for as long as it may still arrive.
    let file = cx.files.file(ino);
    let until = file.idle_since + CALL_DEADLINE;
    if (file.lease.revoked > LeaseSerial::default() || file.lease.failed) && now < until {
        cx.env.timers.set(until, Wake::File(ino));
        return;
    }
    pages::retire(cx.files, ino);
}

/// Counts the inline content of an idle file. Beyond the size of the write buffer, the oldest such files return their leases.
fn limit_idle_inline(cx: &mut ContentContext<'_>, ino: Ino) {
    let file = cx.files.file(ino);
    let bytes = file.content.inline_bytes().len();
    if bytes <= SMALL_INLINE_BYTES_MAX || core::mem::replace(&mut file.is_inline_counted, true) {
        return;
    }
    cx.files.idle_inline.add(ino, bytes);
    let bytes_max = cx.env.config.write_back_bytes_max;
    while let Some(oldest) = cx.files.idle_inline.pop_above(bytes_max) {
        let Some(file) = cx.files.by_ino.get_mut(&oldest) else {
            continue;
        };
        file.is_inline_counted = false;
        if file.opens == 0 && file.is_idle() {
            // Without any lease, only a new grant can make the content valid again.
            (file.lease.lapsed, file.content.inline) = (None, None);
            lease::release(cx, oldest);
        }
    }
}

/// Handles the response to one part of a read.
pub(crate) fn on_read_response(
    cx: &mut ContentContext<'_>,
    id: u64,
    part: usize,
    answer: Answer,
    route: Option<Route>,
) {
    let Some(reading) = cx.files.reads.get_mut(&id) else {
        return;
    };
    reading.outstanding -= 1;
    match answer {
        Answer::Data(Ok(_)) => {
            let mut payload = route.map(|route| route.payload).unwrap_or_default();
            let part = &mut reading.parts[part];
            payload.truncate(part.len);
            part.bytes = payload;
        }
        Answer::Data(Err(error)) | Answer::Meta(Err(error)) => {
            reading.failed = Some(error);
            reading.told |= route.is_some();
        }
        Answer::Refused(Refusal::Fenced | Refusal::NoLease) => reading.lost = true,
        Answer::Meta(Ok(_)) | Answer::Txn(_) | Answer::Refused(_) | Answer::Viewed(..) => {
            reading.failed = Some(FsError::Io);
        }
    }
    if reading.outstanding == 0 {
        let ino = reading.ino;
        read::finish(cx, id);
        advance(cx, ino);
    }
}
