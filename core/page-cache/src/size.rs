//! What the mount knows of the kernel's size of one file (`i_size`).
//!
//! A reply changes that size only when the calling thread wakes up. Until then it is *in flight*, which no measurement shows.
//! Its caller holds the inode's lock, so any later holder of that lock proves that it has taken effect.

use alloc::vec::Vec;
use core::time::Duration;

use polyfs_schema::time::Instant;

use crate::port::Caller;
use crate::watch::Watch;

/// An open sets the size without the inode's lock. It is assumed to have returned after this time.
const OPEN_TIME_MAX: Duration = Duration::from_secs(2);

/// An inclusive range of sizes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Bounds {
    pub(crate) low: u64,
    pub(crate) high: u64,
}

impl Bounds {
    pub(crate) const fn exactly(size: u64) -> Self {
        Self {
            low: size,
            high: size,
        }
    }

    pub(crate) const fn at_most(high: u64) -> Self {
        Self { low: 0, high }
    }

    pub(crate) fn include(&mut self, size: u64) {
        (self.low, self.high) = (self.low.min(size), self.high.max(size));
    }
}

/// How the kernel holds the inode during a change that extends the file.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Hold {
    /// It has the lock, and ignores attributes (`FUSE_I_SIZE_UNSTABLE`): a buffered write, a fallocate or a copy.
    Guarded,
    /// It has the lock: a direct append.
    Exclusive,
    /// It may share the lock: any other direct write.
    Shared,
}

/// The replies to the latest holders of the inode's lock.
#[derive(Clone, Copy, Debug, Default)]
struct InFlight {
    /// Their thread, or 0 if it is unknown or there are several.
    thread: u32,
    /// They set this size.
    set: Option<u64>,
    /// They raise it to this at most.
    end: u64,
    /// The kernel accepts attributes meanwhile.
    is_unguarded: bool,
    /// They end a truncation that leaves the size as it is, so no measurement shows that it has released the write-back.
    hides_truncation: bool,
}

/// The reply to a CREATE, or to an OPEN with O_TRUNC, which sets the size.
#[derive(Debug)]
struct Opening {
    caller: Caller,
    size: u64,
    until: Instant,
}

/// The kernel's size of an open file, and the notifications that are changing it.
#[derive(Debug)]
pub(crate) struct KernelSize {
    /// Holds once the replies in flight have taken effect.
    settled: Bounds,
    /// A lower bound that holds already.
    visible: u64,
    in_flight: InFlight,
    openings: Vec<Opening>,
    pub(crate) watch: Watch,
    /// The target of the running raise.
    raising: Option<u64>,
    /// During a refresh: the largest size that the kernel may have taken from elsewhere.
    refreshing: Option<u64>,
    /// The refresh has its reply, and may be waiting for locked pages.
    is_lowering: bool,
}

impl KernelSize {
    pub(crate) fn new(bounds: Bounds) -> Self {
        Self {
            settled: bounds,
            visible: bounds.low,
            in_flight: InFlight::default(),
            openings: Vec::new(),
            watch: Watch::default(),
            raising: None,
            refreshing: None,
            is_lowering: false,
        }
    }

    pub(crate) const fn settled(&self) -> Bounds {
        self.settled
    }

    pub(crate) const fn visible(&self) -> u64 {
        self.visible
    }

    /// A lower bound on the size at any time when the kernel accepts attributes.
    pub(crate) const fn low_for_attributes(&self) -> u64 {
        match self.in_flight.is_unguarded || !self.openings.is_empty() {
            true => self.visible,
            false => self.settled.low,
        }
    }

    /// Whether a reply in flight would undo a raise.
    pub(crate) const fn is_being_set(&self) -> bool {
        self.in_flight.set.is_some()
    }

    /// Whether a reply in flight would undo a refresh that lowers the size to this.
    pub(crate) const fn may_rise_above(&self, size: u64) -> bool {
        self.in_flight.end > size
    }

    pub(crate) const fn is_raising(&self) -> bool {
        self.raising.is_some()
    }

    pub(crate) const fn is_refreshing(&self) -> bool {
        self.refreshing.is_some()
    }

    pub(crate) const fn is_lowering(&self) -> bool {
        self.is_lowering
    }

    /// Whether the adapter is measuring or changing the size.
    pub(crate) const fn is_busy(&self) -> bool {
        self.watch.is_measuring() || self.is_raising() || self.is_refreshing()
    }

    /// The kernel may or may not take this size.
    pub(crate) fn include(&mut self, size: u64) {
        self.may_fall_to(size);
        self.may_rise_to(size);
    }

    pub(crate) fn may_fall_to(&mut self, size: u64) {
        self.settled.low = self.settled.low.min(size);
        self.visible = self.visible.min(size);
    }

    fn may_rise_to(&mut self, size: u64) {
        self.settled.high = self.settled.high.max(size);
        self.refreshing = self.refreshing.map(|high| high.max(size));
    }

    /// The replies in flight may take effect after the change that was just recorded.
    fn include_in_flight(&mut self) {
        self.may_rise_to(self.in_flight.end);
        let opened = self.openings.iter().map(|it| it.size);
        for size in Vec::from_iter(opened.chain(self.in_flight.set)) {
            self.include(size);
        }
    }

    /// The reply to a SETATTR or a LINK is about to be sent.
    pub(crate) fn set(&mut self, now: Instant, thread: u32, size: u64) {
        self.on_locked();
        self.replace(now, size);
        self.in_flight = InFlight {
            thread,
            set: Some(size),
            end: size,
            is_unguarded: true,
            hides_truncation: false,
        };
    }

    /// The reply that was just [recorded](Self::set) is that of a truncation.
    pub(crate) fn note_truncation(&mut self) {
        self.in_flight.hides_truncation = !self.watch.is_waiting();
    }

    /// Whether only the inode's lock can show that a truncation has returned.
    pub(crate) const fn hides_truncation(&self) -> bool {
        self.in_flight.hides_truncation
    }

    /// The same as [`Self::set`] for an [`Opening`].
    pub(crate) fn open(&mut self, now: Instant, caller: Caller, size: u64) {
        self.replace(now, size);
        self.openings.push(Opening {
            caller,
            size,
            until: now + OPEN_TIME_MAX,
        });
    }

    fn replace(&mut self, now: Instant, size: u64) {
        if self.settled != Bounds::exactly(size) {
            self.watch.expect(now, size, size < self.settled.high);
        }
        self.settled = Bounds::exactly(size);
        self.include(size);
        self.include_in_flight();
    }

    /// The same for a change that ends at `end`.
    pub(crate) fn extend(&mut self, thread: u32, hold: Hold, end: u64) {
        let earlier = self.in_flight;
        let is_parallel =
            hold == Hold::Shared && earlier.thread != thread && earlier.end > self.visible;
        self.in_flight = InFlight {
            thread: if is_parallel { 0 } else { thread },
            set: earlier.set,
            end: earlier.end.max(end),
            is_unguarded: earlier.is_unguarded || hold != Hold::Guarded,
            hides_truncation: false,
        };
        self.watch.on_growth(end);
        self.settled.low = self.settled.low.max(end);
        self.include_in_flight();
    }

    /// A request holds the inode's lock alone and continues no write, so the earlier holders have returned.
    pub(crate) fn on_locked(&mut self) {
        self.in_flight = InFlight::default();
        self.note_returns();
    }

    /// A request that changes the file has arrived. With a handle it holds the inode's lock, but it may continue a write.
    pub(crate) fn on_change(&mut self, caller: Caller) {
        if caller.handle.is_some() && self.is_being_set() {
            self.in_flight = InFlight::default();
        }
        self.openings.retain(|it| it.caller.handle != caller.handle);
        self.note_returns();
    }

    /// A request shows that its thread has begun another system call, and that its handle is open.
    pub(crate) fn on_call(&mut self, now: Instant, caller: Caller) {
        if caller.is_thread(self.in_flight.thread) {
            self.in_flight = InFlight::default();
        }
        self.openings.retain(|it| {
            let own = it.caller;
            now < it.until && own.handle != caller.handle && !caller.is_thread(own.thread)
        });
        self.note_returns();
    }

    fn note_returns(&mut self) {
        if self.openings.is_empty() && !self.is_being_set() {
            if !self.is_lowering {
                self.watch.cancel();
            }
            if self.in_flight.end == 0 {
                self.visible = self.settled.low;
            }
        }
    }

    pub(crate) fn start_raise(&mut self, size: u64) {
        self.raising = Some(size);
        self.watch.on_growth(size);
        self.may_rise_to(size);
    }

    /// Returns the size that the kernel was given. `current` is the file's size, to which the kernel may have returned since.
    pub(crate) fn finish_raise(&mut self, current: u64) -> u64 {
        let size = self.raising.take().expect("a raise is running");
        self.settled.low = self.settled.low.max(size.min(current));
        self.visible = self.visible.max(size.min(current));
        self.include_in_flight();
        size
    }

    pub(crate) fn start_refresh(&mut self) {
        self.refreshing = Some(self.raising.unwrap_or(0));
        self.include_in_flight();
    }

    /// The size for the reply to a refresh. Growth is left to a raise, which waits for stale pages.
    pub(crate) fn lower(&mut self, now: Instant, size: u64) -> u64 {
        self.is_lowering = self.is_refreshing();
        if self.is_lowering && size < self.settled.high {
            self.watch.expect_refresh(now, size);
        }
        self.may_fall_to(size);
        size.min(self.settled.high)
    }

    pub(crate) fn finish_refresh(&mut self, now: Instant, found: Option<u64>) {
        self.is_lowering = false;
        let others = self.refreshing.take().expect("a refresh is running");
        let sent = self.watch.end_refresh();
        if let Some(found) = found {
            // If the kernel has ignored the refresh, only a reply in flight can still change the size.
            let set = (self.in_flight.set).or(self.openings.last().map(|it| it.size));
            if let Some(set) = set.filter(|it| *it != found && sent.is_some_and(|it| it < found)) {
                self.watch.expect(now, set, set < found);
            }
            self.settled.high = found.max(others);
            self.may_fall_to(found);
        }
        self.note_returns();
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn one_thread_proves_nothing_about_a_parallel_write() {
        let (mut size, now) = (KernelSize::new(Bounds::exactly(0)), Instant(0));
        size.extend(1, Hold::Shared, 100);
        size.extend(2, Hold::Shared, 60);
        let (thread, handle) = (2, None);
        size.on_call(now, Caller { thread, handle });
        assert!(size.visible() <= 60, "the other writer may not have woken");
        size.on_locked();
        assert_eq!(size.visible(), 100);
    }
}
