//! The programs that use the file, and the rules that they check.

use std::cell::{Cell, RefCell};
use std::ops::Range;
use std::rc::Rc;
use std::time::Duration;

use polyfs_page_cache::{OpenMode, Report};
use polyfs_schema::vfs::OpenFlags;

use crate::adapter::NO_CALLER;
use crate::client::{Change, within};
use crate::file::{File, REQUEST_BYTES, ReadCall, Write};
use crate::index;
use crate::inode::Linux;
use crate::marks::Race;
use crate::pages::{ALL, PAGE_BYTES};
use crate::world::World;

/// Threads 0 to 2 write, and thread 0 is on the other mount. Higher ones are bystanders.
pub(crate) const WRITERS: u32 = 3;
/// Stripes share pages, and some contain a whole one.
const STRIPE_BYTES: u64 = PAGE_BYTES + 1;
/// A file that is merely open learns of growth within this time.
const PUSH_TIME: Duration = Duration::from_millis(600);
/// The same after a race with O_TRUNC, on a connection that has `FUSE_ATOMIC_O_TRUNC`.
const LATE_PUSH_TIME: Duration = Duration::from_secs(4);

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Workload {
    /// Writers make any change under a lock, and see exactly a local file.
    Locked,
    /// Writers change their own stripes without a lock.
    Stripes,
    /// The same with stripes of one byte at the end of the file, so that most writes leave a hole in a page.
    Growth,
    /// Two writers store to the last page, and one extends it, while bystanders write it back.
    DirtyEnd,
    /// Writers append without a lock, and bystanders follow.
    Log,
    /// Writers make any change without a lock. Only the end is checked: the kernel agrees with the stored file.
    Conflicts,
}

pub(crate) struct Programs {
    world: World,
    workload: Workload,
    /// The result of all acknowledged changes. For a log, the order of the records is unknown.
    expected: RefCell<Vec<u8>>,
    records: RefCell<Vec<Vec<u8>>>,
    /// The ranges in which a writer has begun to punch a hole, or a write that fails.
    holes: RefCell<Vec<Range<u64>>>,
    flock: Cell<bool>,
    has_conflicts: Cell<bool>,
    last_byte: Cell<u8>,
    /// A run repeats a few choices, so that their races are frequent.
    favourites: [u64; 5],
}

impl Programs {
    pub(crate) async fn run(world: World, workload: Workload) {
        let this = Rc::new(Self {
            world: world.clone(),
            workload,
            expected: RefCell::default(),
            records: RefCell::default(),
            holes: RefCell::default(),
            flock: Cell::new(false),
            has_conflicts: Cell::new(workload == Workload::Conflicts),
            last_byte: Cell::new(0),
            favourites: [(); 5].map(|()| world.tasks.draw(0..u64::MAX)),
        });
        let tasks = &world.tasks;
        this.change_remotely(Change::Append(this.data(tasks.draw(0..10))))
            .await;
        world.getattr(NO_CALLER, Report::Entry).await;
        let open_idle = || File::open(&world, 9, OpenMode::default(), false);
        let idle = if tasks.one_in(2) {
            Some(open_idle().await)
        } else {
            None
        };
        for thread in (0..WRITERS + 2).filter(|it| *it == 1 || !tasks.one_in(4)) {
            let this = this.clone();
            match thread {
                0 => tasks.spawn("other mount", async move { this.run_remote().await }),
                _ => tasks.spawn("program", async move { this.run_local(thread).await }),
            }
        }
        tasks.until(|| Rc::strong_count(&this) == 1).await;
        this.check_stored();
        this.has_conflicts.set(false);
        let idle = match idle {
            Some(file) => {
                tasks
                    .sleep(
                        if workload == Workload::Conflicts && world.truncates_at_open {
                            LATE_PUSH_TIME
                        } else {
                            PUSH_TIME
                        },
                    )
                    .await;
                file
            }
            None => open_idle().await,
        };
        let (kernel, size) = (world.inode.size.get(), this.size());
        world.check(
            kernel >= size,
            format_args!("growth was not pushed: {kernel} of {size}"),
        );
        this.check_read(&idle, 0..size).await;
        idle.close().await;
    }

    fn choose(&self, count: u64) -> u64 {
        let tasks = &self.world.tasks;
        match tasks.one_in(4) {
            true => tasks.draw(0..count),
            false => (tasks.pick(&self.favourites) >> count) % count,
        }
    }

    fn may_shrink(&self) -> bool {
        matches!(self.workload, Workload::Locked | Workload::Conflicts)
    }

    fn has_stripes(&self) -> bool {
        matches!(self.workload, Workload::Stripes | Workload::Growth)
    }

    /// Checks a result that is defined only while no other thread changes the same bytes.
    fn check(&self, holds: bool, violation: std::fmt::Arguments<'_>) {
        self.world
            .check(holds || self.has_conflicts.get(), violation);
    }

    fn size(&self) -> u64 {
        self.expected.borrow().len() as u64
    }

    /// Bytes that are not zero, and repeat only after 255 others.
    fn data(&self, bytes: u64) -> Vec<u8> {
        let next = |_| {
            self.last_byte.update(|it| it % 255 + 1);
            self.last_byte.get()
        };
        (0..bytes).map(next).collect()
    }

    /// A range near the end of the file.
    fn range(&self) -> Range<u64> {
        let (tasks, size) = (&self.world.tasks, self.size());
        let start = tasks.draw(size.saturating_sub(3 * PAGE_BYTES)..size + PAGE_BYTES);
        start..start + self.length()
    }

    fn length(&self) -> u64 {
        let tasks = &self.world.tasks;
        match self.choose(6) {
            0 => REQUEST_BYTES,
            1 | 2 => tasks.draw(1..2 * REQUEST_BYTES + 2),
            _ => tasks.draw(1..PAGE_BYTES),
        }
    }

    /// A part of a stripe that belongs to the thread.
    fn stripe(&self, thread: u32) -> Range<u64> {
        let tasks = &self.world.tasks;
        if self.workload == Workload::Growth {
            let from = self.size().saturating_sub(tasks.pick(&[0, 0, 3]));
            let start = from.next_multiple_of(WRITERS.into()) + u64::from(thread);
            return start..start + 1;
        }
        let row = u64::from(tasks.one_in(4)) * u64::from(WRITERS);
        let first = (row + u64::from((thread + 1) % WRITERS)) * STRIPE_BYTES;
        let start = first + tasks.draw(0..STRIPE_BYTES);
        start..tasks.draw(start..first + STRIPE_BYTES) + 1
    }

    fn acknowledge(&self, change: Change) {
        change.apply(&mut self.expected.borrow_mut());
        if let Change::Append(record) = change {
            self.records.borrow_mut().push(record);
        }
    }

    async fn change_remotely(&self, change: Change) {
        self.world.change_remotely(&change).await;
        self.acknowledge(change);
    }

    async fn run_remote(&self) {
        let tasks = &self.world.tasks;
        let (steps, micros) = match self.workload {
            Workload::Growth => (32, 500),
            _ => (7, 5000),
        };
        for _ in 0..tasks.draw(1..steps) {
            tasks
                .sleep(Duration::from_micros(tasks.draw(1..micros)))
                .await;
            tasks.lock(&self.flock).await;
            let write =
                |range: Range<u64>| Change::Write(range.start, self.data(range.end - range.start));
            let change = match (self.workload, tasks.draw(0..3)) {
                // It only recalls the lease.
                (Workload::DirtyEnd, _) => Change::Extend(0),
                (Workload::Stripes | Workload::Growth, _) => write(self.stripe(0)),
                (Workload::Locked | Workload::Conflicts, 0) => write(self.range()),
                (Workload::Locked | Workload::Conflicts, 1) => Change::Truncate(self.range().start),
                _ => Change::Append(self.data(self.length())),
            };
            self.change_remotely(change).await;
            self.flock.set(false);
        }
    }

    async fn open(&self, thread: u32, truncates: bool) -> File {
        let (world, writes) = (&self.world, thread < WRITERS);
        let maps_direct = world.linux > Linux::V6_1;
        let writes_directly = writes && world.tasks.one_in(2);
        // Writes run in parallel only while every writer is direct, and none has a mapping.
        let is_parallel =
            writes && world.linux == Linux::V7_3 && self.favourites[0].is_multiple_of(4);
        let read = !writes
            || (!is_parallel && (!writes_directly || (maps_direct && world.tasks.one_in(2))));
        let append = writes_directly && !is_parallel && world.tasks.one_in(2);
        let flags = OpenFlags {
            read,
            write: writes,
            append,
            direct: is_parallel || (writes_directly && read && !append),
            ..OpenFlags::default()
        };
        let mode = OpenMode::new(flags, maps_direct);
        File::open(world, thread, mode, truncates).await
    }

    async fn run_local(&self, thread: u32) {
        let tasks = &self.world.tasks;
        for _ in 0..tasks.draw(1..4) {
            let opened_size = self.size();
            let file = self.open(thread, false).await;
            let steps = match self.workload {
                Workload::Growth | Workload::DirtyEnd => 32,
                _ if thread < WRITERS => 6,
                _ => 16,
            };
            for _ in 0..tasks.draw(1..steps) {
                tasks.pause().await;
                match self.workload {
                    Workload::DirtyEnd if thread == 1 => self.extend_dirty_end(&file).await,
                    Workload::DirtyEnd if thread == 2 => self.use_last_byte(&file, 1).await,
                    Workload::DirtyEnd if tasks.one_in(2) => self.world.flush_pages(&ALL).await,
                    Workload::DirtyEnd => self.stand_by(&file, thread, opened_size).await,
                    _ if thread >= WRITERS => self.stand_by(&file, thread, opened_size).await,
                    Workload::Locked | Workload::Conflicts => {
                        self.use_whole_file(&file, thread).await
                    }
                    Workload::Stripes | Workload::Growth => {
                        self.use_stripe(&file, self.stripe(thread)).await
                    }
                    Workload::Log => self.write(&file, None, self.length()).await,
                }
            }
            file.close().await;
        }
    }

    /// Uses the last even or odd byte, without a stat.
    async fn use_last_byte(&self, file: &File, parity: u64) {
        if let Some(at) = (0..self.size()).rfind(|at| at % 2 == parity) {
            self.use_range(file, at..at + 1).await;
        }
    }

    async fn extend_dirty_end(&self, file: &File) {
        self.use_last_byte(file, 0).await;
        let (size, length) = (self.size(), self.length());
        self.write(file, Some(size), length).await;
        let first = size.next_multiple_of(2);
        self.check_read(file, first..first + 1).await;
    }

    fn read_call(&self) -> ReadCall {
        self.world
            .tasks
            .pick(&[ReadCall::Read, ReadCall::Splice, ReadCall::Load])
    }

    async fn stand_by(&self, file: &File, thread: u32, opened_size: u64) {
        let (world, call, mut range) = (&self.world, self.read_call(), self.range());
        // The size that the read must reach.
        let mut size = match call {
            ReadCall::Read => self.size(),
            ReadCall::Splice | ReadCall::Load => opened_size,
        };
        match self.choose(16) {
            0 => return file.touch().await,
            1 | 9 => return world.flush_pages(&ALL).await,
            2 => _ = file.seek_end().await,
            3..9 => size = self.stat(file).await,
            _ => {}
        }
        if call == ReadCall::Load && self.workload == Workload::Log {
            range = range.start.min(size)..range.end.min(size);
        }
        let acknowledged = self.expected.borrow().clone();
        let found = file.read(call, range.clone()).await;
        let read = range.start..range.start + found.len() as u64;
        world.check(
            self.may_shrink() || read.end >= range.end.min(size),
            format_args!(
                "a reported size is not readable: {call:?} ended at {} of {size}",
                read.end
            ),
        );
        let race = world.racing_readers.borrow_mut().remove(&thread);
        // A page fault does not ask for the size.
        let is_zeroed = |(at, byte): (u64, &u8)| {
            *byte == 0
                && (call != ReadCall::Load || at < size)
                && acknowledged.get(index(at)).is_some_and(|it| *it != 0)
                && !self.holes.borrow().iter().any(|it| it.contains(&at))
        };
        world.check(
            !self.has_stripes() || race.is_some() || !read.clone().zip(&found).any(is_zeroed),
            format_args!(
                "a bystander read zeros: {call:?} {read:?} is {found:?} in {acknowledged:?}"
            ),
        );
        let log = &world.client.borrow().file;
        world.check(
            self.workload != Workload::Log || race.is_some() || found == log[within(log, &read)],
            format_args!("a follower read wrong bytes: {call:?} {read:?} is {found:?} in {log:?}"),
        );
    }

    async fn stat(&self, file: &File) -> u64 {
        let (before, size) = (self.size(), file.stat().await);
        self.world.check(
            self.may_shrink() || size >= before,
            format_args!("fstat missed growth: {size} of {before}"),
        );
        size
    }

    async fn use_whole_file(&self, file: &File, thread: u32) {
        let tasks = &self.world.tasks;
        if self.workload == Workload::Locked {
            tasks.lock(&self.flock).await;
            file.finish_lock().await;
        }
        for _ in 0..tasks.draw(1..5) {
            let range = self.range();
            match self.choose(20) {
                0 => {
                    self.open(thread, true).await.close().await;
                    self.acknowledge(Change::Truncate(0));
                }
                1 | 2 => {
                    file.truncate(range.start).await;
                    self.acknowledge(Change::Truncate(range.start));
                }
                3 => self.check_size(file.stat().await),
                4 | 5 => self.check_size(file.seek_end().await),
                6..9 => self.write(file, None, self.length()).await,
                // A store beyond the end never becomes part of the file.
                9 if file.mode.can_dirty => self.store_beyond_end(file).await,
                _ => self.use_range(file, range).await,
            }
        }
        if tasks.one_in(2) {
            file.sync().await;
        }
        self.flock.set(false);
    }

    async fn store_beyond_end(&self, file: &File) {
        let (inode, end) = (&self.world.inode, self.size());
        let races = file.store(end, u8::MAX).await && self.has_conflicts.get() && inode.lock.get();
        let extended = (self.world.client.borrow().size()).max(inode.copied_to.get());
        self.world.exclude_if(
            races && (inode.size.get()..extended).contains(&end),
            Race::StoreDuringExtension,
        );
    }

    async fn use_stripe(&self, file: &File, range: Range<u64>) {
        if self.world.tasks.one_in(3) || range.end > self.stat(file).await.min(self.size()) {
            self.write(file, Some(range.start), range.end - range.start)
                .await;
        } else {
            self.use_range(file, range).await;
        }
    }

    /// Reads or changes bytes that no other thread is changing.
    async fn use_range(&self, file: &File, range: Range<u64>) {
        match self.choose(12) {
            0 => {
                self.holes.borrow_mut().push(range.clone());
                file.allocate(range.clone(), true).await;
                self.acknowledge(Change::Punch(range));
            }
            1 => {
                file.allocate(range.clone(), false).await;
                self.acknowledge(Change::Extend(range.end));
            }
            2..5 => {
                self.write(file, Some(range.start), range.end - range.start)
                    .await
            }
            5..9 if file.mode.can_dirty && range.start < self.size() => {
                let data = self.data(1);
                let is_stored = file.store(range.start, data[0]).await;
                self.check(is_stored, format_args!("SIGBUS: store at {}", range.start));
                self.acknowledge(Change::Write(range.start, data));
            }
            _ => self.check_read(file, range).await,
        }
    }

    async fn write(&self, file: &File, offset: Option<u64>, bytes: u64) {
        let tasks = &self.world.tasks;
        let lacks_append_flag = !file.mode.writes_directly || file.mode.writes_at_offsets;
        let hides_append = offset.is_none() && lacks_append_flag && tasks.one_in(2);
        let mut write = Write {
            offset,
            hides_append,
            data: self.data(bytes),
            // The later parts of such an append would not show that they belong to it.
            is_async: tasks.one_in(2) && (!hides_append || bytes <= REQUEST_BYTES),
            quota: if tasks.one_in(8) {
                tasks.draw(0..bytes)
            } else {
                bytes
            },
        };
        let undefined = offset.filter(|_| write.quota < bytes);
        self.holes
            .borrow_mut()
            .extend(undefined.map(|at| at..at + bytes));
        let mut accepted = file.write(&write).await;
        // A failed write leaves its own range undefined.
        if accepted < bytes && offset.is_some_and(|at| at < self.size() || self.has_stripes()) {
            write.quota = bytes;
            accepted = file.write(&write).await;
        }
        write.data.truncate(index(accepted));
        self.acknowledge(match offset {
            Some(offset) => Change::Write(offset, write.data),
            None => Change::Append(write.data),
        });
    }

    fn check_size(&self, found: u64) {
        let size = self.size();
        self.check(
            found == size,
            format_args!("wrong size under a lock: {found}, not {size}"),
        );
    }

    async fn check_read(&self, file: &File, mut range: Range<u64>) {
        let call = self.read_call();
        if call == ReadCall::Load {
            range = range.start.min(self.size())..range.end.min(self.size());
        }
        let found = file.read(call, range.clone()).await;
        let expected = self.expected.borrow();
        let expected = &expected[within(&expected, &range)];
        self.check(
            found == expected,
            format_args!("wrong bytes: {call:?} {range:?} is {found:?}, not {expected:?}"),
        );
    }

    /// Checks the stored file once every writer has closed it.
    fn check_stored(&self) {
        let found = self.world.client.borrow().file.clone();
        let expected = self.expected.replace(found.clone());
        let is_whole = |record: &Vec<u8>| {
            record.is_empty() || found.windows(record.len()).any(|it| it == record)
        };
        let is_intact = match self.workload {
            Workload::Log => {
                found.len() == expected.len() && self.records.borrow().iter().all(is_whole)
            }
            Workload::Locked | Workload::Stripes | Workload::Growth | Workload::DirtyEnd => {
                found == expected
            }
            Workload::Conflicts => true,
        };
        self.world.check(
            is_intact,
            format_args!("acknowledged bytes changed: {found:?}, not {expected:?}"),
        );
    }
}
