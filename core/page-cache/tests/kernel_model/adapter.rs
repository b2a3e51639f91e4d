//! Connects the kernel's requests, the state machine and the client. Each hop takes a random time.

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::ops::Range;

use polyfs_page_cache::{
    Access, Action, Caller, Config, Event, JobId, OpenMode, Outcome, PageCache, Permit, Report,
    RequestId, Rollback,
};
use polyfs_schema::place::Ino;
use polyfs_schema::time::Instant;
use polyfs_schema::vfs::Handle;

use crate::client::{Change, within};
use crate::file::REQUEST_BYTES;
use crate::inode::{Attributes, Linux};
use crate::marks::{Mark, Race};
use crate::pages::PAGE_BYTES;
use crate::workloads::WRITERS;
use crate::world::World;

const INO: Ino = Ino(2);
/// The kernel's flusher, or the mount itself.
pub(crate) const NO_CALLER: Caller = Caller {
    thread: 0,
    handle: None,
};

/// A thread of the mount that uses the mount.
const OWN_CALLER: Caller = Caller {
    thread: u32::MAX,
    ..NO_CALLER
};

pub(crate) struct Adapter {
    machine: RefCell<PageCache<u64>>,
    /// Each with the number of truncations that had arrived when it was given.
    permits: RefCell<BTreeMap<u64, (Permit, u64)>>,
    truncations: Cell<u64>,
    /// A truncation has arrived since the latest permit to be used was given.
    pub(crate) is_reply_overtaken: Cell<bool>,
}

impl Adapter {
    pub(crate) fn new(linux: Linux) -> Self {
        let config = Config {
            page_bytes: PAGE_BYTES,
            request_bytes: REQUEST_BYTES,
            flushes_before_direct_io: linux > Linux::V6_1,
            awaits_write_back: linux >= Linux::V7_3,
            waiting_writes_max: usize::MAX,
        };
        let mut machine = PageCache::new(config);
        machine.set_write_back_zeroes(linux >= Linux::V7_3);
        Self {
            machine: RefCell::new(machine),
            permits: RefCell::default(),
            truncations: Cell::new(0),
            is_reply_overtaken: Cell::new(false),
        }
    }
}

impl World {
    pub(crate) fn dispatch(&self, mut event: Event<u64>) {
        if let Event::Begin(_, caller, ..) | Event::Report(caller, ..) = &mut event {
            *caller = self.seen(*caller);
        }
        let (now, content) = (self.tasks.now(), || Some(self.client.borrow().known));
        self.trace(format_args!("  {event:?}"));
        let is_truncation = matches!(event, Event::Begin(_, _, Access::Truncate(_), _));
        let truncations = self.adapter.truncations.get() + u64::from(is_truncation);
        self.adapter.truncations.set(truncations);
        let actions = self
            .adapter
            .machine
            .borrow_mut()
            .handle(now, INO, content, event);
        for action in actions {
            self.trace(format_args!("    -> {action:?}"));
            self.spawn("action", async move |world| {
                world.perform(action, truncations).await
            });
        }
        if self.adapter.machine.borrow_mut().poll_inode_lock(INO) {
            self.spawn("inode lock", async |world| world.lock_inode().await);
        }
    }

    /// A caller as its requests show it.
    fn seen(&self, mut caller: Caller) -> Caller {
        if self.hides_callers && caller != OWN_CALLER {
            caller.thread = 0;
        }
        caller
    }

    /// removexattr(2) through the mount itself.
    async fn lock_inode(&self) {
        if self.tasks.one_in(4) {
            // The mount finds the file by its path, and makes the kernel ignore the LOOKUP.
            self.inode.invalidate_attributes();
        }
        self.tasks.lock(&self.inode.lock).await;
        self.mark_if(true, Mark::InodeLocked);
        self.permit(|token| Event::Report(OWN_CALLER, Report::InodeLocked, token))
            .await;
        self.tasks.pause().await;
        self.inode.lock.set(false);
        self.tasks.pause().await;
        self.dispatch(Event::InodeUnlocked);
    }

    /// Fires the machine's timer if it is due, and returns the next.
    pub(crate) fn tick(&self) -> Option<Instant> {
        let next = || Some(self.adapter.machine.borrow().poll_timeout()?.0);
        if next()? <= self.tasks.now() {
            self.dispatch(Event::Tick);
        }
        next()
    }

    async fn perform(&self, action: Action<u64>, truncations: u64) {
        let event = match action {
            Action::Resume(token, permit) => {
                self.adapter
                    .permits
                    .borrow_mut()
                    .insert(token, (permit, truncations));
                return;
            }
            Action::Purged { is_empty, .. } => return self.on_purged(is_empty),
            Action::DropPages {
                job,
                ranges,
                tail,
                readers,
                drains,
            } => {
                self.drop_pages(job, ranges, tail, &readers).await;
                self.await_threads(&readers).await;
                if drains {
                    self.drain_write_backs().await;
                }
                Event::Dropped(job)
            }
            Action::RaiseSize(size) => {
                self.notify_store(size);
                Event::Raised
            }
            Action::Refresh => {
                let size = self.getattr(OWN_CALLER, Report::Refresh).await;
                self.tasks.pause().await;
                self.mark_if(self.inode.size.get() > size, Mark::RefreshIgnored);
                Event::Refreshed(Some(self.inode.size.get()))
            }
            Action::Measure(_) => {
                self.mark_if(
                    self.inode.truncated_to.get().is_some(),
                    Mark::TruncationAwaited,
                );
                Event::Measured(Some(self.inode.size.get()))
            }
            Action::Poll => {
                self.client.borrow_mut().stat();
                Event::Polled
            }
        };
        self.tasks.pause().await;
        self.dispatch(event);
    }

    async fn await_threads(&self, threads: &[u32]) {
        for &thread in threads {
            self.mark_if(self.mapping.is_copying(thread), Mark::ReaderAwaited);
            self.tasks.until(|| !self.mapping.is_copying(thread)).await;
        }
    }

    async fn drop_pages(
        &self,
        job: JobId,
        ranges: Vec<Range<u64>>,
        tail: Option<Range<u64>>,
        readers: &[u32],
    ) {
        for range in ranges {
            self.notify_invalidate(range).await;
        }
        if let Some(tail) = tail {
            let is_locked = self.mapping.is_locked_for_write(tail.start);
            self.mark_if(is_locked, Mark::TailLocked);
            if is_locked {
                self.await_threads(readers).await;
                self.dispatch(Event::Stalled(job));
            }
            self.notify_invalidate(tail).await;
        }
    }

    async fn permit(&self, event: impl FnOnce(u64) -> Event<u64>) -> Permit {
        let (token, permits) = (self.next_id(), &self.adapter.permits);
        let event = event(token);
        // The kernel's side has delayed a write-back.
        if !matches!(event, Event::Begin(_, _, Access::WriteBack(_), _)) {
            self.tasks.pause().await;
        }
        self.dispatch(event);
        self.tasks
            .until(|| permits.borrow().contains_key(&token))
            .await;
        let (permit, truncations) = permits.borrow_mut().remove(&token).expect("it has arrived");
        let is_overtaken = truncations < self.adapter.truncations.get();
        self.adapter.is_reply_overtaken.set(is_overtaken);
        permit
    }

    /// Serves an access up to its reply. `call` runs under the lease.
    async fn access(
        &self,
        caller: Caller,
        access: Access,
        call: impl FnOnce(Permit) -> Outcome,
    ) -> Permit {
        let id = RequestId(self.next_id());
        let permit = self
            .permit(|token| Event::Begin(id, caller, access, token))
            .await;
        self.take_lease().await;
        let outcome = call(permit);
        self.permit(|token| Event::Finish(id, outcome, token)).await
    }

    pub(crate) async fn serve_read(
        &self,
        caller: Caller,
        kind: fn(Range<u64>) -> Access,
        range: Range<u64>,
    ) -> Vec<u8> {
        let mut data = Vec::new();
        let access = kind(range.clone());
        let is_fill = matches!(access, Access::Fill(_));
        let read = |_| {
            let client = self.client.borrow();
            self.mark_if(is_fill && client.is_contended, Mark::FillDuringRecall);
            let misses_stores =
                !is_fill && self.linux == Linux::V6_1 && self.mapping.hides_write_back(&range);
            self.exclude_if(misses_stores, Race::UndrainedWriteBack);
            data = client.file[within(&client.file, &range)].to_vec();
            Outcome::Done(data.len() as u64)
        };
        self.access(caller, access, read).await;
        data
    }

    pub(crate) async fn serve_write_back(&self, offset: u64, data: &[u8], is_drainable: bool) {
        let bytes = data.len() as u64;
        let write = |permit: Permit| {
            let generation = self.client.borrow().known.generation;
            if permit.generation().is_some_and(|it| it != generation) {
                self.check(!is_drainable, format_args!("a write-back was refused"));
                self.exclude_if(true, Race::UndrainedWriteBack);
                return Outcome::Failed;
            }
            for part in permit.parts(offset, data) {
                self.mark_if(part.len() < data.len(), Mark::WriteBackMasked);
                self.change(&Change::Write(
                    offset + part.start as u64,
                    data[part].to_vec(),
                ));
            }
            Outcome::Done(bytes)
        };
        self.access(NO_CALLER, Access::WriteBack(offset..offset + bytes), write)
            .await;
    }

    fn change(&self, change: &Change) {
        self.trace(format_args!("  client {change:?}"));
        self.client.borrow_mut().apply(change);
    }

    /// The first pass of a buffered write whose request has zeros. The mount must find out if a write-back has caused them.
    pub(crate) async fn probe_write(&self, caller: Caller, access: Access, zeroed: &[u64]) {
        let mut exposed = 0..0;
        let postpone = |permit: Permit| {
            exposed = permit.exposed.unwrap_or_default();
            Outcome::Postponed
        };
        let end = self.access(caller, access, postpone).await;
        self.mark_if(!zeroed.is_empty(), Mark::RequestZeroed);
        self.check(
            (zeroed.iter()).all(|at| end.was_end_zeroed && exposed.contains(at)),
            format_args!("a zeroed request went unnoticed: {zeroed:?}, exposed {exposed:?}"),
        );
    }

    /// The first pass of a write with `RWF_APPEND`. Returns whether it was applied at its offset, and not found misplaced.
    pub(crate) async fn try_at_offset(&self, caller: Caller, access: Access, data: &[u8]) -> bool {
        let Access::Write { range, .. } = access.clone() else {
            unreachable!("{access:?} is no write");
        };
        let mut is_applied = false;
        let call = |permit: Permit| {
            if permit.may_append && range.start != self.client.borrow().size() {
                return Outcome::Failed;
            }
            is_applied = true;
            self.change(&Change::Write(range.start, data.to_vec()));
            Outcome::Done(range.end - range.start)
        };
        self.access(caller, access, call).await;
        is_applied
    }

    /// WRITE or FALLOCATE. Without a change, the client refuses it.
    pub(crate) async fn serve_change(
        &self,
        caller: Caller,
        access: Access,
        change: Option<Change>,
    ) {
        let (Access::Write { range, .. } | Access::Allocate { range, .. }) = access.clone() else {
            unreachable!("{access:?} has its own function");
        };
        let call = |_| {
            change.map_or(Outcome::Failed, |change| {
                let is_elsewhere = range.start != self.client.borrow().size();
                self.mark_if(
                    is_elsewhere && matches!(change, Change::Append(_)),
                    Mark::AppendMisplaced,
                );
                self.change(&change);
                Outcome::Done(range.end - range.start)
            })
        };
        self.access(caller, access, call).await;
    }

    pub(crate) async fn serve_attributes(
        &self,
        caller: Caller,
        kind: fn(u64) -> Report,
    ) -> Attributes {
        self.tasks.pause().await;
        let size = self.client.borrow_mut().stat();
        let mtime = self.client.borrow().mtime();
        let permit = self
            .permit(|token| Event::Report(caller, kind(size), token))
            .await;
        self.mark_if(permit.is_outdated, Mark::ReplyOutdated);
        if permit.is_outdated {
            self.inode.invalidate_attributes();
        }
        Attributes {
            size: permit.size.unwrap_or(size),
            mtime,
            is_cacheable: permit.is_cacheable,
        }
    }

    /// Returns the size in the reply.
    pub(crate) async fn serve_setattr(
        &self,
        caller: Caller,
        size: Option<u64>,
        is_rollback: bool,
    ) -> u64 {
        // The kernel may skip this after a buffered write.
        if size.is_some() && !is_rollback && !self.tasks.one_in(4) {
            self.dispatch(Event::PrivilegesChecked);
        }
        let (machine, now) = (&self.adapter.machine, self.tasks.now());
        // Only an ftruncate that does not shrink the file may need procfs to tell it from a rollback.
        let is_ignored = |size| match machine.borrow().rollback(now, INO, self.seen(caller), size) {
            Rollback::Likely => is_rollback || size < self.inode.size.get(),
            Rollback::Possible | Rollback::Unlikely | Rollback::No => false,
        };
        match size {
            Some(size) if !is_ignored(size) => {
                let truncate = |_| {
                    self.change(&Change::Truncate(size));
                    Outcome::Done(0)
                };
                let permit = self.access(caller, Access::Truncate(size), truncate).await;
                permit.size.unwrap_or(size)
            }
            _ => {
                self.mark_if(size.is_some(), Mark::RollbackIgnored);
                self.serve_attributes(caller, Report::Set).await.size
            }
        }
    }

    /// Returns the handle, and whether the reply has `FOPEN_KEEP_CACHE`.
    pub(crate) async fn serve_open(
        &self,
        thread: u32,
        mode: OpenMode,
        truncates: bool,
    ) -> (Handle, bool) {
        let handle = Handle(self.next_id());
        let caller = Caller {
            thread,
            handle: None,
        };
        self.tasks.pause().await;
        let keeps_pages = self.is_leased() && !truncates;
        let opened = Event::Opened {
            handle,
            mode,
            keeps_pages,
        };
        if truncates {
            let truncate = |_| {
                self.change(&Change::Truncate(0));
                self.dispatch(opened);
                Outcome::Opened(handle)
            };
            self.access(caller, Access::Truncate(0), truncate).await;
        } else {
            if self.tasks.one_in(2) {
                self.take_lease().await;
            }
            self.client.borrow_mut().stat();
            self.dispatch(opened);

            self.permit(|token| Event::Report(caller, Report::Opened, token))
                .await;
        }
        if thread < WRITERS {
            self.dispatch(Event::Writable(handle));
        }
        (handle, keeps_pages)
    }

    pub(crate) async fn serve_granted_lock(&self, caller: Caller) {
        self.take_lease().await;
        self.permit(|token| Event::Report(caller, Report::Locked, token))
            .await;
    }
}
