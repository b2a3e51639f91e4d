//! Tracks whether the kernel may have missed a file's growth on another machine.
//!
//! The kernel ignores an attribute reply if a write to the file completes while the request is in flight
//! (`fuse_change_attributes`). A read by one thread would then end at the old size because another thread writes.

use crate::racing_reads::ANY_THREAD;

/// What the mount knows about the kernel's size of one open file.
#[derive(Default)]
pub(crate) struct KernelSize {
    /// The last reported size, raised by the mount's own writes.
    size: Option<u64>,
    /// The kernel may have ignored the reply that reported a growth.
    may_lag: bool,
    /// The thread that has written to the file, or [`ANY_THREAD`] for several.
    writer: Option<u32>,
}

impl KernelSize {
    pub(crate) fn start_write(&mut self, tid: u32) {
        let is_alone = self.writer.is_none_or(|writer| writer == tid);
        self.writer = Some(if is_alone { tid } else { ANY_THREAD });
    }

    /// The kernel extends the file to `end` itself.
    pub(crate) fn finish_write(&mut self, end: u64) {
        self.size = self.size.map(|size| size.max(end));
    }

    /// A reply to `tid` reports `size`. Returns whether the kernel may be left with a smaller one.
    pub(crate) fn report(&mut self, tid: u32, size: u64) -> bool {
        let has_grown = self.size.replace(size).is_none_or(|last| size > last);
        let can_race = self
            .writer
            .is_some_and(|writer| writer != tid || tid == ANY_THREAD);
        self.may_lag = (self.may_lag || has_grown) && can_race && size > 0;
        self.may_lag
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

    const WRITER: u32 = 1;
    const READER: u32 = 2;

    fn written_file() -> KernelSize {
        let mut file = KernelSize::default();
        assert!(!file.report(READER, 10));
        file.start_write(WRITER);
        file
    }

    #[test]
    fn a_growth_is_in_doubt_until_it_is_confirmed() {
        let mut file = written_file();
        assert!(!file.report(READER, 10));
        assert!(file.report(READER, 20));
        assert!(file.report(READER, 20));
        assert!(file.report(READER, 30));
        file.confirm(20);
        assert!(file.report(READER, 30));
        file.confirm(30);
        assert!(!file.report(READER, 30));
    }

    #[test]
    fn a_thread_does_not_race_with_itself() {
        let mut file = written_file();
        assert!(!file.report(WRITER, 20));
        file.start_write(READER);
        assert!(file.report(WRITER, 30));
    }

    #[test]
    fn the_kernel_knows_its_own_changes() {
        let mut file = written_file();
        file.finish_write(20);
        assert!(!file.report(READER, 20));
        file.set(5);
        assert!(file.report(READER, 20), "it has grown back");
    }
}
