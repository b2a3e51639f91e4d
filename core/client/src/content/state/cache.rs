//! The content cache's state: files in use, open handles and unreported write errors.

use alloc::boxed::Box;
use alloc::collections::VecDeque;
use alloc::vec::Vec;

use polyfs_collections::{SortedMap, SortedSet};
use polyfs_schema::attr::{Attr, without_set_id};
use polyfs_schema::error::FsError;
use polyfs_schema::ids::Fence;
use polyfs_schema::limits::SHORT_BYTES_MAX;
use polyfs_schema::place::{Ino, Place, Places};
use polyfs_schema::request::{DataOp, LeaseKind};
use polyfs_schema::time::Instant;
use polyfs_schema::vfs::{Handle, LockOwner, OpenFlags, Outcome};
use polyfs_schema::volume::Setting;

use super::file::{FileState, SyncWaiter};
use super::handle_table::HandleTable;
use super::idle_inline::IdleInline;
use super::unsaved::UnsavedTracker;
use crate::content::calls::queued::ContentCall;
use crate::content::leases::leader_table::Leaders;
use crate::content::reads::disk_lookups::DiskLookups;
use crate::content::reads::pending_read::PendingRead;
use crate::content::reads::positions::ConfirmedPositions;
use crate::content::reads::prefetch_state::{Head, PrefetchState};
use crate::content::write_back::copy_pace::CopyPacer;
use crate::env::Env;
use crate::ids::TaskId;
use crate::metadata::cache::MetadataCache;
use crate::port::{CallId, MessageId};
use crate::routing::Route;
use crate::tasks::Tasks;

/// The most files whose unreported write errors are kept for later opens. Many times the size of a deferred queue.
const UNREPORTED_MAX: usize = 1 << 16;
/// Stands for the whole deferred queue among unsaved files and their errors, so that its loss outlives the worker.
pub const DEFERRED_QUEUE: Ino = Ino(0);
/// Files with lost writes that are remembered for rename.
const INCOMPLETE_MAX: usize = 1 << 16;
/// The unit of `st_blocks`.
const BLOCK: u64 = 512;

/// An open file or directory.
#[derive(Clone, Copy, Debug)]
pub(in crate::content) struct OpenHandle {
    pub(in crate::content) ino: Ino,
    pub(in crate::content) flags: OpenFlags,
    pub(in crate::content) directory: bool,
    /// The file's locks were lost while it was open, so another mount may have locked and changed it (P8).
    pub(in crate::content) revoked: bool,
    /// The file's page generation at open.
    pub(in crate::content) generation: u64,
    /// A write-back error that fsync(2) returns once.
    pub(in crate::content) error: Option<FsError>,
    /// The same for close(2). It is separate because a child process may close an inherited descriptor.
    pub(in crate::content) error_at_close: Option<FsError>,
    /// A write-back failed with ENOSPC or EDQUOT, and no write(2) has returned that yet.
    pub(in crate::content) out_of_space: bool,
}

pub(super) const fn is_out_of_space(error: FsError) -> bool {
    matches!(error, FsError::NoSpace | FsError::QuotaExceeded)
}

/// When deferred content committed. A speculative lease that was requested earlier may describe an empty file.
#[derive(Debug, Default)]
pub(in crate::content) struct DeferredCommits {
    recent: SortedMap<Ino, MessageId>,
    /// Stands for all commits that are no longer listed.
    older: Option<MessageId>,
}

impl DeferredCommits {
    const RECENT_MAX: usize = 4096;

    pub(in crate::content) fn record(&mut self, ino: Ino, last: MessageId) {
        if self.recent.len() >= Self::RECENT_MAX {
            self.recent.clear();
            self.older = Some(last);
        }
        self.recent.insert(ino, last);
    }

    pub(in crate::content) fn may_follow(&self, ino: Ino, request: MessageId) -> bool {
        Some(request) <= self.recent.get(&ino).copied().or(self.older)
    }
}

/// All files in use.
#[derive(Debug, Default)]
pub(crate) struct ContentCache {
    /// Boxed, because a walk leaves thousands of idle files in leaves that are partly empty.
    pub(in crate::content) by_ino: SortedMap<Ino, Box<FileState>>,
    /// The content number and fence of files whose state was dropped, and whose pages the kernel may still have.
    pub(in crate::content) idle_pages: SortedMap<Ino, (u64, Fence)>,
    /// Until then, writes leave future times as they are, because a region did not set them back.
    pub(in crate::content) redate_after: Instant,
    pub(in crate::content) handles: HandleTable,
    pub(in crate::content) reads: SortedMap<u64, PendingRead>,
    pub(crate) positions: ConfirmedPositions,
    pub(in crate::content) leaders: Leaders,
    pub(in crate::content) prefetch: PrefetchState,
    pub(in crate::content) idle_inline: IdleInline,
    pub(crate) disk: DiskLookups,
    pub(in crate::content) barriers: Barriers,
    /// close(2) of a descriptor that writes always waits for write-back, and for the deferred queue.
    pub(in crate::content) sync_on_close: bool,
    /// The last file that was closed with only its mtime uncommitted.
    pub(in crate::content) closed_with_mtime: Option<Ino>,
    /// Files with writers that wait for memory.
    pub(in crate::content) stalled: SortedSet<Ino>,
    /// Write errors that no fsync(2) has reported. New handles inherit them.
    pub(in crate::content) unreported: SortedMap<Ino, FsError>,
    /// Unlinked inodes that are being reported as closed, and must not be opened again.
    pub(in crate::content) reporting_orphans: SortedSet<Ino>,
    /// Opens that wait for such a report to end.
    pub(in crate::content) parked_opens: Vec<(CallId, Ino, OpenFlags)>,
    pub(in crate::content) dirty_bytes: usize,
    /// Counts local writes and truncations.
    pub(in crate::content) writes: u64,
    /// When write-back last made progress.
    pub(in crate::content) saved: Instant,
    pub(crate) copy_pacer: CopyPacer,
    /// When the open requests were last scanned for progress.
    pub(in crate::content) refreshed: Instant,
    /// Running lookups of `security.capability`.
    pub(in crate::content) capabilities: SortedMap<CallId, Ino>,
    pub(in crate::content) closes: VecDeque<Close>,
    pub(in crate::content) unsaved: UnsavedTracker,
    /// Inodes with uncommitted deferred changes.
    pub(in crate::content) deferred: SortedSet<Ino>,
    pub(in crate::content) deferred_commits: DeferredCommits,
    pub(in crate::content) last: u64,
}

impl ContentCache {
    /// Records that a program waits for a file's unsaved writes.
    pub(in crate::content) fn note_awaited(&mut self, ino: Ino, now: Instant) {
        let back = &self.file(ino).back;
        if (1..=SHORT_BYTES_MAX).contains(&(back.dirty.len() + back.in_flight.len())) {
            self.copy_pacer.note_commit(now);
        }
    }

    pub(in crate::content) const fn fresh(&mut self) -> u64 {
        self.last += 1;
        self.last
    }

    /// The files in a range of places.
    pub(in crate::content) fn at(
        &self,
        places: Places,
    ) -> impl Iterator<Item = (&Ino, &FileState)> {
        let from = self.by_ino.range(Ino::new(Place(places.start), 0)..);
        from.take_while(move |(ino, _)| places.contains(ino.place()))
            .map(|(ino, file)| (ino, &**file))
    }

    pub(in crate::content) fn at_mut(
        &mut self,
        places: Places,
    ) -> impl Iterator<Item = (&Ino, &mut FileState)> {
        let from = self.by_ino.range_mut(Ino::new(Place(places.start), 0)..);
        from.take_while(move |(ino, _)| places.contains(ino.place()))
            .map(|(ino, file)| (ino, &mut **file))
    }

    /// A request for the file made progress at that time.
    pub(crate) fn note_progress(&mut self, ino: Ino, at: Instant) {
        if let Some(file) = self.by_ino.get_mut(&ino) {
            file.saved = file.saved.max(at);
            if file.is_dirty() {
                self.saved = self.saved.max(at);
            }
        }
    }

    /// An operation on the file's chunks has ended. Later reads of its ranges need a replica that has applied it.
    pub(crate) fn note_data_write(
        &mut self,
        ino: Ino,
        op_and_len: (&DataOp, usize),
        route: Option<&Route>,
        last: MessageId,
    ) {
        if let Some(file) = self.by_ino.get_mut(&ino) {
            file.content.positions.record(op_and_len, route, last);
        }
    }

    /// Frees a file's prefetched bytes.
    pub(in crate::content) fn drop_head(&mut self, ino: Ino) {
        if let Some(file) = self.by_ino.get_mut(&ino) {
            file.content.head = Head::Absent;
        }
    }

    /// Records lost writes for all open handles and, until one of them calls fsync, for later ones.
    pub(in crate::content) fn lost_bytes(&mut self, ino: Ino, error: FsError) {
        self.barriers.record_loss(ino);
        self.unsaved.touch(ino);
        self.handles.update(ino, |_, opened| {
            opened.error.get_or_insert(error);
            if opened.flags.write {
                opened.error_at_close.get_or_insert(error);
                opened.out_of_space |= is_out_of_space(error);
            }
        });
        // A file whose creation was lost is never opened again, so a full table must make room.
        if self.unreported.len() >= UNREPORTED_MAX {
            self.unreported.pop_last();
        }
        self.unreported.entry(ino).or_insert(error);
    }

    /// The files with an error that a later call will report, possibly repeated.
    pub(crate) fn failed_files(&self) -> impl Iterator<Item = Ino> {
        let has_failed = |it: &&OpenHandle| it.revoked || it.error.or(it.error_at_close).is_some();
        let open = self.handles.iter().map(|(_, it)| it);
        let open = open.filter(has_failed).map(|it| &it.ino);
        open.chain(self.unreported.keys())
            .chain(self.barriers.incomplete.iter())
            .copied()
    }

    pub(crate) fn next_close(&mut self) -> Option<Close> {
        self.closes.pop_front()
    }

    pub(crate) fn take_barriers(&mut self) -> SortedMap<TaskId, Barrier> {
        core::mem::take(&mut self.barriers.waiting)
    }

    /// The outcome of this lookup of `security.capability` is to be cached.
    pub(crate) fn watch_capability(&mut self, id: CallId, ino: Ino) {
        self.capabilities.insert(id, ino);
    }

    /// How often this mount has had to discard buffered writes.
    pub(crate) const fn write_losses(&self) -> u64 {
        self.barriers.losses
    }

    /// Whether the inode is known to have no `security.capability` (P11).
    pub(crate) fn has_no_capability(&self, env: &Env, ino: Ino) -> bool {
        self.by_ino.get(&ino).is_some_and(|file| {
            // A write removes it; any other change of the inode may have set it.
            let (content, change) = (&file.content, file.content.latest().map(|attr| attr.change));
            let is_absent = content.no_capability.is_some()
                && [content.no_capability, Some(content.number)].contains(&change);
            (is_absent || file.is_dirty()) && file.allows(LeaseKind::Shared, env.now.mono)
        })
    }

    /// Caches the absence of `security.capability` while a lease is held.
    pub(crate) fn note_capability(&mut self, ino: Ino, none: bool) {
        if let Some(file) = self.by_ino.get_mut(&ino) {
            file.content.no_capability = file
                .content
                .latest()
                .map(|attr| attr.change)
                .filter(|_| none && file.lease.held.is_some());
        }
    }

    pub(crate) fn forget_leaders(&mut self) {
        self.leaders = Leaders::default();
    }

    /// Drops a lease that ended with the session. Returns whether the file's job must be given up.
    pub(crate) fn lose_lease(&mut self, ino: Ino) -> bool {
        let file = self.file(ino);
        (file.lease.held, file.lease.lapsed, file.lease.recall) = (None, None, None);
        file.job.is_some() && file.lease.stranded.is_some()
    }

    /// The report has ended; the leader now refuses to open these inodes.
    pub(crate) fn orphans_reported(&mut self, inos: &[Ino]) {
        for ino in inos {
            self.reporting_orphans.remove(ino);
        }
    }

    pub(crate) fn is_being_reported(&self, ino: Ino) -> bool {
        self.reporting_orphans.contains(&ino)
    }

    /// Whether a descriptor of a file is open here.
    pub(crate) fn has_open(&self, ino: Ino) -> bool {
        let file = self.by_ino.get(&ino);
        file.is_some_and(|file| file.opens > 0)
    }

    /// Whether an inode is open here.
    pub(crate) fn is_open(&self, tasks: &Tasks, ino: Ino) -> bool {
        let used = self
            .by_ino
            .get(&ino)
            .is_some_and(|file| file.opens > 0 || !file.is_idle());
        used || tasks.opens_this(ino) || self.handles.of(ino).any(|it| it.directory)
    }

    /// Checks that a handle permits a read or write.
    pub(in crate::content) fn check_access(
        &self,
        handle: Handle,
        ino: Ino,
        write: bool,
    ) -> Result<(), FsError> {
        let opened = self
            .handles
            .get(handle)
            .filter(|opened| opened.ino == ino && !opened.directory)
            .ok_or(FsError::BadHandle)?;
        if opened.revoked {
            return Err(FsError::Io);
        }
        let allows = if write {
            opened.flags.write
        } else {
            opened.flags.read || opened.flags.write
        };
        allows.then_some(()).ok_or(FsError::BadHandle)
    }

    /// Whether locks on a handle's file were lost since it was opened.
    pub(in crate::content) fn is_revoked(&self, by: Option<Handle>) -> bool {
        let opened = by.and_then(|by| self.handles.get(by));
        opened.is_some_and(|opened| opened.revoked)
    }

    /// Fails all further I/O through the handles of a file whose locks were lost: their holders assume exclusive access.
    pub(crate) fn revoke_handles(&mut self, ino: Ino) {
        self.handles.update(ino, |_, opened| opened.revoked = true);
        // Without a lease, no write-back starts when the job ends.
        let lease = &mut self.file(ino).lease;
        (lease.held, lease.lapsed, lease.recall) = (None, None, None);
    }

    /// Takes the pending write-back error of one handle, or of all the file's handles if `by` is `None`.
    pub(in crate::content) fn take_error(
        &mut self,
        ino: Ino,
        by: Option<Handle>,
    ) -> Option<FsError> {
        let mut error = None;
        self.handles.update(ino, |handle, opened| {
            if by.is_none_or(|by| by == handle) {
                error = opened.error.take().or(error);
            }
        });
        if error.is_some() {
            self.unreported.remove(&ino);
            self.unsaved.touch(ino);
            self.barriers.take_loss(ino);
        }
        error
    }

    /// The same for a directory handle of a crashed worker, which has no state here.
    pub(in crate::content) fn take_inherited_error(
        &mut self,
        ino: Ino,
        by: Handle,
    ) -> Option<FsError> {
        if self.handles.get(by).is_some() {
            return None;
        }
        let error = self.unreported.remove(&ino)?;
        self.unsaved.touch(ino);
        self.barriers.take_loss(ino);
        Some(error)
    }

    /// Makes close(2) of every descriptor that writes wait until its file is durable.
    pub(crate) const fn set_sync_on_close(&mut self, enabled: bool) {
        self.sync_on_close = enabled;
    }

    /// Fails one write(2) after each refusal for lack of space, unless fsync has reported it. Otherwise a program that writes
    /// until it gets an error would never stop.
    pub(in crate::content) fn check_space(&mut self, handle: Handle) -> Result<(), FsError> {
        let Some(opened) = self.handles.get_mut(handle) else {
            return Ok(());
        };
        let is_due = core::mem::take(&mut opened.out_of_space);
        opened.error.filter(|_| is_due).map_or(Ok(()), Err)
    }

    /// Takes the error that close(2) has yet to report.
    pub(in crate::content) fn take_error_at_close(&mut self, handle: Handle) -> Option<FsError> {
        let opened = self.handles.get_mut(handle)?;
        opened.error_at_close.take()
    }

    /// Merges local writes into attributes: uncommitted ones, and those committed since the region read them.
    pub(in crate::content) fn with_dirty(&self, env: &Env, mut attr: Attr) -> Attr {
        if let Some(file) = self.changed_here(env, &attr) {
            // After a loss, only the timestamp may remain dirty.
            if file.has_bytes() || file.content.number > attr.change {
                attr.size = file.content.size;
            }
            if file.has_bytes() && file.content.is_emptied {
                attr.allocated = 0;
            }
            let appended = file.tail.end().map_or(0, |end| end.size);
            attr.size = attr.size.max(appended);
            let committed = file.content.latest().map_or(0, |it| it.size);
            // Sparse-aware copy tools treat a file without blocks as one hole.
            let unsaved = file.back.dirty.len() + file.back.in_flight.len();
            let unsaved = u64::try_from(unsaved).expect("a length fits u64");
            let unsaved = unsaved + appended.saturating_sub(committed);
            let estimate = attr.allocated.saturating_add(unsaved).min(attr.size);
            attr.allocated = attr.allocated.max(estimate.next_multiple_of(BLOCK));
            // An explicitly set future mtime ends with the next write.
            let is_set = attr.mtime > attr.ctime;
            attr.mtime = attr.mtime.max(file.content.mtime);
            if is_set {
                attr.mtime = file.content.mtime;
            }
            attr.ctime = attr.ctime.max(file.content.mtime);
            if !file.keeps_set_id {
                attr.mode = without_set_id(attr.kind, attr.mode);
            }
        }
        attr
    }

    /// The file, if this mount knows of later changes of its content than these attributes show.
    fn changed_here(&self, env: &Env, attr: &Attr) -> Option<&FileState> {
        let file = self.by_ino.get(&attr.ino)?;
        // What was written under a lease that was taken over is saved only if the file has not changed since (P8).
        let known = file.content.attr.as_ref();
        let is_fenced = known
            .is_some_and(|known| known.fence < attr.fence && known.change < attr.change)
            && !file.allows(LeaseKind::Shared, env.now.mono)
            // On an exclusive volume the change is this mount's own, and only its response was lost.
            && !env.volume_settings.has(Setting::Exclusive);
        (file.is_dirty() && !is_fenced || file.content.number > attr.change).then_some(file)
    }

    /// Whether attributes get this mount's uncommitted writes merged in, and no other mount can write.
    pub(crate) fn is_sole_writer(&self, ino: Ino, now: Instant) -> bool {
        let file = self.by_ino.get(&ino);
        file.is_some_and(|file| file.is_dirty() && file.allows(LeaseKind::Exclusive, now))
    }

    /// The number of local content changes so far.
    pub(crate) const fn write_count(&self) -> u64 {
        self.writes
    }

    /// Whether the attributes need merging with local writes, and a write has happened since [`Self::write_count`] was
    /// `writes`.
    pub(crate) fn raced_with_write(&self, env: &Env, attr: &Attr, writes: u64) -> bool {
        self.writes != writes && self.changed_here(env, attr).is_some()
    }

    pub(crate) fn used_files(&self) -> Vec<Ino> {
        self.by_ino.keys().copied().collect()
    }

    /// The last progress of files with unsaved writes from before the unmount, if there are any.
    pub(crate) fn owed_progress(&self) -> Option<Instant> {
        let files = self.by_ino.values();
        let owing = files.filter(|file| file.back.committed < file.back.owed);
        owing.map(|file| file.saved).max()
    }

    /// When write-back last made progress.
    pub(crate) const fn last_commit(&self) -> Instant {
        self.saved
    }

    pub(crate) fn is_idle(&self) -> bool {
        self.prefetch.is_idle() && self.by_ino.values().all(|file| file.is_idle())
    }

    /// Whether the inode of any file may lack the size of acknowledged appends.
    pub(crate) fn has_open_tails(&self) -> bool {
        self.by_ino.values().any(|file| file.tail.is_open())
    }

    /// A program on this mount coordinates access to the file with locks.
    pub(crate) fn note_lock_use(&mut self, ino: Ino) {
        if let Some(file) = self.by_ino.get_mut(&ino) {
            file.uses_locks = true;
        }
    }

    /// A lock on the file is being released or weakened. It may have guarded the writes so far.
    pub(crate) fn note_unlock(&mut self, ino: Ino) {
        if let Some(file) = self.by_ino.get_mut(&ino) {
            file.last_unlocked_write = Some(file.back.last_data_write);
        }
    }

    /// The paths of files with buffered writes, relative to the mount point.
    pub(crate) fn unsaved_paths(
        &self,
        metadata: &MetadataCache,
        mut inos: SortedSet<Ino>,
    ) -> Vec<Vec<u8>> {
        let unsaved = self.by_ino.iter().filter(|(_, file)| file.has_bytes());
        inos.extend(unsaved.map(|(ino, _)| ino).chain(&self.deferred).copied());
        inos.into_iter()
            .map(|ino| metadata.hints.paths.of(ino))
            .collect()
    }

    /// The size of a file in use as this mount last knew it, buffered writes included.
    pub(crate) fn cached_size(&self, ino: Ino) -> Option<u64> {
        Some(self.by_ino.get(&ino)?.content.size)
    }

    pub(crate) fn cached_attr(&self, ino: Ino) -> Option<&Attr> {
        self.by_ino.get(&ino)?.content.latest()
    }

    /// Records attributes that are returned to a call.
    pub(in crate::content) fn note_shown(&mut self, attr: &Attr) {
        if let Some(file) = self.by_ino.get_mut(&attr.ino)
            && file.content.shown.as_ref().map(|shown| shown.change) < Some(attr.change)
        {
            file.content.shown = Some(attr.clone());
        }
    }

    /// A file's state, created on demand.
    pub(in crate::content) fn file(&mut self, ino: Ino) -> &mut FileState {
        self.by_ino.entry(ino).or_default()
    }

    /// Takes a file's queued calls and running reads. Late responses to them are ignored.
    pub(in crate::content) fn take_calls(&mut self, ino: Ino) -> Vec<ContentCall> {
        let of_file = |_: &u64, reading: &mut PendingRead| reading.ino == ino;
        let reads = self.reads.remove_if(.., of_file);
        let mut calls: Vec<ContentCall> = reads.map(|(_, reading)| reading.call).collect();
        let file = self.file(ino);
        file.reads = file.copies;
        calls.extend(file.queue.drain(..));
        calls
    }

    /// The last progress of what a file's queued calls wait for: its own requests, or whatever fills the buffer.
    pub(in crate::content) fn last_saved(&self, ino: Ino) -> Instant {
        let own = self.by_ino[&ino].saved;
        match self.stalled.contains(&ino) {
            true => own.max(self.saved),
            false => own,
        }
    }

    pub(in crate::content) fn take_waiter(
        &mut self,
        matches: impl Fn(&SyncWaiter) -> bool,
    ) -> Option<(Ino, SyncWaiter)> {
        self.by_ino.iter_mut().find_map(|(ino, file)| {
            let at = file.back.syncs.iter().position(&matches)?;
            Some((*ino, file.back.syncs.remove(at)))
        })
    }

    pub(crate) fn start_handles_at(&mut self, floor: u64) {
        self.last = self.last.max(floor);
    }

    /// Records writes that a crashed predecessor lost.
    pub(crate) fn mark_lost(&mut self, ino: Ino) {
        self.lost_bytes(ino, FsError::Io);
    }

    pub(crate) fn track_unsaved(&mut self) {
        let known = self.by_ino.keys().chain(self.unreported.keys());
        self.unsaved.enable(known.copied());
    }

    /// `is_exposed` tells whether a crash would lose what the deferred layer has of an inode.
    pub(crate) fn poll_unsaved(&mut self, is_exposed: impl Fn(Ino) -> bool) -> Option<(Ino, bool)> {
        self.unsaved.poll(|ino| {
            let is_deferred = self.deferred.contains(&ino)
                || (ino == DEFERRED_QUEUE && !self.deferred.is_empty());
            self.by_ino.get(&ino).is_some_and(|file| file.has_bytes())
                || (is_deferred && is_exposed(ino))
                || self.unreported.contains_key(&ino)
        })
    }
}

/// A close(2) that has finished waiting for write-back. The call layer releases its owner's locks, then replies.
#[derive(Debug)]
pub(crate) struct Close {
    pub(crate) id: CallId,
    pub(crate) ino: Ino,
    pub(crate) owner: LockOwner,
    pub(crate) outcome: Outcome,
}

#[derive(Debug, Default)]
pub(crate) struct Barrier {
    /// Files whose dirty pages the kernel is still writing out.
    pub(in crate::content) mapped: Vec<Ino>,
    /// How many writes of each file must be committed.
    pub(in crate::content) targets: Vec<(Ino, u64)>,
    /// It also waits for deferred mtimes.
    pub(in crate::content) with_times: bool,
    /// The barrier fails if one of these has lost writes.
    pub(in crate::content) must_be_complete: Vec<Ino>,
    /// When its timer fires.
    pub(in crate::content) wake: Instant,
}

/// Waiting barriers, and the losses that they report.
#[derive(Debug, Default)]
pub(in crate::content) struct Barriers {
    pub(in crate::content) waiting: SortedMap<TaskId, Barrier>,
    /// Files with lost writes that neither fsync nor rename has reported.
    pub(super) incomplete: SortedSet<Ino>,
    pub(super) losses: u64,
}

impl Barriers {
    pub(in crate::content) fn record_loss(&mut self, ino: Ino) {
        if self.incomplete.len() >= INCOMPLETE_MAX {
            self.incomplete.pop_first();
        }
        self.incomplete.insert(ino);
        self.losses += 1;
    }

    /// Whether the file had an unreported loss.
    pub(in crate::content) fn take_loss(&mut self, ino: Ino) -> bool {
        self.incomplete.remove(&ino)
    }
}
