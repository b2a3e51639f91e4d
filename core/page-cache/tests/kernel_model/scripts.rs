//! Fixed sequences of events that the model does not produce.

use std::time::Duration;

use polyfs_page_cache::{
    Access, Action, Caller, Config, Content, Event, JobId, OpenMode, Outcome, PageCache, Permit,
    Report, RequestId, Rollback,
};
use polyfs_schema::place::Ino;
use polyfs_schema::time::Instant;
use polyfs_schema::vfs::{Handle, OpenFlags};

const INO: Ino = Ino(2);
const HANDLE: Handle = Handle(1);
const MODE: OpenMode = OpenMode {
    writes_directly: false,
    can_dirty: true,
    is_synchronous: false,
    writes_at_offsets: false,
};

/// One leased file. A request's token is its name.
struct Script {
    cache: PageCache<&'static str>,
    now: Instant,
    size: u64,
    generation: u64,
    accepts_writes: bool,
}

impl Script {
    fn new(size: u64) -> Self {
        let cache = PageCache::new(Config {
            page_bytes: 4096,
            request_bytes: 1 << 20,
            flushes_before_direct_io: true,
            awaits_write_back: true,
            waiting_writes_max: 48,
        });
        let now = Instant(0);
        Self {
            cache,
            now,
            size,
            generation: 1,
            accepts_writes: true,
        }
    }

    fn send(&mut self, event: Event<&'static str>) -> Vec<Action<&'static str>> {
        let content = Content {
            size: self.size,
            generation: self.generation,
            change: 1,
            is_leased: true,
            accepts_writes: self.accepts_writes,
            permissions: (0o644, 0, 0),
        };
        self.cache.handle(self.now, INO, || Some(content), event)
    }

    /// A file that the kernel has looked up, and opened for writing.
    fn open(size: u64, mode: OpenMode) -> Self {
        let mut file = Self::new(size);
        file.send(Event::Report(caller(1), Report::Entry(size), "lookup"));
        file.send(Event::Opened {
            handle: HANDLE,
            mode,
            keeps_pages: false,
        });
        file.send(Event::Writable(HANDLE));
        file
    }

    fn finish(
        &mut self,
        id: u64,
        outcome: Outcome,
        name: &'static str,
    ) -> Vec<Action<&'static str>> {
        self.send(Event::Finish(RequestId(id), outcome, name))
    }

    /// Caches a page.
    fn fill(&mut self, start: u64) {
        self.begin(99, Access::Fill(start..start + 4096));
        let bytes = (self.size - start).min(4096);
        assert!(permit(self.finish(99, Outcome::Done(bytes), "fill"), "fill").is_some());
    }

    #[track_caller]
    fn begin(&mut self, id: u64, access: Access) -> Permit {
        let event = Event::Begin(RequestId(id), caller(1), access, "access");
        permit(self.send(event), "access").expect("it starts at once")
    }
}

fn write_only() -> OpenMode {
    let flags = OpenFlags {
        write: true,
        ..OpenFlags::default()
    };
    OpenMode::new(flags, true)
}

const fn write(range: std::ops::Range<u64>, is_direct: bool) -> Access {
    Access::Write {
        range,
        is_append: false,
        is_direct,
    }
}

const fn caller(thread: u32) -> Caller {
    let handle = Some(HANDLE);
    Caller { thread, handle }
}

#[track_caller]
fn job(actions: &[Action<&'static str>]) -> JobId {
    let started = actions.iter().find_map(|action| match action {
        Action::DropPages { job, .. } => Some(*job),
        _ => None,
    });
    started.unwrap_or_else(|| panic!("no job in {actions:?}"))
}

fn permit(actions: Vec<Action<&'static str>>, name: &str) -> Option<Permit> {
    actions.into_iter().find_map(|action| match action {
        Action::Resume(token, permit) if token == name => Some(permit),
        _ => None,
    })
}

#[test]
fn zeros_stored_to_an_inherited_mapping_are_written_back() {
    let mut file = Script::new(8192);
    file.send(Event::Inherited(HANDLE, MODE));
    file.begin(1, Access::Fill(4096..8192));
    file.send(Event::Finish(RequestId(1), Outcome::Done(4096), "fill"));
    assert!(file.cache.poll_inode_lock(INO));
    file.now = file.now + Duration::from_millis(10);
    assert!(permit(file.send(Event::Tick), "fill").is_some());
    file.send(Event::Report(caller(2), Report::InodeLocked, "lock"));
    let written = file
        .begin(2, Access::WriteBack(0..4096))
        .parts(0, &[0; 4096]);
    assert_eq!(written.into_iter().flatten().count(), 4096);
}

#[test]
fn a_stat_does_not_wait_for_a_local_copy() {
    let mut file = Script::new(0);
    file.send(Event::Opened {
        handle: HANDLE,
        mode: MODE,
        keeps_pages: false,
    });
    file.send(Event::Writable(HANDLE));
    let copy = Access::Allocate {
        range: 0..1 << 30,
        overwrites: true,
        extends: true,
    };
    file.begin(1, copy);
    file.size = 1 << 20;
    let actions = file.send(Event::Report(caller(2), Report::Stat(file.size), "stat"));
    let raises = |it: &Action<_>| matches!(it, Action::RaiseSize(size) if *size == file.size);
    assert!(actions.iter().any(raises), "{actions:?}");
    assert!(permit(file.send(Event::Raised), "stat").is_some());
}

#[test]
fn a_copy_discards_no_bytes_that_a_mapping_could_store_to() {
    let file = Script::open(10_000, MODE);
    for (range, is_safe) in [
        (512..8192, false),
        (4096..9999, false),
        (4096..8192, true),
        (4096..10_000, true),
    ] {
        assert_eq!(file.cache.may_copy_to(INO, &range), is_safe, "{range:?}");
    }
    let file = Script::open(10_000, write_only());
    assert!(file.cache.may_copy_to(INO, &(512..9999)));
}

#[test]
fn a_write_that_was_queued_during_an_upgrade_is_checked_for_zeros() {
    for (delay_seconds, is_checked) in [(0, true), (60, false)] {
        let mut file = Script::new(100);
        file.send(Event::Inherited(HANDLE, MODE));
        file.send(Event::InheritedZeroedEnd);
        file.now = file.now + Duration::from_secs(delay_seconds);
        assert_eq!(file.cache.was_end_zeroed(file.now, INO), is_checked);
        let exposed = file.begin(1, write(100..200, false)).exposed;
        assert_eq!(exposed, is_checked.then_some(100..200));
    }
}

#[test]
fn only_a_truncation_without_a_check_of_privileges_may_be_a_rollback() {
    let mut file = Script::open(100, write_only());
    let guess = |file: &Script, size| file.cache.rollback(file.now, INO, caller(0), size);
    assert_eq!(guess(&file, 100), Rollback::Possible);
    assert_eq!(guess(&file, 99), Rollback::Unlikely);
    file.send(Event::PrivilegesChecked);
    file.send(Event::Report(caller(2), Report::InodeLocked, "lock"));
    assert_eq!(guess(&file, 100), Rollback::Unlikely);
    file.send(Event::Synced);
    assert_eq!(guess(&file, 100), Rollback::Possible);
}

#[test]
fn a_bystanders_check_of_privileges_does_not_make_a_rollback_a_truncation() {
    let mut file = Script::open(100, write_only());
    file.begin(1, write(100..200, true));
    file.finish(1, Outcome::Failed, "write");
    let guess = |file: &Script| file.cache.rollback(file.now, INO, caller(1), 100);
    assert_eq!(guess(&file), Rollback::Likely);
    file.send(Event::PrivilegesChecked);
    assert_eq!(guess(&file), Rollback::Possible);
}

#[test]
fn a_purge_stops_waiting_for_an_append_that_does_not_return() {
    let mut file = Script::open(0, write_only());
    assert!(file.begin(1, write(0..4096, true)).may_append);
    file.size = 4096;
    file.send(Event::Finish(RequestId(1), Outcome::Done(4096), "write"));
    assert!(file.send(Event::Purge).is_empty());
    assert!(file.cache.poll_inode_lock(INO));
    file.now = file.now + Duration::from_secs(1);
    let actions = file.send(Event::Tick);
    assert!(
        matches!(actions[..], [Action::DropPages { .. }]),
        "{actions:?}"
    );
}

/// Otherwise a write-back of the page would zero the bytes that the write has added.
#[test]
fn a_fill_behind_a_local_write_waits_for_the_raise_beside_an_invalidation() {
    let mut file = Script::open(100, MODE);
    file.cache.set_write_back_zeroes(true);
    file.fill(0);
    file.begin(1, write(100..200, false));
    file.size = 200;
    file.finish(1, Outcome::Done(100), "write");
    file.begin(2, Access::Fill(0..4096));
    let readers = job(&file.finish(2, Outcome::Done(200), "fill"));
    let actions = file.send(Event::Dropped(readers));
    assert!(
        matches!(actions[..], [Action::RaiseSize(200)]),
        "{actions:?}"
    );
    assert!(permit(file.send(Event::Raised), "fill").is_some());
}

/// The kernel ignores attributes until the local write returns, and its old size would hide the other mount's bytes.
#[test]
fn a_read_waits_for_a_raise_over_another_mounts_write_into_local_growth() {
    let mut file = Script::open(100, MODE);
    file.begin(1, write(1000..1100, false));
    file.size = 1100;
    file.finish(1, Outcome::Done(100), "write");
    let read = |name| Event::Report(caller(2), Report::Read(1100), name);
    assert!(permit(file.send(read("before")), "before").is_some());
    file.generation += 1;
    assert!(permit(file.send(read("after")), "after").is_none());
}

#[test]
fn a_rollback_keeps_the_kernels_size_if_the_file_grows_during_its_raise() {
    let mut file = Script::open(100, write_only());
    (file.size, file.generation) = (200, 2);
    let actions = file.send(Event::Report(caller(1), Report::Set(200), "rollback"));
    assert!(
        matches!(actions[..], [Action::RaiseSize(200)]),
        "{actions:?}"
    );
    (file.size, file.generation) = (300, 3);
    let reply = permit(file.send(Event::Raised), "rollback");
    assert_eq!(reply.expect("its raise has ended").size, Some(200));
}

/// Otherwise the reply to the rollback would extend the file, and the kernel would zero the cached bytes in between.
#[test]
fn the_size_is_raised_for_a_part_that_ends_after_another_has_failed() {
    let mut file = Script::open(100, write_only());
    file.fill(0);
    let first = Event::Begin(RequestId(1), caller(1), write(100..200, true), "first");
    let repair = job(&file.send(first));
    let second = Event::Begin(RequestId(2), caller(1), write(200..300, true), "second");
    let other_repair = job(&file.send(second));
    file.finish(2, Outcome::Failed, "second");
    file.size = 200;
    file.finish(1, Outcome::Done(100), "first");
    file.send(Event::Dropped(repair));
    assert!(permit(file.send(Event::Dropped(other_repair)), "first").is_none());
    assert!(permit(file.send(Event::Raised), "first").is_some());
}

#[test]
fn a_rollback_that_cannot_wait_for_a_raise_keeps_the_kernels_size() {
    let mut file = Script::open(100, write_only());
    file.fill(0);
    (file.size, file.generation) = (200, 2);
    let actions = file.send(Event::Report(caller(1), Report::Set(200), "rollback"));
    assert_eq!(permit(actions, "rollback").unwrap().size, Some(100));
}

#[test]
fn a_partial_write_does_not_make_the_copy_of_a_dropped_page_current() {
    let mut file = Script::open(4096, MODE);
    file.cache.config_mut().awaits_write_back = false;
    file.fill(0);
    file.now = file.now + Duration::from_secs(1);
    let pass = job(&file.send(Event::Purge));
    let drain = job(&file.send(Event::Dropped(pass)));
    file.send(Event::Dropped(drain));
    file.send(Event::PurgeAcknowledged);
    file.generation = 2;
    file.begin(1, write(5..6, false));
    file.finish(1, Outcome::Done(1), "write");
    let late = file.begin(2, Access::WriteBack(0..4096));
    assert_eq!(late.generation(), Some(1));
}

#[test]
fn the_copy_of_a_page_that_a_write_has_dropped_replaces_no_later_change() {
    let mut file = Script::open(4096, MODE);
    file.cache.config_mut().awaits_write_back = false;
    file.fill(0);
    let event = Event::Begin(RequestId(1), caller(1), write(5..6, true), "write");
    let repair = job(&file.send(event));
    file.send(Event::Dropped(repair));
    file.finish(1, Outcome::Done(1), "write");
    let late = file.begin(2, Access::WriteBack(0..4096));
    assert_eq!(late.generation(), Some(1));
}

#[test]
fn a_write_at_an_earlier_size_is_no_append_once_that_is_raised() {
    let mut file = Script::open(100, write_only());
    file.begin(1, Access::Truncate(0));
    file.size = 0;
    file.finish(1, Outcome::Done(0), "truncate");
    file.size = 50;
    file.send(Event::Tick);
    assert!(file.cache.may_append_at(INO, 0) && file.cache.poll_inode_lock(INO));
    let (thread, handle) = (2, None);
    file.send(Event::Report(
        Caller { thread, handle },
        Report::InodeLocked,
        "lock",
    ));
    assert!(permit(file.send(Event::Raised), "lock").is_some());
    assert!(!file.cache.may_append_at(INO, 0) && file.cache.may_append_at(INO, 50));
}

#[test]
fn a_purge_does_not_wait_for_an_append_whose_thread_has_unlocked() {
    let mut file = Script::open(0, write_only());
    file.begin(1, write(0..4096, true));
    file.size = 4096;
    file.finish(1, Outcome::Done(4096), "write");
    file.now = file.now + Duration::from_millis(10);
    assert!(file.send(Event::Purge).is_empty());
    assert!(file.send(Event::Locking(caller(2))).is_empty());
    job(&file.send(Event::Locking(caller(1))));
}

#[test]
fn an_old_check_of_privileges_does_not_make_a_rollback_a_truncation() {
    let mut file = Script::open(100, write_only());
    file.send(Event::PrivilegesChecked);
    file.now = file.now + Duration::from_secs(1);
    let guess = file.cache.rollback(file.now, INO, caller(0), 100);
    assert_eq!(guess, Rollback::Possible);
}

#[test]
fn no_rollback_follows_another_holder_of_the_inodes_lock() {
    let mut file = Script::open(100, write_only());
    file.begin(1, write(100..200, true));
    file.finish(1, Outcome::Failed, "write");
    file.send(Event::Synced);
    let guess = file.cache.rollback(file.now, INO, caller(1), 100);
    assert_eq!(guess, Rollback::Possible);
}

/// A refused write is repeated at its offset, and the next request of a divided one starts at its end.
#[test]
fn a_write_that_meets_an_outdated_end_raises_it() {
    for (range, outcome, next) in [
        (100..200, Outcome::Failed, 100),
        (50..4096, Outcome::Done(4046), 4096),
        (50..100, Outcome::Done(50), 100),
    ] {
        for mode in [MODE, write_only()] {
            let mut file = Script::open(100, mode);
            (file.size, file.generation) = (9000, 2);
            file.begin(1, write(range.clone(), mode.writes_directly));
            let finished = permit(file.finish(1, outcome, "write"), "write");
            if mode.writes_directly && range.end == 100 {
                // It may hold no lock, so an append may have read the old size.
                assert!(finished.is_some() && file.cache.may_append_at(INO, next));
                continue;
            }
            assert!(finished.is_none());
            assert!(permit(file.send(Event::Raised), "write").is_some());
            assert!(!file.cache.may_append_at(INO, next));
        }
    }
}

/// Without the raise, its repetition would be refused as well.
#[test]
fn a_refused_write_omits_the_raise_only_for_an_invalidation_that_needs_its_page() {
    for (range, is_awaited) in [
        (4096..12_288, false),
        (4096..8200, false),
        (4096..4100, true),
    ] {
        let mut file = Script::open(4096, MODE);
        file.begin(1, Access::Fill(0..8192));
        file.finish(1, Outcome::Done(4096), "fill");
        file.begin(2, write(range.clone(), false));
        (file.size, file.generation) = (16_384, 2);
        let all = job(&file.send(Event::Tick));
        let own = job(&file.finish(2, Outcome::Failed, "write"));
        let reply = permit(file.send(Event::Dropped(own)), "write");
        assert_eq!(reply.is_some(), is_awaited, "{range:?}");
        if !is_awaited {
            file.send(Event::Dropped(all));
            assert!(permit(file.send(Event::Raised), "write").is_some());
            assert!(!file.cache.may_append_at(INO, range.start));
        }
    }
}

#[test]
fn a_postponed_write_may_still_be_an_append() {
    let mut file = Script::open(100, MODE);
    (file.size, file.generation) = (9000, 2);
    file.begin(1, write(100..200, false));
    file.finish(1, Outcome::Postponed, "write");
    file.send(Event::Raised);
    assert!(file.begin(2, write(100..200, false)).may_append);
}

#[test]
fn a_read_write_open_waits_until_a_copy_has_discarded_its_pages() {
    let mut file = Script::open(10_000, write_only());
    let copy = Access::Allocate {
        range: 512..8192,
        overwrites: true,
        extends: true,
    };
    file.begin(1, copy);
    file.send(Event::Opened {
        handle: Handle(2),
        mode: MODE,
        keeps_pages: true,
    });
    let open = Event::Report(caller(2), Report::Opened, "open");
    assert!(permit(file.send(open), "open").is_none());
    assert!(permit(file.finish(1, Outcome::Done(7680), "copy"), "open").is_none());
    assert!(file.cache.poll_inode_lock(INO));
    let lock = Event::Report(caller(3), Report::InodeLocked, "lock");
    assert!(permit(file.send(lock), "open").is_some());
}

#[test]
fn a_short_read_waits_until_the_truncation_is_seen() {
    let mut file = Script::open(100, write_only());
    file.begin(1, Access::Truncate(10));
    file.size = 10;
    file.finish(1, Outcome::Done(0), "truncate");
    file.begin(2, Access::Fill(0..4096));
    let measures = |actions: Vec<Action<_>>| matches!(actions[..], [Action::Measure(10)]);
    assert!(measures(file.finish(2, Outcome::Done(10), "fill")));
    assert!(measures(file.send(Event::Measured(Some(100)))));
    assert!(permit(file.send(Event::Measured(Some(10))), "fill").is_some());
}

/// On a connection with `FUSE_ATOMIC_O_TRUNC`, both replies can be in flight at once.
#[test]
fn a_short_read_waits_for_a_truncation_that_follows_a_truncating_open() {
    let mut file = Script::open(5000, write_only());
    let (thread, handle) = (2, None);
    let open = Event::Begin(
        RequestId(1),
        Caller { thread, handle },
        Access::Truncate(0),
        "open",
    );
    file.send(open);
    file.begin(2, Access::Truncate(10));
    file.size = 10;
    file.finish(1, Outcome::Opened(Handle(2)), "open");
    file.finish(2, Outcome::Done(0), "truncate");
    file.begin(3, Access::Fill(4096..8192));
    assert!(permit(file.finish(3, Outcome::Done(0), "fill"), "fill").is_none());
    assert!(permit(file.send(Event::Measured(Some(5000))), "fill").is_none());
    assert!(permit(file.send(Event::Measured(Some(10))), "fill").is_some());
}

/// The truncating thread has set its size and waits for the read's page, so the kernel ignores every refresh.
#[test]
fn a_short_read_does_not_wait_for_the_size_of_an_ignored_refresh() {
    let mut file = Script::open(100, write_only());
    file.begin(1, Access::Truncate(200));
    file.size = 200;
    file.finish(1, Outcome::Done(0), "truncate");
    (file.size, file.generation) = (0, 2);
    file.begin(2, Access::Fill(0..4096));
    let mut actions = file.finish(2, Outcome::Done(0), "fill");
    for _ in 0..16 {
        assert!(permit(actions, "fill").is_none());
        file.send(Event::Report(caller(2), Report::Refresh(0), "refresh"));
        actions = file.send(Event::Refreshed(Some(200)));
    }
    assert!(permit(actions, "fill").is_some());
}

/// The refreshing thread truncates the cache without the inode's lock, and may get to that late.
#[test]
fn a_write_is_checked_for_zeros_from_the_size_of_a_running_refresh() {
    let mut file = Script::open(100, MODE);
    (file.size, file.generation) = (10, 2);
    assert!(matches!(file.send(Event::Polled)[..], [Action::Refresh]));
    file.send(Event::Report(caller(2), Report::Refresh(10), "refresh"));
    file.begin(1, Access::Truncate(20));
    file.size = 20;
    file.finish(1, Outcome::Done(0), "truncate");
    assert_eq!(file.begin(2, write(0..30, false)).exposed, Some(10..30));
}

/// It holds the write-back of a mapping until its thread wakes up.
#[test]
fn a_drain_waits_for_a_truncation_that_keeps_the_size() {
    let mut file = Script::open(100, MODE);
    file.cache.config_mut().awaits_write_back = false;
    file.fill(0);
    file.begin(1, Access::Truncate(100));
    assert!(permit(file.finish(1, Outcome::Done(0), "truncate"), "truncate").is_some());
    file.now = file.now + Duration::from_secs(1);
    let pass = job(&file.send(Event::Purge));
    let actions = file.send(Event::Dropped(pass));
    let drains = |it: &Action<_>| matches!(it, Action::DropPages { .. });
    assert!(!actions.iter().any(drains), "{actions:?}");
    let lock = Event::Report(caller(2), Report::InodeLocked, "lock");
    assert!(file.send(lock).iter().any(drains));
}

/// Held reads can fill the background slots, which the write-back of a pass needs too.
#[test]
fn a_purge_serves_a_read_if_its_pass_does_not_end() {
    let mut file = Script::open(1 << 20, MODE);
    file.fill(0);
    file.now = file.now + Duration::from_secs(1);
    let first = job(&file.send(Event::Purge));
    let read = |id: u64| {
        Event::Begin(
            RequestId(id),
            caller(2),
            Access::Fill(id << 12..(id + 1) << 12),
            "read",
        )
    };
    assert!(file.send(read(1)).is_empty());
    file.now = file.now + Duration::from_millis(2);
    assert!(permit(file.send(Event::Tick), "read").is_some());
    file.finish(1, Outcome::Done(4096), "read");
    file.now = file.now + Duration::from_millis(2);
    job(&file.send(Event::Dropped(first)));
    assert!(file.send(read(2)).is_empty());
    file.now = file.now + Duration::from_millis(199);
    assert!(file.send(Event::Tick).is_empty());
    file.now = file.now + Duration::from_millis(1);
    assert!(permit(file.send(Event::Tick), "read").is_some());
}

#[test]
fn direct_writes_leave_background_slots_for_write_back() {
    let mut file = Script::open(1 << 20, write_only());
    file.cache.config_mut().waiting_writes_max = 1;
    file.fill(0);
    for (id, waits) in [(1, true), (2, false)] {
        file.begin(id, write(0..10, true));
        let reply = permit(file.finish(id, Outcome::Done(10), "write"), "write");
        assert_eq!(reply.is_none(), waits);
    }
}

/// A thread that wakes up late from a chmod sets the size in its reply.
#[test]
fn a_raise_waits_for_the_lock_of_a_reply_that_sets_the_size() {
    let mut file = Script::new(100);
    file.send(Event::Report(caller(1), Report::Entry(100), "lookup"));
    file.send(Event::Opened {
        handle: HANDLE,
        mode: OpenMode::default(),
        keeps_pages: false,
    });
    let (thread, handle) = (0, None);
    let hidden = Caller { thread, handle };
    file.send(Event::Report(hidden, Report::Set(100), "chmod"));
    (file.size, file.now) = (200, file.now + Duration::from_secs(60));
    let actions = file.send(Event::Report(hidden, Report::Stat(200), "stat"));
    assert!(actions.is_empty(), "{actions:?}");
    assert!(file.cache.poll_inode_lock(INO));
    let actions = file.send(Event::Report(caller(2), Report::InodeLocked, "lock"));
    assert!(matches!(actions[..], [Action::RaiseSize(200)]));
    assert!(permit(file.send(Event::Raised), "stat").is_some());
}

/// The kernel has copied the write over the stores in its range, so omitting that range would bring older bytes back.
#[test]
fn a_write_that_is_not_applied_masks_only_a_possible_append() {
    for outcome in [Outcome::Postponed, Outcome::Failed] {
        for (range, written) in [(10..20, 200), (100..110, 190)] {
            for awaits_write_back in [true, false] {
                let mut file = Script::open(100, MODE);
                file.cache.config_mut().awaits_write_back = awaits_write_back;
                file.fill(0);
                file.size = 200;
                let access = write(range.clone(), false);
                let begin = Event::Begin(RequestId(1), caller(2), access, "write");
                let repair = job(&file.send(begin));
                if !awaits_write_back {
                    file.send(Event::Dropped(repair));
                }
                file.finish(1, outcome, "write");
                let permit = file.begin(2, Access::WriteBack(0..200));
                let parts = permit.parts(0, &[1; 200]);
                assert_eq!(parts.into_iter().flatten().count(), written);
                assert_eq!(permit.generation().is_none(), awaits_write_back);
            }
        }
    }
}

/// A file that another mount has cut from 100 to 50 bytes, with a short read that waits for the refresh.
fn short_read() -> Script {
    let mut file = Script::open(100, MODE);
    file.begin(1, Access::Fill(0..4096));
    (file.size, file.generation) = (50, 2);
    assert!(permit(file.finish(1, Outcome::Done(50), "fill"), "fill").is_none());
    file
}

/// Returns whether the read is answered after a refresh that the kernel ignores.
fn ignore_refresh(file: &mut Script) -> bool {
    let mut actions = file.send(Event::Report(caller(3), Report::Refresh(50), "refresh"));
    actions.extend(file.send(Event::Measured(Some(100))));
    actions.extend(file.send(Event::Refreshed(Some(100))));
    permit(actions, "fill").is_some()
}

/// The kernel ignores every refresh from before it sends the truncation.
#[test]
fn a_short_read_waits_for_the_truncation_that_defeats_its_refresh() {
    let mut file = short_read();
    assert!(!ignore_refresh(&mut file));
    file.begin(2, Access::Truncate(10));
    assert!(!ignore_refresh(&mut file));
    file.size = 10;
    assert!(permit(file.finish(2, Outcome::Done(0), "truncate"), "fill").is_none());
    assert!(permit(file.send(Event::Measured(Some(100))), "fill").is_none());
    assert!(permit(file.send(Event::Measured(Some(10))), "fill").is_some());
}

/// A write that waits for the read's page makes the kernel ignore them all.
#[test]
fn a_short_read_waits_for_a_limited_number_of_refreshes() {
    let mut file = short_read();
    assert_eq!((1..100).find(|_| ignore_refresh(&mut file)), Some(16));
}

#[test]
fn a_short_read_does_not_wait_for_a_truncation_that_needs_the_purge() {
    let mut file = short_read();
    file.accepts_writes = false;
    file.begin(2, Access::Truncate(10));
    assert!(!ignore_refresh(&mut file));
    assert!(permit(file.send(Event::Purge), "fill").is_some());
}

/// A buffered write can take the inode's lock first, and then wait for the read's page.
#[test]
fn a_purge_serves_a_read_if_it_does_not_get_the_inodes_lock() {
    let mut file = Script::open(100, MODE);
    file.cache.config_mut().awaits_write_back = false;
    file.begin(1, Access::Truncate(100));
    file.finish(1, Outcome::Done(0), "truncate");
    file.now = file.now + Duration::from_secs(1);
    let pass = job(&file.send(Event::Purge));
    file.send(Event::Dropped(pass));
    assert!(file.cache.poll_inode_lock(INO));
    let read = Event::Begin(RequestId(2), caller(2), Access::Fill(0..4096), "read");
    assert!(file.send(read).is_empty());
    file.now = file.now + Duration::from_millis(200);
    assert!(permit(file.send(Event::Tick), "read").is_some());
}
