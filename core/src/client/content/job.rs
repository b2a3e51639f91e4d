//! Carries out a plan on one file: at most one job per file at a time.
//!
//! Owns the steps under way and what their answers teach about the content. Why a job was started is in its
//! [`Finish`].

use alloc::collections::VecDeque;
use alloc::vec::Vec;
use bytes::Bytes;
use core::time::Duration;

use super::file::{Content, ContentCall, FileState, Held, write_back_due};
use super::map::chunks_of;
use super::pipeline::{Pipeline, Watermark};
use super::plan::{Piece, PieceWhat, Plan, Step, cut_up, join};
use crate::attr::{Attr, SetAttr};
use crate::client::Client;
use crate::client::notices::LossCause;
use crate::client::ops::{Single, Then};
use crate::client::questions::Owner;
use crate::client::timers::Wake;
use crate::error::FsError;
use crate::ids::Fence;
use crate::limits::{CHUNK_BYTES, INLINE_BYTES_MAX};
use crate::place::Ino;
use crate::planted;
use crate::request::{
    Answer, ChunkName, ContentOp, DataOp, LeaseKind, MetaOp, MetaReply, Refusal, RequestBody, Run,
};
use crate::time::Timestamp;
use crate::vfs::Reply;

/// Data requests of one job in flight.
const PIECES_IN_FLIGHT: u32 = 16;
/// Beyond this round trip it takes twice as many to fill the path.
const LONG_ROUND_TRIP: Duration = Duration::from_millis(20);
/// With less unsaved data, writes wait for the running job and then share one commit.
const PIPELINE_BYTES_MIN: usize = 256 << 10;

/// What a job is for.
#[derive(Clone, Debug)]
pub(super) enum Finish {
    /// Write-back of the first so many writes.
    WriteBack(u64),
    /// A call that changes content.
    Call(ContentCall),
}

/// A job under way.
#[derive(Debug)]
pub(super) struct Job {
    plan: Plan,
    /// Runs after the plan.
    pipeline: Pipeline,
    is_pipelining: bool,
    pieces: VecDeque<Piece>,
    op: Option<ContentOp>,
    outstanding: u32,
    pub(super) finish: Finish,
    /// Something of it was carried out.
    begun: bool,
    failed: Option<Failed>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Failed {
    /// The lease is gone: acquire it again.
    Lost,
    Error(FsError),
}

impl Content {
    /// Takes what a content operation did.
    fn applied(&mut self, op: &ContentOp, mut attr: Attr, runs: &[Run]) {
        match op {
            ContentOp::Allocate { size, .. } => {
                self.size = self.size.max(size.unwrap_or(0));
            }
            ContentOp::Commit { written, .. } => {
                for (first, count) in written {
                    self.map.mark_written(*first, first + count);
                }
            }
            ContentOp::WriteInline { content, .. } => {
                self.inline = Some(content.clone());
                self.size = self
                    .size
                    .max(u64::try_from(content.len()).expect("a length fits u64"));
            }
            ContentOp::ToChunks => {
                self.inline = None;
                self.map.mark_written(0, 1);
            }
            ContentOp::Truncate { size } => self.truncated(*size),
            ContentOp::CutDone { .. } => self.cut = None,
            ContentOp::Times { .. } => {}
            ContentOp::Free { first, count } => self.map.remove(*first, first + count),
        }
        for run in runs {
            self.map.set(*run);
        }
        // What was written here is later than a time that was set ahead, and is told with a later step.
        let untold = self
            .attr
            .as_ref()
            .is_some_and(|told| told.mtime < self.mtime);
        if untold && attr.mtime > attr.ctime {
            attr.mtime = attr.ctime;
        }
        self.forget_set_time();
        self.mtime = self.mtime.max(attr.mtime);
        self.number = attr.change;
        self.fence_is_new = false;
        self.attr = Some(attr);
    }

    /// Content changes now: after every earlier change (P9).
    pub(super) fn touched(&mut self, wall: Timestamp) {
        self.forget_set_time();
        // Later than what changed no content as well: chmod(1), touch(1), rename(2).
        if let Some(last) = self.latest().map(|attr| attr.ctime) {
            self.mtime = self.mtime.max(last);
        }
        self.mtime = wall.max(self.mtime.next());
    }

    /// A time ahead of all changes was set by somebody (utimensat(2)), and ends with the next change: what comes after it is
    /// not later than that.
    fn forget_set_time(&mut self) {
        if let Some(attr) = &mut self.attr
            && attr.mtime > attr.ctime
            && !planted!("set_time_outlives_change")
        {
            attr.mtime = attr.ctime;
            self.mtime = self.mtime.min(attr.ctime);
        }
    }

    fn truncated(&mut self, size: u64) {
        self.map.remove(chunks_of(size), u64::MAX);
        if size < self.size {
            let inside = !size.is_multiple_of(CHUNK_BYTES) && !self.map.is_empty();
            self.cut = inside.then_some(size);
        }
        if let Some(inline) = &mut self.inline
            && let Ok(len) = usize::try_from(size)
        {
            inline.truncate(len);
        }
        if size > u64::try_from(INLINE_BYTES_MAX).expect("a small number") {
            self.inline = None;
        }
        self.size = size;
    }
}

fn write_op(chunk: ChunkName, fence: Fence, mut parts: Vec<(u32, Bytes)>) -> (DataOp, Bytes) {
    if let [(offset, bytes)] = &mut parts[..] {
        let (offset, bytes) = (*offset, core::mem::take(bytes));
        let op = DataOp::Write {
            chunk,
            fence,
            offset,
        };
        return (op, bytes);
    }
    let bytes: Vec<u8> = parts
        .iter()
        .flat_map(|(_, part)| part.iter().copied())
        .collect();
    let len = |part: &Bytes| u32::try_from(part.len()).expect("small parts");
    let parts = parts.iter().map(|(offset, part)| (*offset, len(part)));
    let op = DataOp::Scatter {
        chunk,
        fence,
        parts: parts.collect(),
    };
    (op, Bytes::from(bytes))
}

fn data_op(content: &Content, fence: Fence, piece: Piece) -> Option<(DataOp, Bytes)> {
    let (chunk, _) = content.chunk(piece.chunk)?;
    Some(match piece.what {
        PieceWhat::Write(parts) => write_op(chunk, fence, parts),
        PieceWhat::Row(offset, parts) => {
            write_op(chunk, fence, Vec::from([(offset, join(&parts))]))
        }
        PieceWhat::Zero(offset, len) => (
            DataOp::Zero {
                chunk,
                fence,
                offset,
                len,
            },
            Bytes::new(),
        ),
    })
}

impl Client {
    /// Starts a job; the caller has seen that none is under way.
    pub(super) fn start_job(&mut self, ino: Ino, mut plan: Plan, finish: Finish) {
        let file = self.file(ino);
        assert!(file.job.is_none(), "a file has one job at a time");
        // What it writes may reach a successor of whoever has answered so far.
        if !planted!("led_over_writes") {
            file.content.led.clear();
        }
        let pipeline = match finish {
            Finish::WriteBack(writes) => Pipeline::from_tail(&mut plan, writes),
            Finish::Call(_) => Pipeline::default(),
        };
        file.job = Some(Job {
            plan,
            pipeline,
            is_pipelining: false,
            pieces: VecDeque::new(),
            op: None,
            outstanding: 0,
            finish,
            begun: false,
            failed: None,
        });
        self.drive_job(ino);
    }

    /// Adds the dirty data to the running write-back, if it is due and only appends.
    pub(super) fn extend_write_back(&mut self, ino: Ino) {
        let now = self.now.mono;
        let file = self.file(ino);
        let may_write =
            file.allows(LeaseKind::Exclusive, now) && file.reads == 0 && !file.lease.failed;
        let back = &mut file.back;
        let Some(job) = file.job.as_mut().filter(|_| may_write) else {
            return;
        };
        let start = back.dirty.pieces().next().map(|(offset, _)| offset);
        let follows = |end: Watermark| back.wanted > end.writes && start >= Some(end.size);
        if !job.pipeline.open_end().is_some_and(follows)
            || back.flying.len() + back.dirty.len() < PIPELINE_BYTES_MIN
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
            back.flying.put(offset, bytes);
        }
        self.drive_job(ino);
    }

    fn drive_job(&mut self, ino: Ino) {
        let is_distant = self.links.longest_round_trip() > LONG_ROUND_TRIP;
        let pieces_max = PIECES_IN_FLIGHT * if is_distant { 2 } else { 1 };
        loop {
            let Some(file) = self.files.by_ino.get_mut(&ino) else {
                return;
            };
            let FileState { job, content, .. } = file;
            let Some(running) = job.as_mut() else {
                return;
            };
            let fence = content.attr.as_ref().map_or(Fence(0), |attr| attr.fence);
            if running.outstanding < pieces_max
                && let Some((owner, piece)) = running.next_piece(ino, content)
            {
                match data_op(content, fence, piece) {
                    None => running.fail(Failed::Error(FsError::Io)),
                    Some((op, payload)) => {
                        running.outstanding += 1;
                        self.ask(owner, RequestBody::DataOp(op), payload);
                    }
                }
                continue;
            }
            if running.is_pipelining
                && running.op.is_none()
                && let Some(change) = running.pipeline.next_change(content)
            {
                return self.ask_change(ino, fence, change);
            }
            if running.outstanding > 0 {
                return;
            }
            match running.plan.pop_front() {
                None if running.pipeline.is_empty() => return self.job_over(ino),
                // A batch has a chunk that the region did not allocate.
                None if running.is_pipelining => running.fail(Failed::Error(FsError::Io)),
                None => running.is_pipelining = true,
                Some(Step::Data(pieces)) => running.pieces = pieces,
                Some(Step::Overwrite(pieces, change)) => {
                    running.pieces = pieces;
                    self.ask_change(ino, fence, change);
                }
                Some(Step::Content(change)) => return self.ask_change(ino, fence, change),
            }
        }
    }

    /// Asks for one change of the content on behalf of the job.
    fn ask_change(&mut self, ino: Ino, fence: Fence, change: ContentOp) {
        if let Some(running) = &mut self.file(ino).job {
            running.op = Some(change.clone());
            running.outstanding += 1;
        }
        let op = MetaOp::Content { ino, fence, change };
        self.ask(Owner::Job(ino), RequestBody::MetaOp(op), Bytes::new());
    }

    /// A region answered one of a job's questions.
    pub(in super::super) fn job_answer(&mut self, ino: Ino, batch: Option<u64>, answer: Answer) {
        let now = self.now.mono;
        let Some(file) = self.files.by_ino.get_mut(&ino) else {
            return;
        };
        let FileState {
            job,
            content,
            saved: last_saved,
            ..
        } = file;
        let Some(running) = job.as_mut() else {
            return;
        };
        running.outstanding -= 1;
        let saved = matches!(answer, Answer::Meta(Ok(_)) | Answer::Data(Ok(_)));
        running.begun |= saved;
        if saved {
            (*last_saved, self.files.saved) = (now, now);
            if let Finish::Call(call) = &running.finish {
                self.deadlines.goes_on(now, call.id());
            }
        }
        let mut committed = None;
        match answer {
            Answer::Meta(Ok(MetaReply::Content { attr, runs })) => {
                if let Some(op) = running.op.take() {
                    content.applied(&op, attr, &runs);
                    self.files.writes += 1;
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
            }
            Answer::Meta(Ok(_)) | Answer::Txn(_) => running.fail(Failed::Error(FsError::Io)),
            Answer::Meta(Err(error)) | Answer::Data(Err(error)) => {
                running.fail(Failed::Error(error));
            }
            Answer::Refused(Refusal::Fenced | Refusal::NoLease) => running.fail(Failed::Lost),
            Answer::Refused(_) | Answer::Viewed(..) => {
                running.fail(Failed::Error(FsError::Io));
            }
        }
        if let Some(mark) = committed {
            self.batch_committed(ino, mark);
        }
        self.drive_job(ino);
    }

    /// The front of the pipeline is durable, and its memory is free.
    fn batch_committed(&mut self, ino: Ino, mark: Watermark) {
        let back = &mut self.file(ino).back;
        let before = back.flying.len();
        back.flying.clear(0, mark.size);
        back.committed = back.committed.max(mark.writes);
        let freed = before - back.flying.len();
        self.files.dirty_bytes -= freed;
        self.answer_syncs(ino, None);
        self.wake_stalled(ino);
        self.pump(ino);
    }

    fn job_over(&mut self, ino: Ino) {
        let job = self.file(ino).job.take().expect("the caller drives it");
        match job.failed {
            None => self.job_done(ino, job.finish),
            Some(Failed::Lost) => self.job_lost(ino, job.finish, job.begun),
            Some(Failed::Error(error)) => self.job_failed(ino, job.finish, error),
        }
        self.pump(ino);
    }

    fn job_done(&mut self, ino: Ino, finish: Finish) {
        self.file(ino).half_done = None;
        match finish {
            Finish::WriteBack(upto) => {
                self.written_back(ino, upto, None);
                self.abandon_failed(ino);
            }
            Finish::Call(ContentCall::SetSize {
                id,
                size,
                set,
                reply,
            }) => {
                if size == 0 {
                    self.files.barriers.take_loss(ino);
                }
                let attr = self.file(ino).content.attr.clone();
                match (reply, attr) {
                    (Some(reply), _) => self.reply(id, Ok(reply)),
                    (None, Some(attr)) if set == SetAttr::default() => {
                        self.reply(id, Ok(Reply::Attr(attr)));
                    }
                    (None, _) => {
                        let op = MetaOp::SetAttr { ino, set };
                        self.start(Then::Reply(id), Single::op_with_attr(ino, op));
                    }
                }
            }
            Finish::Call(call) => self.reply(call.id(), Ok(Reply::Done)),
        }
    }

    fn job_lost(&mut self, ino: Ino, finish: Finish, begun: bool) {
        let file = self.file(ino);
        // Perhaps only its leader has gone: the next is told what was held.
        file.lease.lapsed = file.lease.held.take().or(file.lease.lapsed);
        match finish {
            Finish::WriteBack(upto) => {
                // It was due, and still is.
                file.back.wanted = file.back.wanted.max(upto);
                let flying = file.back.flying.take();
                for (offset, piece) in flying.pieces() {
                    file.back.dirty.put_under(offset, piece.clone());
                }
                self.recount();
            }
            Finish::Call(call) => {
                if begun {
                    file.half_done = Some(call.id());
                }
                file.queue.push_front(call);
            }
        }
    }

    /// Others have changed or seen the content since a call was carried out in part. Done again it would undo what they did:
    /// it is over, and what of it happened is unknown.
    pub(super) fn give_up_half_done(&mut self, ino: Ino) {
        let file = self.file(ino);
        let Some(id) = file.half_done.take() else {
            return;
        };
        if let Some(call) = file.queue.pop_front_if(|call| call.id() == id) {
            self.report_loss(ino, LossCause::IncompleteCall);
            self.fail_waiting(&call, FsError::Io);
        }
    }

    fn job_failed(&mut self, ino: Ino, finish: Finish, error: FsError) {
        // What of it happened is unknown: the content must be learnt again.
        let held = self.file(ino).lease.held.take();
        self.file(ino).lease.failed = held.is_some();
        self.pages_outdated(ino);
        let cause = match finish {
            Finish::WriteBack(_) => LossCause::of(error),
            Finish::Call(_) => LossCause::IncompleteCall,
        };
        self.report_loss(ino, cause);
        match finish {
            Finish::WriteBack(upto) => self.written_back(ino, upto, Some(error)),
            Finish::Call(call) => self.fail_waiting(&call, error),
        }
        let Some(held) = held else {
            return;
        };
        if self.file(ino).is_dirty() && !planted!("later_bytes_fenced") {
            // What was written since is saved first, under the same lease: behind a fence it would be lost too.
            let until = self.now.mono;
            self.file(ino).lease.held = Some(Held { until, ..held });
        } else {
            self.gives_back(ino, held.serial);
        }
    }

    /// What failed earlier is shut out as soon as nothing is left to be saved beside it: what is there of it beyond the end
    /// must not appear when the file grows.
    fn abandon_failed(&mut self, ino: Ino) {
        let file = self.file(ino);
        if file.lease.failed && !file.is_dirty() && !planted!("failed_lease_kept") {
            self.release_lease(ino);
        }
    }

    /// Dirty bytes of a file were moved between its parts: overlaps shrank.
    fn recount(&mut self) {
        self.files.dirty_bytes = self
            .files
            .by_ino
            .values()
            .map(|file| file.back.dirty.len() + file.back.flying.len())
            .sum();
    }

    fn written_back(&mut self, ino: Ino, upto: u64, error: Option<FsError>) {
        let now = self.now.mono;
        let file = self.file(ino);
        let flying = file.back.flying.take();
        let bytes = file.has_bytes();
        // What was lost meanwhile counts already.
        file.back.committed = file.back.committed.max(upto);
        if error.is_some() && bytes && !file.is_dirty() && file.is_behind() {
            // What was overwritten before is there, and its time may have been left to this.
            file.back.writes += 1;
        }
        if file.owes_time() {
            file.back.want_all();
        }
        if !file.is_dirty() {
            file.back.since = None;
        } else if file.back.since.is_none() {
            // A time that was left behind.
            file.back.since = Some(now);
            self.timers.set(write_back_due(now), Wake::File(ino));
        }
        self.files.dirty_bytes -= flying.len();
        if let Some(error) = error.filter(|_| bytes) {
            self.files.lost_bytes(ino, error);
            self.fail_syncs(ino, error);
        }
        self.answer_syncs(ino, error);
        self.wake_stalled(ino);
    }
}

impl Job {
    fn next_piece(&mut self, ino: Ino, content: &Content) -> Option<(Owner, Piece)> {
        if !self.is_pipelining {
            return Some((Owner::Job(ino), self.pieces.pop_front()?));
        }
        let (batch, piece) = self.pipeline.next_piece(content)?;
        Some((Owner::Batch(ino, batch), piece))
    }

    /// Stops a write-back so that its data becomes dirty again. Returns the metadata operation in flight.
    pub(super) fn interrupt_write_back(&mut self) -> Option<ContentOp> {
        if matches!(self.finish, Finish::Call(_)) {
            return None;
        }
        self.fail(Failed::Lost);
        self.op.clone()
    }

    fn fail(&mut self, failed: Failed) {
        self.failed.get_or_insert(failed);
        self.pieces.clear();
        self.plan.clear();
        self.pipeline = Pipeline::default();
    }
}
