//! Runs jobs: sends the requests of a write-back, truncate or fallocate, and applies their results.

use alloc::boxed::Box;
use alloc::collections::VecDeque;
use core::time::Duration;

use bytes::Bytes;
use polyfs_schema::attr::SetAttr;
use polyfs_schema::error::FsError;
use polyfs_schema::ids::Fence;
use polyfs_schema::open_tail::TailId;
use polyfs_schema::place::Ino;
use polyfs_schema::request::{
    Answer, ContentOp, DataOp, LeaseKind, MetaOp, MetaReply, OpBatch, Refusal, RequestBody,
};
use polyfs_schema::vfs::Reply;

use super::job::{Failed, Finish, Job};
use super::pipeline::{Pipeline, Watermark};
use super::plan::{Piece, PieceWhat, Plan, Step, cut_up, join, merge_allocations};
use super::scatter::write_op;
use super::{copy, effects, follow_up, tail, truncation};
use crate::content::calls::queued::ContentCall;
use crate::content::calls::{queue, replies};
use crate::content::leases::lease_state::Held;
use crate::content::leases::{lease, pages};
use crate::content::reads::borrowed;
use crate::content::reads::prefetch_state::Head;
use crate::content::state::cache::ContentCache;
use crate::content::state::context::ContentContext;
use crate::content::state::file::{FileState, write_back_due};
use crate::content::state::inode::{Content, Reservation};
use crate::diagnosis::IoCause;
use crate::notices::LossCause;
use crate::ops::single::Single;
use crate::port::CallId;
use crate::requests::pending::Owner;
use crate::requests::send;
use crate::tasks::Continuation;
use crate::timers::Wake;

/// Data requests of one job in flight.
const PIECES_IN_FLIGHT: u32 = 16;
/// Beyond this round trip it takes twice as many to fill the path.
const LONG_ROUND_TRIP: Duration = Duration::from_millis(20);
/// With less unsaved data, writes wait for the running job and then share one commit.
const PIPELINE_BYTES_MIN: usize = 256 << 10;

fn data_op(
    content: &Content,
    fence: Fence,
    tail: Option<TailId>,
    piece: Piece,
) -> Option<(DataOp, Bytes)> {
    let (chunk, _) = content.chunk(piece.chunk)?;
    Some(match piece.what {
        PieceWhat::Write(parts) => write_op(chunk, fence, &parts, &[]),
        PieceWhat::Combined(parts, others) => write_op(chunk, fence, &parts, &others),
        PieceWhat::Row(offset, parts) => write_op(chunk, fence, &[(offset, join(&parts))], &[]),
        PieceWhat::Append(offset, parts, _, mtime) => (
            DataOp::Append {
                chunk,
                tail: tail?,
                offset,
                mtime,
            },
            join(&parts),
        ),
        PieceWhat::Copy(offset, source) => (
            DataOp::Copy {
                chunk,
                fence,
                offset,
                source,
            },
            Bytes::new(),
        ),
        PieceWhat::Unshare(origin, len) => (
            DataOp::Unshare {
                chunk,
                fence,
                origin: origin?,
                len,
            },
            Bytes::new(),
        ),
        PieceWhat::Zero(offset, len) => (
            DataOp::Zero {
                chunk,
                fence,
                offset,
                len,
            },
            Bytes::new(),
        ),
        PieceWhat::ClearTail(offset, len, serial) => (
            DataOp::ClearTail {
                chunk,
                fence,
                offset,
                len,
                serial,
            },
            Bytes::new(),
        ),
    })
}

/// Starts a job. The file must have none.
pub(in crate::content) fn start_job(
    cx: &mut ContentContext<'_>,
    ino: Ino,
    mut plan: Plan,
    finish: Finish,
) {
    merge_allocations(&mut plan);
    let file = cx.files.file(ino);
    assert!(file.job.is_none(), "a file has one job at a time");
    debug_assert!(
        file.lease
            .held
            .is_some_and(|held| held.kind == LeaseKind::Exclusive),
        "content changes only under the exclusive lease (P8)"
    );
    debug_assert!(!file.lease.mapping, "a job needs the whole chunk map");
    file.content.head = Head::Absent;
    borrowed::unshare_first(file, &mut plan);
    let append = tail::appended_by(&plan);
    let closes = matches!(
        plan.front(),
        Some(Step::Content(ContentOp::CloseTail { .. }))
    );
    if let Some(step) = file
        .tail
        .closing_step()
        .filter(|_| append.is_none() && !closes)
    {
        plan.push_front(step);
    }
    let pipeline = match finish {
        Finish::WriteBack(writes) => Pipeline::from_tail(&mut plan, writes),
        Finish::Call(_) => Pipeline::default(),
    };
    let combines =
        matches!(finish, Finish::WriteBack(_)) && !core::mem::take(&mut file.back.separates_chunks);
    file.job = Some(Job {
        plan,
        pipeline,
        is_pipelining: false,
        pieces: VecDeque::new(),
        combines,
        op: None,
        sets_attr: false,
        append,
        outstanding: 0,
        finish,
        begun: false,
        failed: None,
    });
    drive_job(cx, ino);
}

/// Adds the dirty data to the running write-back, if it is due and only appends.
pub(super) fn extend_write_back(cx: &mut ContentContext<'_>, ino: Ino) {
    let now = cx.env.now.mono;
    let file = cx.files.file(ino);
    let may_write = file.allows(LeaseKind::Exclusive, now) && file.reads == 0 && !file.lease.failed;
    let back = &mut file.back;
    let Some(job) = file.job.as_mut().filter(|_| may_write) else {
        return;
    };
    let start = back.dirty.pieces().next().map(|(offset, _)| offset);
    let follows = |end: Watermark| back.wanted > end.writes && start >= Some(end.size);
    // A write-back that does not grow the file leaves a truncation pending.
    let may_grow = |end: &Watermark| file.content.cut.is_none_or(|cut| end.size > cut);
    if !job
        .pipeline
        .open_end()
        .filter(may_grow)
        .is_some_and(follows)
        || back.in_flight.len() + back.dirty.len() < PIPELINE_BYTES_MIN
    {
        return;
    }
    let appended = back.dirty.take().within(0, u64::MAX);
    let mark = Watermark {
        writes: back.writes,
        size: file.content.size,
        mtime: file.content.mtime,
    };
    job.pipeline.push(mark, cut_up(&appended));
    job.finish = Finish::WriteBack(back.writes);
    back.since = None;
    for (offset, bytes) in appended {
        back.in_flight.put(offset, bytes);
    }
    drive_job(cx, ino);
}

fn drive_job(cx: &mut ContentContext<'_>, ino: Ino) {
    let is_distant = cx.env.links.longest_round_trip() > LONG_ROUND_TRIP;
    let pieces_max = PIECES_IN_FLIGHT * if is_distant { 2 } else { 1 };
    let pace = cx.files.copy_pacer.pace(cx.env.now.mono);
    loop {
        let Some(file) = cx.files.by_ino.get_mut(&ino) else {
            return;
        };
        let FileState {
            job, content, tail, ..
        } = &mut **file;
        let Some(running) = job.as_mut() else {
            return;
        };
        let fence = content.attr.as_ref().map_or(Fence(0), |attr| attr.fence);
        if running.outstanding < pieces_max + u32::from(running.op.is_some())
            && let Some((owner, piece)) = running.next_piece(ino, content, cx.regions, pace)
        {
            match data_op(content, fence, tail.id(), piece) {
                None => running.fail(Failed::Error(FsError::Io)),
                Some((op, payload)) => {
                    running.outstanding += 1;
                    send::submit(
                        &mut cx.request_context(),
                        owner,
                        RequestBody::DataOp(op),
                        payload,
                    );
                }
            }
            continue;
        }
        if running.is_pipelining
            && running.op.is_none()
            && let Some(change) = running.pipeline.next_change(content)
        {
            return submit_change(cx, ino, fence, change);
        }
        if running.outstanding > 0 {
            return;
        }
        match running.plan.pop_front() {
            None if running.pipeline.is_empty() => return finish_job(cx, ino),
            // A batch has a chunk that the region did not allocate.
            None if running.is_pipelining => running.fail(Failed::Error(FsError::Io)),
            None => running.is_pipelining = true,
            Some(Step::Data(pieces)) => running.pieces = pieces,
            Some(Step::Overwrite(pieces, change)) => {
                running.pieces = pieces;
                submit_change(cx, ino, fence, change);
            }
            Some(Step::Content(change)) => return submit_change(cx, ino, fence, change),
        }
    }
}

/// Submits one of the job's metadata operations.
fn submit_change(cx: &mut ContentContext<'_>, ino: Ino, fence: Fence, change: ContentOp) {
    let running = cx
        .files
        .file(ino)
        .job
        .as_mut()
        .expect("the caller drives it");
    running.op = Some(change.clone());
    running.outstanding += 1;
    let owner = running.owner(ino);
    let op = if cx.files.file(ino).content.reservation == Reservation::Unclaimed {
        let effects = effects::of(cx.files.file(ino), &change);
        MetaOp::Batch(Box::new(OpBatch {
            ino,
            fence,
            claims_chunk: true,
            change,
            effects,
            follow_up: None,
        }))
    } else {
        let effects = effects::of(cx.files.file(ino), &change);
        MetaOp::TrackedContent {
            ino,
            fence,
            change,
            effects,
        }
    };
    send::submit(
        &mut cx.request_context(),
        owner,
        RequestBody::MetaOp(op),
        Bytes::new(),
    );
    follow_up::on_submitted(cx, ino);
}

/// Handles the response to one of a job's requests.
pub(crate) fn on_response(
    cx: &mut ContentContext<'_>,
    ino: Ino,
    batch: Option<u64>,
    answer: Answer,
) {
    let now = cx.env.now.mono;
    let Some(file) = cx.files.by_ino.get_mut(&ino) else {
        return;
    };
    let FileState {
        job,
        content,
        tail,
        back,
        saved: last_saved,
        ..
    } = &mut **file;
    let Some(running) = job.as_mut() else {
        return;
    };
    running.outstanding -= 1;
    let saved = matches!(answer, Answer::Meta(Ok(_)) | Answer::Data(Ok(_)));
    running.begun |= saved;
    if saved {
        (*last_saved, cx.files.saved) = (now, now);
        if let Finish::Call(call) = &running.finish {
            cx.env.deadlines.extend(now, call.id());
        }
    }
    let mut committed = None;
    match answer {
        Answer::Meta(Ok(MetaReply::Content { attr, runs })) => {
            if let Some(op) = running.op.take() {
                tail.on_applied(&op, &attr, now);
                content.applied(&op, attr, &runs);
                cx.files.writes += 1;
                // The last commit ends the job instead.
                committed = running
                    .pipeline
                    .change_applied()
                    .filter(|_| !running.pipeline.is_empty());
            }
        }
        Answer::Data(Ok(_)) => {
            if let Some(batch) = batch {
                running.pipeline.acknowledged(batch);
            }
            if let Some(end) = running.append {
                tail.on_appended(end);
            }
        }
        Answer::Meta(Err(FsError::QuotaExceeded)) if running.op == Some(ContentOp::OpenTail) => {
            tail.on_declined(now);
            running.fail(Failed::Declined);
        }
        Answer::Meta(Ok(_)) | Answer::Txn(_) => running.fail(Failed::Error(FsError::Io)),
        Answer::Meta(Err(error)) | Answer::Data(Err(error)) => {
            running.fail(Failed::Error(error));
        }
        Answer::Refused(Refusal::Fenced | Refusal::NoLease) => running.fail(Failed::Lost),
        Answer::Refused(Refusal::Changed) if running.combines => {
            back.separates_chunks = true;
            running.fail(Failed::Declined);
        }
        Answer::Refused(_) | Answer::Viewed(..) => {
            running.fail(Failed::Error(FsError::Io));
        }
    }
    if let Finish::Call(ContentCall::CopyTo(call)) = running.finish
        && saved
    {
        cx.files.note_progress(call.source.ino, now);
    }
    if let Some(mark) = committed {
        batch_committed(cx, ino, mark);
    }
    drive_job(cx, ino);
}

/// The front of the pipeline is durable, and its memory is free.
fn batch_committed(cx: &mut ContentContext<'_>, ino: Ino, mark: Watermark) {
    let back = &mut cx.files.file(ino).back;
    let before = back.in_flight.len();
    back.in_flight.clear(0, mark.size);
    back.committed = back.committed.max(mark.writes);
    let freed = before - back.in_flight.len();
    cx.files.dirty_bytes -= freed;
    replies::complete_syncs(cx, ino, None);
    queue::wake_stalled(cx, ino);
    queue::advance(cx, ino);
}

fn finish_job(cx: &mut ContentContext<'_>, ino: Ino) {
    let job = cx.files.file(ino).job.take().expect("the caller drives it");
    if let Finish::Call(ContentCall::CopyTo(call)) = job.finish {
        copy::finish(cx, call, job.failed);
        return queue::advance(cx, ino);
    }
    match job.failed {
        None => job_done(cx, ino, job.finish),
        Some(Failed::Lost) => {
            // This may be only a failover, so keep the lease for reassertion.
            let lease = &mut cx.files.file(ino).lease;
            lease.lapsed = lease.held.take().or(lease.lapsed);
            repeat_job(cx.files, ino, job.finish, job.begun);
        }
        Some(Failed::Declined) => repeat_job(cx.files, ino, job.finish, job.begun),
        Some(Failed::Error(error)) => {
            if matches!(job.op, Some(ContentOp::CloseTail { .. })) {
                // Only a takeover can close it now.
                cx.files.file(ino).lease.stranded.get_or_insert_default();
            }
            job_failed(cx, ino, job.finish, error);
        }
    }
    queue::advance(cx, ino);
}

fn job_done(cx: &mut ContentContext<'_>, ino: Ino, finish: Finish) {
    cx.files.file(ino).partial_call = None;
    match finish {
        Finish::WriteBack(upto) => {
            written_back(cx, ino, upto, None);
            abandon_failed(cx, ino);
        }
        Finish::Call(ContentCall::SetSize {
            id,
            size,
            set,
            reply,
            ..
        }) => {
            if size == 0 {
                cx.files.barriers.take_loss(ino);
            }
            let attr = cx.files.file(ino).content.attr.clone();
            match (reply, attr) {
                (Some(reply), _) => replies::send(cx, id, Ok(reply)),
                (None, Some(attr)) if set == SetAttr::default() => {
                    replies::send(cx, id, Ok(Reply::Attr(attr)));
                }
                (None, _) => {
                    let op = MetaOp::SetAttr { ino, set };
                    submit_mutation(cx, id, op, Some(ino));
                }
            }
        }
        Finish::Call(call) => replies::send(cx, call.id(), Ok(Reply::Done)),
    }
}

fn repeat_job(files: &mut ContentCache, ino: Ino, finish: Finish, begun: bool) {
    let file = files.file(ino);
    match finish {
        Finish::WriteBack(upto) => {
            // It was due, and still is.
            file.back.wanted = file.back.wanted.max(upto);
            let in_flight = file.back.in_flight.take();
            let before = file.back.dirty.len() + in_flight.len();
            for (offset, piece) in in_flight.pieces() {
                file.back.dirty.put_under(offset, piece.clone());
            }
            let overlap = before - file.back.dirty.len();
            files.dirty_bytes -= overlap;
        }
        Finish::Call(call) => {
            if begun {
                file.partial_call = Some(call.id());
            }
            file.queue.push_front(call);
        }
    }
}

/// Fails a partly applied call after a lease takeover. Repeating it could undo another mount's changes.
pub(in crate::content) fn fail_partial_call(cx: &mut ContentContext<'_>, ino: Ino) {
    let file = cx.files.file(ino);
    let Some(id) = file.partial_call.take() else {
        return;
    };
    if let Some(call) = file.queue.pop_front_if(|call| call.id() == id) {
        replies::report_loss(cx.metadata, cx.env, ino, LossCause::IncompleteCall);
        cx.env.causes.set(id, IoCause::LeaseLost);
        replies::fail_waiting(cx, &call, FsError::Io);
    }
}

fn job_failed(cx: &mut ContentContext<'_>, ino: Ino, finish: Finish, error: FsError) {
    // The outcome is unknown, so the cached content is invalid.
    let held = cx.files.file(ino).lease.held.take();
    cx.files.file(ino).lease.failed = held.is_some();
    pages::mark_stale(cx.files, ino);
    let cause = match finish {
        Finish::WriteBack(_) => LossCause::of(error),
        Finish::Call(_) => LossCause::IncompleteCall,
    };
    replies::report_loss(cx.metadata, cx.env, ino, cause);
    match finish {
        Finish::WriteBack(upto) => {
            let upto = match error == FsError::QuotaExceeded {
                true => refuse_appends(cx, ino).unwrap_or(upto),
                false => upto,
            };
            truncation::on_failed(cx.files.file(ino), error);
            written_back(cx, ino, upto, Some(error));
        }
        Finish::Call(call) => replies::fail_waiting(cx, &call, error),
    }
    let Some(held) = held else {
        return;
    };
    let file = cx.files.file(ino);
    if file.is_dirty() && file.lease.stranded.is_none() {
        // Save later writes under the same lease first: a new fence would lose them too.
        let until = cx.env.now.mono;
        cx.files.file(ino).lease.held = Some(Held { until, ..held });
    } else {
        lease::send_return(cx, ino, held.serial);
    }
}

/// The quota refused a write-back. Appends behind it fail too, so that the file ends where the saved data does.
/// Returns the last write that was added to the refused ones.
fn refuse_appends(cx: &mut ContentContext<'_>, ino: Ino) -> Option<u64> {
    let is_write =
        |call: &mut ContentCall| matches!(call, ContentCall::Write { mapped: false, .. });
    while let Some(call) = cx.files.file(ino).queue.pop_front_if(is_write) {
        replies::fail_waiting(cx, &call, FsError::QuotaExceeded);
    }
    let file = cx.files.file(ino);
    let (first, _) = file.back.dirty.pieces().next()?;
    if first < file.content.attr.as_ref()?.size {
        return None;
    }
    let (dropped, last) = (file.back.dirty.take().len(), file.back.writes);
    cx.files.dirty_bytes -= dropped;
    Some(last)
}

/// Abandons a lease with a failed write once the file is clean. The new fence keeps stray data beyond the end from
/// appearing when the file grows.
fn abandon_failed(cx: &mut ContentContext<'_>, ino: Ino) {
    let file = cx.files.file(ino);
    if file.lease.failed && !file.is_dirty() {
        lease::release(cx, ino);
    }
}

fn written_back(cx: &mut ContentContext<'_>, ino: Ino, upto: u64, error: Option<FsError>) {
    let now = cx.env.now.mono;
    let file = cx.files.file(ino);
    let in_flight = file.back.in_flight.take();
    let writers = file.back.waiting_writers();
    file.back.group_commit.on_finished(now, writers);
    let bytes = file.has_bytes();
    // Writes discarded meanwhile are already counted.
    file.back.committed = file.back.committed.max(upto);
    file.count_open_tail();
    if error.is_some() && bytes && !file.is_dirty() && file.is_behind() {
        // Earlier overwrites succeeded, and may have deferred their mtime to this write-back.
        file.back.writes += 1;
    }
    if file.owes_time() {
        file.back.want_all();
    }
    if !file.is_dirty() {
        file.back.since = None;
    } else if let Some(opened) = file.tail.opened_at() {
        // The size reaches the inode in time, however busy the file is.
        let since = file.back.since.map_or(opened, |since| since.min(opened));
        file.back.since = Some(since);
        cx.env.timers.set(write_back_due(since), Wake::File(ino));
    } else if file.back.since.is_none() {
        // A deferred mtime.
        file.back.since = Some(now);
        cx.env.timers.set(write_back_due(now), Wake::File(ino));
    }
    cx.files.dirty_bytes -= in_flight.len();
    cx.files.unsaved.touch(ino);
    if let Some(error) = error.filter(|_| bytes) {
        cx.files.lost_bytes(ino, error);
        replies::fail_syncs(cx, ino, error);
    }
    replies::complete_syncs(cx, ino, error);
    queue::wake_stalled(cx, ino);
}

/// Submits a call's metadata operation now, ahead of later write-back and lease returns. A task handles the response,
/// and replies with the attributes of `attr_of`.
pub(in crate::content) fn submit_mutation(
    cx: &mut ContentContext<'_>,
    call: CallId,
    op: MetaOp,
    attr_of: Option<Ino>,
) {
    let body = RequestBody::MetaOp(op.clone());
    let single = match attr_of {
        Some(ino) => Single::op_with_attr(ino, op),
        None => Single::op(op),
    };
    let task = cx.tasks.insert(Continuation::Reply(call), single);
    send::submit(
        &mut cx.request_context(),
        Owner::Task(task, Some(call)),
        body,
        Bytes::new(),
    );
}
