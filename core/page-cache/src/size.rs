//! Bounds on the kernel's size of one file (`i_size`).
//!
//! A reply changes that size only when the calling thread wakes up, which the mount cannot observe. Such a change stays
//! *pending* until a later request proves that it has happened.

use alloc::vec::Vec;
use core::time::Duration;

use polyfs_schema::time::Instant;
use polyfs_schema::vfs::Handle;

use crate::port::Caller;

/// A thread is assumed to process its reply within this time.
const WAKE_UP_MAX: Duration = Duration::from_secs(2);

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

/// What the kernel does with the size in a reply.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Effect {
    /// It raises its size, and ignores attributes until then (`FUSE_I_SIZE_UNSTABLE`).
    GuardedExtend,
    /// It raises its size.
    Extend,
    /// The same for a direct write that may share the inode's lock. It can extend a file that another mount has truncated.
    SharedExtend,
    /// It sets its size under the inode's lock.
    Set,
    /// It sets its size while it opens this handle.
    SetOnOpen(Handle),
}

impl Effect {
    pub(crate) const fn sets(self) -> bool {
        matches!(self, Self::Set | Self::SetOnOpen(_))
    }
}

#[derive(Debug)]
struct Pending {
    effect: Effect,
    size: u64,
    /// It may lower the kernel's size.
    lowers: bool,
    thread: u32,
    until: Instant,
}

/// The kernel's size of an open file, and the notifications that are changing it.
#[derive(Debug)]
pub(crate) struct KernelSize {
    /// Holds once all pending changes have happened.
    settled: Bounds,
    /// A lower bound that holds already.
    visible: u64,
    pending: Vec<Pending>,
    /// The target of the running raise.
    raising: Option<u64>,
    /// During a refresh: the largest size that the kernel may have taken from elsewhere.
    refreshing: Option<u64>,
    /// The refresh has its reply, and may be waiting for locked pages.
    is_lowering: bool,
}

impl KernelSize {
    pub(crate) const fn new(bounds: Bounds) -> Self {
        Self {
            settled: bounds,
            visible: bounds.low,
            pending: Vec::new(),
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
    pub(crate) fn low_for_attributes(&self) -> u64 {
        let mut pending = self.pending.iter();
        match pending.all(|it| it.effect == Effect::GuardedExtend) {
            true => self.settled.low,
            false => self.visible,
        }
    }

    /// The threads that may have yet to set the size from their replies.
    pub(crate) fn setters(&self) -> Vec<u32> {
        let sets = self
            .pending
            .iter()
            .filter(|it| it.effect.sets() && it.thread != 0);
        sets.map(|it| it.thread).collect()
    }

    /// Those that may have yet to lower it.
    pub(crate) fn truncaters(&self) -> Vec<u32> {
        let lower = self.pending.iter().filter(|it| it.lowers && it.thread != 0);
        lower.map(|it| it.thread).collect()
    }

    pub(crate) const fn is_raising(&self) -> bool {
        self.raising.is_some()
    }

    pub(crate) const fn is_refreshing(&self) -> bool {
        self.refreshing.is_some()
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

    /// Pending changes may happen after the one that was just recorded.
    fn include_pending(&mut self) {
        for index in 0..self.pending.len() {
            let Pending { effect, size, .. } = self.pending[index];
            self.may_rise_to(size);
            if effect.sets() {
                self.may_fall_to(size);
            }
        }
    }

    /// A reply with this effect is about to be sent.
    pub(crate) fn apply(&mut self, now: Instant, thread: u32, effect: Effect, mut size: u64) {
        let lowers = effect.sets() && size < self.settled.high;
        if effect == Effect::Set {
            self.confirm_by_lock();
        }
        if effect.sets() {
            self.settled = Bounds::exactly(size);
            self.visible = self.visible.min(size);
        } else {
            self.settled.low = self.settled.low.max(size);
            let is_parallel = |it: &Pending| {
                [effect, it.effect] == [Effect::SharedExtend; 2]
                    && it.thread != thread
                    && now < it.until
            };
            // The requests of one write(2) take effect together, and after those of the lock's previous holder.
            let earlier = self
                .pending
                .extract_if(.., |it| !it.effect.sets() && !is_parallel(it));
            size = earlier.fold(size, |size, it| size.max(it.size));
        }
        self.may_rise_to(size);
        self.include_pending();
        self.pending.push(Pending {
            effect,
            size,
            lowers,
            thread,
            until: now + WAKE_UP_MAX,
        });
    }

    /// A request holds the inode's lock alone, so the earlier holders have set their sizes.
    pub(crate) fn confirm_by_lock(&mut self) {
        self.retire(|it| !matches!(it.effect, Effect::SetOnOpen(_)));
    }

    /// A request that changes the file has arrived. It may continue a write, so extensions stay pending.
    pub(crate) fn confirm_by_change(&mut self, caller: Caller) {
        self.retire(|it| match it.effect {
            // With a handle, the caller holds the inode's lock.
            Effect::Set => caller.handle.is_some(),
            Effect::SetOnOpen(handle) => caller.handle == Some(handle),
            Effect::Extend | Effect::SharedExtend | Effect::GuardedExtend => false,
        });
    }

    /// A request shows that its thread has begun another system call.
    pub(crate) fn confirm_by_caller(&mut self, now: Instant, caller: Caller) {
        let opened = caller.handle.map(Effect::SetOnOpen);
        self.retire(|it| {
            caller.is_thread(it.thread) || opened == Some(it.effect) || it.until <= now
        });
    }

    pub(crate) fn expire(&mut self, now: Instant) {
        self.retire(|it| it.until <= now);
    }

    fn retire(&mut self, has_happened: impl Fn(&Pending) -> bool) {
        self.pending.retain(|it| !has_happened(it));
        if self.pending.is_empty() {
            self.visible = self.settled.low;
        }
    }

    pub(crate) fn start_raise(&mut self, size: u64) {
        self.raising = Some(size);
        self.may_rise_to(size);
    }

    /// Returns the size that the kernel was given. `current` is the file's size, to which the kernel may have returned since.
    pub(crate) fn finish_raise(&mut self, current: u64) -> u64 {
        let size = self.raising.take().expect("a raise is running");
        self.settled.low = self.settled.low.max(size.min(current));
        self.visible = self.visible.max(size.min(current));
        self.include_pending();
        size
    }

    pub(crate) fn start_refresh(&mut self) {
        self.refreshing = Some(self.raising.unwrap_or(0));
        self.include_pending();
    }

    /// The size for the reply to a refresh. Growth is left to a raise, which waits for stale pages.
    pub(crate) fn lower(&mut self, size: u64) -> u64 {
        self.is_lowering = self.is_refreshing();
        self.may_fall_to(size);
        size.min(self.settled.high)
    }

    pub(crate) const fn is_lowering(&self) -> bool {
        self.is_lowering
    }

    pub(crate) fn finish_refresh(&mut self, found: Option<u64>) {
        self.is_lowering = false;
        let others = self.refreshing.take().expect("a refresh is running");
        if let Some(found) = found {
            self.settled.high = found.max(others);
            self.may_fall_to(found);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_parallel_write_is_pending_until_its_own_thread_has_run() {
        let (mut size, now) = (KernelSize::new(Bounds::exactly(0)), Instant(0));
        size.apply(now, 1, Effect::SharedExtend, 100);
        size.apply(now, 2, Effect::SharedExtend, 60);
        let caller = |thread| Caller {
            thread,
            handle: None,
        };
        size.confirm_by_caller(now, caller(2));
        assert!(size.visible() <= 60, "the other writer may not have woken");
        size.confirm_by_caller(now, caller(1));
        assert_eq!(size.visible(), 100);
    }
}
