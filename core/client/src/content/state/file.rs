//! The state of one file in use: its lease, dirty data, kernel pages and waiting calls.

use alloc::collections::VecDeque;
use alloc::vec::Vec;
use core::time::Duration;

use bytes::Bytes;
use polyfs_schema::limits::{PAGE_BYTES, TIMES_BEHIND, TIMES_BEHIND_UNSEEN, WRITE_BACK_AGE};
use polyfs_schema::place::Ino;
use polyfs_schema::planted;
use polyfs_schema::request::{Claim, Grant, Hold, LeaseKind, RecallKind};
use polyfs_schema::time::{Instant, Timestamp};
use polyfs_schema::vfs::{Handle, LockOwner, OpenFlags, Reply};

use super::inode::Content;
use crate::content::calls::queued::ContentCall;
use crate::content::leases::lease_state::{LeaseState, RecallStage, Recalling};
use crate::content::leases::own_writes::OwnWrites;
use crate::content::write_back::dirty::Dirty;
use crate::content::write_back::fsync_predictor::FsyncPredictor;
use crate::content::write_back::group_commit::GroupCommit;
use crate::content::write_back::job::Job;
use crate::content::write_back::tail::Tail;
use crate::port::CallId;

/// Write-back timers are rounded to this, so that many writes share one.
const WAKE_GRID: Duration = Duration::from_millis(16);
/// The longest that an invalidation waits after a read, for the program to copy the page.
const COPY_AWAITED: Duration = Duration::from_millis(5);

/// A call that waits for earlier writes to commit.
#[derive(Debug)]
pub(in crate::content) struct SyncWaiter {
    pub(in crate::content) id: CallId,
    pub(in crate::content) target: u64,
    pub(in crate::content) reply: Reply,
    /// It covers all earlier writes, not just its own.
    pub(in crate::content) of_all: bool,
    /// The handle whose pending error the reply consumes; `None` for all.
    pub(in crate::content) by: Option<Handle>,
    /// It is the kernel's write-back of a mapped page. No program receives its error, so it consumes none.
    pub(in crate::content) is_mapped: bool,
    /// It is a close(2), which frees its owner's locks next.
    pub(in crate::content) closes: Option<LockOwner>,
}

/// A file's uncommitted writes.
#[derive(Debug, Default)]
pub(in crate::content) struct WriteBack {
    pub(in crate::content) dirty: Dirty,
    pub(in crate::content) in_flight: Dirty,
    /// The number of writes so far. A deferred mtime or an open tail counts as one.
    pub(in crate::content) writes: u64,
    pub(in crate::content) committed: u64,
    /// The last write with data.
    pub(in crate::content) last_data_write: u64,
    /// Writes up to this one must commit as soon as possible.
    pub(in crate::content) wanted: u64,
    /// Writes up to this one must commit with an approximate mtime.
    pub(super) timely: u64,
    /// The last write that fdatasync(2) or a synchronous write has covered.
    pub(in crate::content) data_synced: u64,
    /// Writes up to this one must commit with their exact mtime.
    pub(in crate::content) exact: u64,
    /// The last write before a close(2) that did not wait for it.
    pub(in crate::content) closed: Option<u64>,
    pub(in crate::content) since: Option<Instant>,
    /// The last write before the unmount, which waits for it while there is progress.
    pub(in crate::content) owed: u64,
    /// Write-back is waiting for running reads, which must not see a later write without an earlier one. New reads wait.
    pub(in crate::content) after_reads: bool,
    /// A region has declined a write to several chunks, so the next write-back sends each chunk separately.
    pub(in crate::content) separates_chunks: bool,
    pub(in crate::content) syncs: Vec<SyncWaiter>,
    pub(in crate::content) fsync_predictor: FsyncPredictor,
    pub(in crate::content) group_commit: GroupCommit,
}

impl WriteBack {
    /// How many synchronous writes wait for a commit. Zero if any other call does.
    pub(in crate::content) fn waiting_writers(&self) -> usize {
        let has_others = self.syncs.iter().any(|it| it.of_all || it.is_mapped);
        if has_others { 0 } else { self.syncs.len() }
    }

    /// Requests a commit of the writes up to `target`, with an approximate mtime unless `data_only`.
    pub(in crate::content) fn want(&mut self, target: u64, data_only: bool) {
        self.wanted = self.wanted.max(target);
        if !data_only {
            self.timely = self.timely.max(target);
        }
    }

    /// Whether the last write was synced without its mtime, which may then lag by [`WRITE_BACK_AGE`].
    pub(in crate::content) const fn is_synced_without_mtime(&self) -> bool {
        self.timely < self.last_data_write && self.last_data_write <= self.data_synced
    }

    /// Requests a commit of all writes, with the exact mtime.
    pub(in crate::content) fn want_all(&mut self) {
        self.wanted = self.writes;
        self.exact = self.writes;
    }
}

/// One file.
#[derive(Debug, Default)]
pub(in crate::content) struct FileState {
    pub(in crate::content) opens: u32,
    /// The open handles that may write.
    pub(in crate::content) writers: u32,
    /// Its content was truncated away, and its writers have not all closed it yet.
    pub(in crate::content) rewritten: bool,
    /// When a handle was opened for writing, if nothing has been written or closed since.
    pub(in crate::content) opened_for_writing: Option<Instant>,
    /// Its inline content is counted in the cache's `idle_inline`.
    pub(in crate::content) is_inline_counted: bool,
    /// The response to the leader's latest question about writers, which is due when the last has closed the file.
    pub(in crate::content) close_report: Option<polyfs_schema::request::LeaseDone>,
    pub(in crate::content) lease: LeaseState,
    pub(in crate::content) content: Content,
    pub(in crate::content) pages: Pages,
    pub(in crate::content) own_writes: OwnWrites,
    pub(in crate::content) bases: super::bases::Bases,
    pub(in crate::content) back: WriteBack,
    pub(in crate::content) tail: Tail,
    pub(in crate::content) queue: VecDeque<ContentCall>,
    pub(in crate::content) reads: u32,
    /// The copies among those reads.
    pub(in crate::content) copies: u32,
    pub(in crate::content) job: Option<Job>,
    /// A partly applied call that waits to be repeated under a new lease.
    pub(in crate::content) partial_call: Option<CallId>,
    pub(in crate::content) idle_since: Instant,
    /// When a request for the file last made progress.
    pub(in crate::content) saved: Instant,
    /// A program on this mount has locked the file.
    pub(in crate::content) uses_locks: bool,
    /// The number of the last write that a released lock may have guarded; `None` until one is released.
    pub(in crate::content) last_unlocked_write: Option<u64>,
    /// Every process behind the uncommitted changes may keep the set-id bits.
    pub(in crate::content) keeps_set_id: bool,
    /// A write waits for the commit that sets the file's times back to the present.
    pub(in crate::content) is_redating: bool,
}

impl FileState {
    /// Whether a handle may write, or writes are uncommitted.
    pub(in crate::content) fn is_being_written(&self) -> bool {
        self.writers > 0 || self.has_bytes() || self.tail.is_open()
    }

    pub(in crate::content) fn take_close_report(
        &mut self,
    ) -> Option<polyfs_schema::request::LeaseDone> {
        let is_due = self.close_report.is_some() && !self.is_being_written();
        self.close_report.take_if(|_| is_due)
    }

    pub(in crate::content) fn opened(&mut self, flags: OpenFlags) {
        self.opens += 1;
        self.writers += u32::from(flags.write);
        self.own_writes.may_be_mapped |= flags.read && flags.write;
    }

    pub(in crate::content) fn closed(&mut self, flags: OpenFlags) {
        self.opens = self.opens.saturating_sub(1);
        self.writers = self.writers.saturating_sub(u32::from(flags.write));
        self.opened_for_writing.take_if(|_| flags.write);
        if self.writers == 0 {
            self.unmapped();
            (self.own_writes.may_be_mapped, self.own_writes.is_mapped) = (false, false);
            self.rewritten &= !flags.write;
        }
    }

    /// The weakest lease under which the kernel may cache pages. A file open for writing needs the exclusive one, because
    /// a mapping can dirty pages without notice.
    pub(in crate::content) fn min_lease(&self) -> LeaseKind {
        if self.writers > 0 {
            LeaseKind::Exclusive
        } else {
            LeaseKind::Shared
        }
    }

    /// Whether the held lease covers every call that the kernel can make. Otherwise waiting for an invalidation could
    /// deadlock: a call that waits for a lease keeps its pages locked.
    pub(in crate::content) fn serves_kernel(&self, now: Instant) -> bool {
        // Include calls whose handle has been closed.
        let needs = self.queue.iter().map(ContentCall::needs).max();
        let min_lease = needs.max(Some(self.min_lease()));
        let held = self.lease.held;
        held.is_some_and(|held| Some(held.kind) >= min_lease && now < held.until)
    }

    /// Whether a recall has stopped the calls that need `kind`.
    pub(in crate::content) fn is_leaving(&self, kind: LeaseKind) -> bool {
        self.lease.recall.is_some_and(|recall| {
            recall.stage == RecallStage::Draining
                && (recall.want == RecallKind::Release
                    || (recall.want == RecallKind::Share && kind == LeaseKind::Exclusive))
        })
    }

    /// Whether the lease may be used now for something that needs `kind`.
    pub(in crate::content) fn allows(&self, kind: LeaseKind, now: Instant) -> bool {
        !self.lease.mapping
            && self.lease.held.is_some_and(|held| {
                held.kind >= kind && (planted!("expired_lease_used") || now < held.until)
            })
    }

    /// The claim to reassert to a new leader (P8): a held or lapsed lease, or work that may be in flight under one.
    pub(in crate::content) fn hold(&self, ino: Ino, now: Instant) -> Option<Hold> {
        // The old leader may not have fenced a reported failure.
        let failed = self.lease.failed;
        let under_way = self.job.is_some() || self.reads > 0 || self.is_dirty() || failed;
        let held = self.lease.held.or(self.lease.lapsed);
        if held.is_none() && (!under_way || self.lease.stranded.is_some()) {
            return None;
        }
        let claim = Claim {
            serial: held.map(|held| held.serial).unwrap_or_default(),
            fence: self
                .content
                .attr
                .as_ref()
                .map(|attr| attr.fence)
                .unwrap_or_default(),
            lasts: held.is_some_and(|held| now < held.until),
        };
        let kind = held.map_or(LeaseKind::Exclusive, |held| held.kind);
        Some(Hold { ino, kind, claim })
    }

    /// Whether any data or timestamp is uncommitted.
    pub(in crate::content) fn is_dirty(&self) -> bool {
        self.back.writes > self.back.committed
    }

    /// Keeps the file dirty while its tail is open.
    pub(in crate::content) fn count_open_tail(&mut self) {
        if self.tail.is_open() && !self.is_dirty() {
            self.back.writes += 1;
        }
    }

    /// Whether the running job's append makes the latest mtime durable.
    pub(in crate::content) fn is_appending_mtime(&self) -> bool {
        let end = self.job.as_ref().and_then(|job| job.append);
        end.is_some_and(|end| end.mtime == self.content.mtime)
    }

    /// Whether reads and jobs must wait for the origins of borrowed chunks.
    pub(in crate::content) const fn lacks_bases(&self) -> bool {
        self.content.map.may_borrow() && !self.bases.is_complete()
    }

    /// Whether no work is queued or running.
    pub(in crate::content) fn is_idle(&self) -> bool {
        self.queue.is_empty()
            && self.reads == 0
            && self.job.is_none()
            && !self.is_dirty()
            && self.lease.acquiring.is_none()
            && self.lease.recall.is_none()
            && !self.lease.mapping
            && !self.bases.is_requested
            && self.back.syncs.is_empty()
    }

    /// Drops an unused lease instead of reasserting it. Returns whether it did.
    pub(in crate::content) fn drop_if_idle(&mut self) -> bool {
        let idle =
            self.opens == 0 && self.is_idle() && !self.may_have_unsaved() && !self.lease.failed;
        if idle {
            (self.lease.held, self.lease.lapsed) = (None, None);
        }
        idle
    }

    /// Whether the client or the kernel may hold uncommitted changes.
    pub(in crate::content) fn may_have_unsaved(&self) -> bool {
        self.is_dirty() || self.pages.mapped
    }

    /// The stage at which a recall starts, or continues after the lease expires.
    pub(in crate::content) fn recall_stage(&self, now: Instant, counted: LeaseKind) -> RecallStage {
        // Only the exclusive holder regains the lease at once. A shared holder would deadlock with the recaller.
        let alone = counted == LeaseKind::Exclusive;
        let regains = alone && self.pages.mapped && !self.lease.failed;
        if self.serves_kernel(now) {
            RecallStage::Invalidating
        } else if regains {
            RecallStage::Regaining
        } else {
            RecallStage::Draining
        }
    }

    /// Whether data, not just a timestamp, is uncommitted.
    pub(in crate::content) fn has_bytes(&self) -> bool {
        self.back.last_data_write > self.back.committed
    }

    /// Whether a program has seen an mtime that is too far ahead of the committed one.
    pub(in crate::content) fn owes_time(&self) -> bool {
        let only_time = self.is_dirty() && !self.has_bytes();
        let seen = self.committed_mtime() < Some(self.content.seen);
        only_time
            && seen
            && !self.times_within(TIMES_BEHIND)
            && !self.back.is_synced_without_mtime()
    }

    /// How far the committed mtime may lag after the next write-back.
    pub(in crate::content) fn times_behind(&self) -> Duration {
        if self.back.exact > self.back.committed {
            Duration::ZERO
        } else if self.back.timely > self.back.committed {
            self.times_behind_synced()
        } else {
            WRITE_BACK_AGE
        }
    }

    /// How far it may lag after fsync. Less if it has been observed, because programs poll mtime to detect changes.
    pub(in crate::content) fn times_behind_synced(&self) -> Duration {
        if self.committed_mtime() <= Some(self.content.seen) {
            TIMES_BEHIND
        } else {
            TIMES_BEHIND_UNSEEN
        }
    }

    /// Whether the committed mtime lags by at most `span`.
    pub(in crate::content) fn times_within(&self, span: Duration) -> bool {
        let (told, mtime) = (self.committed_mtime(), self.content.mtime);
        told.is_some_and(|told| told <= mtime && mtime <= told + span)
    }

    /// Whether the latest mtime is uncommitted.
    pub(in crate::content) fn is_behind(&self) -> bool {
        self.committed_mtime()
            .is_some_and(|told| told < self.content.mtime)
    }

    fn committed_mtime(&self) -> Option<Timestamp> {
        let appended = self.tail.end().map(|end| end.mtime);
        self.content.latest().map(|attr| attr.mtime).max(appended)
    }

    /// Bytes written and not committed, between two offsets, newest last.
    pub(in crate::content) fn overlay(&self, from: u64, to: u64) -> Vec<(u64, Bytes)> {
        let mut pieces = self.back.in_flight.within(from, to);
        pieces.extend(self.back.dirty.within(from, to));
        pieces
    }

    /// Whether another mount has changed the content since this one last held the lease.
    pub(in crate::content) fn changed_elsewhere(&self, grant: &Grant) -> bool {
        let stranded = self.lease.stranded.as_ref();
        let unknown = stranded.and_then(|it| it.unknown.as_ref());
        let sets_attr = stranded.is_some_and(|it| it.sets_attr);
        grant.content != self.content.number
            && !unknown.is_some_and(|op| self.content.is_followed_by(op, sets_attr, grant))
    }

    /// Whether the file is closed and its dirty data replaces no byte that another mount can have read.
    pub(in crate::content) fn is_finished_append(&self) -> bool {
        let start = self.back.dirty.pieces().next().map(|(offset, _)| offset);
        self.opens == 0
            && !self.content.is_emptied
            && start >= self.content.attr.as_ref().map(|attr| attr.size)
    }

    /// Whether pages that the kernel writes back were dirtied under a lease that this mount never returned.
    pub(in crate::content) fn owns_mapped_pages(&self) -> bool {
        let last = self.lease.held.or(self.lease.lapsed);
        let was_exclusive = last.is_some_and(|held| held.kind == LeaseKind::Exclusive);
        self.pages.mapped && (was_exclusive || self.lease.stranded.is_some())
    }

    /// Records that the kernel may cache pages, which a writer could dirty.
    pub(in crate::content) fn has_pages(&mut self) {
        self.pages.refilled = true;
        self.pages.mapped |= self.writers > 0;
    }

    /// Records a read. A page is read or written before a mapping can dirty it.
    pub(in crate::content) fn reads_pages(&mut self, from: u64, to: u64) {
        self.has_pages();
        let pages = [from, to].map(|at| at % PAGE_BYTES as u64) == [0, 0];
        if self.writers > 0 && pages {
            let (first, last) = self.pages.touched.unwrap_or((from, to));
            self.pages.touched = Some((first.min(from), last.max(to)));
        }
    }

    /// A read has completed.
    pub(in crate::content) fn pages_read(&mut self, now: Instant) {
        if let Some(DelayedInvalidation { since, until }) = &mut self.pages.delayed {
            *until = (*until).min(now + now.since(*since).min(COPY_AWAITED));
        }
    }

    /// The last writer has closed the file, so the kernel has written back all mapped pages.
    fn unmapped(&mut self) {
        self.pages.mapped = false;
        self.pages.touched = None;
        self.pages.overtaken = false;
    }

    /// Whether the cached content is valid.
    pub(in crate::content) fn shows(&self, now: Instant) -> bool {
        let leaves = |recall: Recalling| recall.want != RecallKind::Flush;
        self.allows(self.min_lease(), now) && !self.lease.recall.is_some_and(leaves)
    }
}

/// The kernel's pages of one file.
#[derive(Clone, Copy, Debug, Default)]
pub(in crate::content) struct Pages {
    /// Identifies a period in which only this mount changed the content.
    pub(in crate::content) generation: u64,
    /// The pages are known to be of this generation.
    pub(in crate::content) proven: bool,
    /// Unacknowledged invalidations.
    pub(in crate::content) dropping: u32,
    /// An invalidation that has not been sent yet.
    pub(in crate::content) delayed: Option<DelayedInvalidation>,
    /// Reads completed during the invalidation, so pages may remain.
    pub(in crate::content) refilled: bool,
    /// How often the current recall has repeated its invalidation.
    pub(in crate::content) refills: u32,
    /// A mapping may have dirtied pages that the kernel has not written back.
    pub(in crate::content) mapped: bool,
    /// The range that writers have read. Holes in it may now hold mapped data.
    pub(in crate::content) touched: Option<(u64, u64)>,
    /// Another mount may have changed the content, so mapped pages must not be written back.
    pub(in crate::content) overtaken: bool,
    /// The file is open, and its pages may be of an earlier generation.
    pub(in crate::content) stale: bool,
    /// When the kernel was last given a changed mtime. No invalidation may make it ignore that reply.
    pub(in crate::content) told_stale: Option<Instant>,
}

/// An immediate invalidation would take a page before the reader has copied it, and the read would repeat forever. The
/// delay lets the operation that requested the lease finish (P8).
#[derive(Clone, Copy, Debug)]
pub(in crate::content) struct DelayedInvalidation {
    pub(in crate::content) since: Instant,
    pub(in crate::content) until: Instant,
}

/// When data that became dirty at `since` is written back: after [`WRITE_BACK_AGE`], or up to [`WAKE_GRID`] earlier.
pub(in crate::content) fn write_back_due(since: Instant) -> Instant {
    let latest = since + WRITE_BACK_AGE;
    let grid = u64::try_from(WAKE_GRID.as_nanos()).expect("a short span");
    Instant(latest.0 / grid * grid)
}
