//! The system calls on an open file.

use std::cell::Cell;
use std::ops::Range;
use std::rc::Rc;

use polyfs_page_cache::{Access, Caller, Event, OpenMode, Report};

use crate::client::{Change, within};
use crate::index;
use crate::inode::Linux;
use crate::marks::{Mark, Race};
use crate::pages::{ALL, PAGE_BYTES};
use crate::world::World;

/// `max_write`
pub(crate) const REQUEST_BYTES: u64 = 2 * PAGE_BYTES;

/// The arguments of a write, and its fate.
#[derive(Clone, Debug)]
pub(crate) struct Write {
    /// `None` appends.
    pub(crate) offset: Option<u64>,
    /// It appends by `RWF_APPEND`, which its requests do not show.
    pub(crate) hides_append: bool,
    pub(crate) data: Vec<u8>,
    /// A direct handle sends all requests at once, as for io_submit(2).
    pub(crate) is_async: bool,
    /// The client refuses the requests that end beyond this many bytes.
    pub(crate) quota: u64,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum ReadCall {
    Read,
    Splice,
    Load,
}

#[derive(Clone)]
pub(crate) struct File {
    world: World,
    caller: Caller,
    pub(crate) mode: OpenMode,
}

impl File {
    /// `fuse_open`, after a path walk.
    pub(crate) async fn open(world: &World, thread: u32, mode: OpenMode, truncates: bool) -> Self {
        world.trace(format_args!("t{thread} open truncates={truncates}"));
        let mut caller = Caller {
            thread,
            handle: None,
        };
        if world.tasks.one_in(2) {
            world.getattr(caller, Report::Entry).await;
        }
        let is_atomic = truncates && world.truncates_at_open;
        let (handle, keeps_pages) = world.serve_open(thread, mode, is_atomic).await;
        caller.handle = Some(handle);
        world.tasks.pause().await;
        if mode.can_dirty {
            // `fuse_file_cached_io_open`
            world.inode.caching_handles.update(|it| it + 1);
            world
                .tasks
                .until(|| world.inode.parallel_writes.get() == 0)
                .await;
        }
        if is_atomic {
            world.inode.invalidate_attributes();
            world.inode.size.set(0);
            world.truncate_pages(ALL).await;
            // The VFS truncates again, which `fuse_do_setattr` does without a request.
            world.tasks.lock(&world.inode.lock).await;
            world.inode.size.set(0);
            world.truncate_pages(ALL).await;
            world.inode.lock.set(false);
        } else if !keeps_pages {
            world.invalidate_pages(ALL).await;
        }
        let file = Self {
            world: world.clone(),
            caller,
            mode,
        };
        if truncates && !is_atomic {
            file.with_inode_lock(world.setattr(file.without_handle(), Some(0), false))
                .await;
        }
        file
    }

    pub(crate) async fn close(self) {
        self.sync().await;
        let (caller, handle) = (self.caller, self.caller.handle.expect("it is open"));
        let caching = u32::from(self.mode.can_dirty);
        self.world.spawn("RELEASE", async move |world| {
            let reads = &world.mapping.reading_ahead;
            world
                .tasks
                .until(|| !reads.borrow().values().any(|it| *it == caller))
                .await;
            world.inode.caching_handles.update(|it| it - caching);
            world.dispatch(Event::Released(handle));
        });
    }

    fn trace(&self, call: std::fmt::Arguments<'_>) {
        self.world
            .trace(format_args!("t{} {call}", self.caller.thread));
    }

    async fn with_inode_lock<T>(&self, body: impl Future<Output = T>) -> T {
        self.world.tasks.lock(&self.world.inode.lock).await;
        let result = body.await;
        self.world.inode.lock.set(false);
        result
    }

    /// `fuse_dio_lock`: takes the inode's lock for a write, shared if possible.
    async fn with_write_lock<T>(&self, write: &Write, body: impl Future<Output = T>) -> T {
        let (world, inode) = (&self.world, &self.world.inode);
        let end = write.offset.map(|offset| offset + write.data.len() as u64);
        let may_share = || {
            self.mode.writes_directly
                && world.linux == Linux::V7_3
                && inode.caching_handles.get() == 0
                && end.is_some_and(|end| end <= inode.size.get())
        };
        let is_shared = || inode.parallel_writes.get() > 0;
        if may_share() {
            world.tasks.pause().await;
            world.tasks.until(|| is_shared() || !inode.lock.get()).await;
        }
        if !may_share() {
            return self.with_inode_lock(body).await;
        }
        world.mark_if(is_shared(), Mark::ParallelWrites);
        inode.lock.set(true);
        inode.parallel_writes.update(|it| it + 1);
        let result = body.await;
        inode.parallel_writes.update(|it| it - 1);
        inode.lock.set(is_shared());
        result
    }

    const fn without_handle(&self) -> Caller {
        Caller {
            handle: None,
            ..self.caller
        }
    }

    /// msync(2) and fsync(2).
    pub(crate) async fn sync(&self) {
        self.with_inode_lock(async {
            self.world.flush_pages(&ALL).await;
            self.world.sync_writes().await;
            self.world.dispatch(Event::Synced);
        })
        .await;
    }

    /// The end of a flock(2) that the leader has granted.
    pub(crate) async fn finish_lock(&self) {
        self.world.serve_granted_lock(self.caller).await;
    }

    pub(crate) async fn stat(&self) -> u64 {
        self.trace(format_args!("fstat"));
        let reply = self
            .world
            .update_attributes(self.without_handle(), Report::Stat)
            .await;
        reply.unwrap_or(self.world.inode.size.get())
    }

    pub(crate) async fn seek_end(&self) -> u64 {
        self.trace(format_args!("lseek"));
        self.with_inode_lock(async {
            self.world.update_attributes(self.caller, Report::End).await;
            self.world.inode.size.get()
        })
        .await
    }

    /// futimens(2), a SETATTR without a size.
    pub(crate) async fn touch(&self) {
        self.with_inode_lock(self.world.setattr(self.without_handle(), None, false))
            .await;
    }

    pub(crate) async fn truncate(&self, size: u64) {
        self.trace(format_args!("ftruncate {size}"));
        self.with_inode_lock(self.world.setattr(self.caller, Some(size), false))
            .await;
    }

    /// `fuse_file_fallocate`, which either punches a hole or extends the file.
    pub(crate) async fn allocate(&self, range: Range<u64>, punches: bool) {
        let (world, inode) = (&self.world, &self.world.inode);
        let access = Access::Allocate {
            range: range.clone(),
            overwrites: punches,
            extends: !punches,
        };
        self.with_inode_lock(async {
            let remote_changes = world.client.borrow().remote_changes;
            let on_zeroed = |hole: Range<u64>| {
                let client = world.client.borrow();
                let is_rewritten = client.remote_changes > remote_changes
                    && !hole.is_empty()
                    && client.file[within(&client.file, &hole)]
                        .iter()
                        .any(|it| *it != 0);
                world.exclude_if(
                    is_rewritten && !world.mapping.within(&hole).is_empty(),
                    Race::OvertakenFallocate,
                );
            };
            if punches {
                world.flush_pages(&(range.start..u64::MAX)).await;
                world.sync_writes().await;
                world
                    .serve_change(self.caller, access, Some(Change::Punch(range.clone())))
                    .await;
                world.truncate_pages(range.clone()).await;
                on_zeroed(range);
            } else {
                inode.is_unstable.set(true);
                world
                    .serve_change(self.caller, access, Some(Change::Extend(range.end)))
                    .await;
                let hole = inode.size.get()..range.end;
                world.zero_extension(hole.clone()).await;
                on_zeroed(hole);
                inode.extend(range.end);
                inode.is_unstable.set(false);
            }
        })
        .await;
    }

    /// The result is short at the end of the file, or at a SIGBUS.
    pub(crate) async fn read(&self, call: ReadCall, range: Range<u64>) -> Vec<u8> {
        self.trace(format_args!("{call:?} {range:?}"));
        let (world, caller) = (&self.world, self.caller);
        match call {
            _ if range.is_empty() => Vec::new(),
            ReadCall::Load if self.mode.can_dirty || !self.mode.writes_directly => {
                let mut data = Vec::new();
                for at in range {
                    let Some(page) = world.fault(caller, at, false).await else {
                        break;
                    };
                    data.push(world.load(caller, &page, at));
                }
                data
            }
            _ if self.mode.writes_directly => {
                if world.linux > Linux::V6_1 {
                    world.flush_pages(&range).await;
                }
                if world.mapping.is_writing(&range) {
                    self.with_inode_lock(world.sync_writes()).await;
                }
                world.serve_read(caller, Access::DirectRead, range).await
            }
            ReadCall::Read => {
                let reply = world.update_attributes(caller, Report::Read).await;
                world.copy_pages(caller, range, reply.is_some()).await
            }
            ReadCall::Splice | ReadCall::Load => world.copy_pages(caller, range, false).await,
        }
    }

    /// Stores through a shared mapping. Returns false for SIGBUS.
    pub(crate) async fn store(&self, offset: u64, byte: u8) -> bool {
        let page = self.world.fault(self.caller, offset, true).await;
        self.trace(format_args!("stored {byte} at {offset}"));
        page.inspect(|page| page.byte(offset).set(byte)).is_some()
    }

    /// Returns how many bytes the client has accepted.
    pub(crate) async fn write(&self, write: &Write) -> u64 {
        self.with_write_lock(write, async {
            self.trace(format_args!("{write:?}"));
            let start = write.offset.unwrap_or(self.world.inode.size.get());
            let range = start..start + write.data.len() as u64;
            match self.mode.writes_directly {
                true => self.write_directly(write, range).await - start,
                false => self.write_buffered(write, range).await - start,
            }
        })
        .await
    }

    fn access(&self, write: &Write, range: Range<u64>) -> Access {
        Access::Write {
            range,
            is_append: write.offset.is_none() && !write.hides_append,
            is_direct: self.mode.writes_directly,
        }
    }

    /// Sends one part of a write that begins at `start`. Returns whether it has succeeded.
    async fn send(&self, write: &Write, start: u64, part: Range<u64>) -> bool {
        let data = write.data[index(part.start - start)..index(part.end - start)].to_vec();
        let succeeds = part.end - start <= write.quota;
        let mut access = self.access(write, part.clone());
        if write.hides_append && succeeds {
            if (self.world.try_at_offset(self.caller, access.clone(), &data)).await {
                self.world.tasks.pause().await;
                return true;
            }
            if let Access::Write { is_append, .. } = &mut access {
                *is_append = true;
            }
        }
        let change = match write.offset {
            Some(_) => Change::Write(part.start, data),
            None => Change::Append(data),
        };
        self.world
            .serve_change(self.caller, access, succeeds.then_some(change))
            .await;
        self.world.tasks.pause().await;
        succeeds
    }

    /// `fuse_perform_write`. Returns the end of the accepted bytes.
    async fn write_buffered(&self, write: &Write, range: Range<u64>) -> u64 {
        let (world, inode) = (&self.world, &self.world.inode);
        world.zero_extension(inode.size.get()..range.start).await;
        inode.is_unstable.set(inode.size.get() < range.end);
        let mut done = range.start;
        while done < range.end {
            let (mut pages, mut end) = (Vec::new(), done);
            while end < range.end && (pages.len() as u64) < REQUEST_BYTES / PAGE_BYTES {
                let page = world.grab_page(end).await;
                let part = end..range.end.min(page.range().end);
                end = part.end;
                inode.copied_to.set(end);
                world.mapping.note_buffered_write(&page);
                page.appended_at
                    .set(write.offset.is_none().then_some(part.start));
                page.is_uptodate.update(|it| it || part == page.range());
                world.trace(format_args!("copied {part:?}"));
                part.for_each(|at| page.byte(at).set(write.data[index(at - range.start)]));
                pages.push(page.clone());
                if !page.is_uptodate.get() {
                    page.is_locked_for_write.set(true);
                    break;
                }
                page.unlock();
            }
            world.await_write_back(&(done..end)).await;
            // The request refers to the pages, which the mount reads later.
            world.tasks.pause().await;
            let is_zeroed = |at: &u64| {
                let mut own = pages.iter().filter(|page| page.range().contains(at));
                own.any(|page| page.byte(*at).get() == 0)
            };
            let zeroed = Vec::from_iter((done..end).filter(is_zeroed));
            world.check(
                zeroed.is_empty() || self.mode.can_dirty,
                format_args!("the request of a write-only handle was zeroed"),
            );
            if !zeroed.is_empty() || (world.linux == Linux::V7_3 && world.tasks.one_in(8)) {
                let access = self.access(write, done..end);
                world.probe_write(self.caller, access, &zeroed).await;
            }
            let succeeds = self.send(write, range.start, done..end).await;
            for page in pages {
                page.is_uptodate.update(|it| it && succeeds);
                page.appended_at
                    .update(|at| at.filter(|_| page.is_dropped.get()));
                if page.is_locked_for_write.take() {
                    page.unlock();
                }
            }
            if !succeeds {
                break;
            }
            done = end;
        }
        inode.extend(if done > range.start { done } else { 0 });
        inode.copied_to.set(0);
        inode.is_unstable.set(false);
        done
    }

    /// `fuse_direct_write_iter`. Returns the end of the accepted bytes.
    async fn write_directly(&self, write: &Write, range: Range<u64>) -> u64 {
        let (world, inode) = (&self.world, &self.world.inode);
        let extends = range.end > inode.size.get();
        if world.linux > Linux::V6_1 {
            world.flush_pages(&range).await;
        }
        if world.mapping.is_writing(&range) {
            world.sync_writes().await;
        }
        if world.linux > Linux::V6_1 {
            world.invalidate_pages(range.clone()).await;
        }
        // Each running request holds a reference.
        let accepted = Rc::new(Cell::new(range.end));
        let are_answered = || Rc::strong_count(&accepted) == 1;
        for at in range.clone().step_by(index(REQUEST_BYTES)) {
            world.tasks.until(|| write.is_async || are_answered()).await;
            if accepted.get() < range.end {
                break;
            }
            let (file, write, accepted) = (self.clone(), write.clone(), accepted.clone());
            world.tasks.spawn("WRITE", async move {
                if !file
                    .send(&write, range.start, at..range.end.min(at + REQUEST_BYTES))
                    .await
                {
                    accepted.update(|it| it.min(at));
                }
            });
        }
        world.tasks.until(|| write.is_async || are_answered()).await;
        if world.linux == Linux::V6_12 && accepted.get() > range.start {
            world.invalidate_pages(range.clone()).await;
        }
        world.tasks.until(are_answered).await;
        let done = accepted.get();
        let has_failed = done == range.start || (write.is_async && done < range.end);
        inode.extend(if has_failed { 0 } else { done });
        if has_failed && write.is_async && extends {
            world
                .setattr(self.caller, Some(inode.size.get()), true)
                .await;
        } else if !has_failed && world.linux == Linux::V7_3 {
            world.invalidate_pages(range.start..done).await;
        }
        done
    }
}
