//! Tracks whether the kernel may have missed a file's growth on another machine.
//!
//! The kernel ignores an attribute reply if a write, an invalidation or another reply completes before the calling thread
//! has processed it (`fuse_change_attributes`). That thread's read would then end at the old size.

/// What the mount knows about the kernel's size of one file.
#[derive(Default)]
pub(crate) struct KernelSize {
    /// The last reported size, raised by the mount's own writes. `None` while the inode is new to the kernel, which then
    /// ignores no reply.
    size: Option<u64>,
    /// The kernel may have ignored the reply that reported a growth.
    may_lag: bool,
}

impl KernelSize {
    /// The kernel extends the file to `end` itself.
    pub(crate) fn finish_write(&mut self, end: u64) {
        self.size = self.size.map(|size| size.max(end));
    }

    /// A reply reports `size`. Returns whether the kernel may be left with a smaller one.
    pub(crate) fn report(&mut self, size: u64) -> bool {
        let has_grown = self.size.replace(size).is_some_and(|last| size > last);
        self.may_lag = (self.may_lag || has_grown) && size > 0;
        self.may_lag
    }

    pub(crate) const fn may_lag(&self) -> bool {
        self.may_lag
    }

    /// The size to give the kernel for a reply that reported `size`. It is less if the file has shrunk since.
    pub(crate) fn lagging_up_to(&self, size: u64) -> Option<u64> {
        let last = self.size.filter(|_| self.may_lag)?;
        Some(last.min(size))
    }

    /// The kernel has `size` for certain.
    pub(crate) fn confirm(&mut self, size: u64) {
        self.may_lag &= self.size.is_some_and(|last| last > size);
    }

    /// The reply to a truncation, which the kernel never ignores.
    pub(crate) const fn set(&mut self, size: u64) {
        (self.size, self.may_lag) = (Some(size), false);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn known_file() -> KernelSize {
        let mut file = KernelSize::default();
        assert!(!file.report(10));
        file
    }

    #[test]
    fn a_growth_is_in_doubt_until_it_is_confirmed() {
        let mut file = known_file();
        assert!(!file.report(10));
        assert!(file.report(20));
        assert!(file.report(20));
        assert!(file.report(30));
        file.confirm(20);
        assert!(file.report(30));
        file.confirm(30);
        assert!(!file.report(30));
    }

    #[test]
    fn a_late_notification_does_not_undo_a_truncation() {
        let mut file = known_file();
        file.report(30);
        assert_eq!(file.lagging_up_to(20), Some(20));
        file.report(15);
        assert_eq!(file.lagging_up_to(20), Some(15));
        file.set(5);
        assert_eq!(file.lagging_up_to(20), None);
    }

    #[test]
    fn the_kernel_knows_its_own_changes() {
        let mut file = known_file();
        file.finish_write(20);
        assert!(!file.report(20));
        file.set(5);
        assert!(file.report(20), "it has grown back");
    }
}
