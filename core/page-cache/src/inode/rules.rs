//! Asserts the crate's five rules.
//!
//! A failure aborts the mount. So each assertion compares a decision with the state from which it was just made, and
//! none depends on what the kernel or another mount does. Planted bugs are exempt: the kernel model must find them.

use core::ops::Range;

use polyfs_schema::planted;
use polyfs_schema::time::Instant;

use super::Inode;
use crate::port::{Action, JobId, Permit};
use crate::ranges::{ALL, Ranges, intersection};
use crate::size::Hold;
use crate::waiter::{Needs, Then};

impl<T> Inode<T> {
    /// Rule 1, when a reply starts to wait.
    pub(super) fn check_report_waits(&self, needs: &Needs, then: Then) {
        let low = self.size.settled().low.max(self.size.visible());
        if matches!(then, Then::Report(_)) && self.is_open() && low < self.file_size() {
            assert!(
                needs.size == Some(self.file_size()) || planted!("report_before_raise"),
                "rule 1: attributes wait until the kernel's size is raised"
            );
        }
    }

    /// Rule 1, when a reply is sent. It may still lower the size to the file's, because every refresh can fail.
    pub(super) fn check_report(&self, then: Then, permit: &Permit) {
        if let (Then::Report(size), Some(content)) = (then, self.content)
            && self.is_open()
        {
            assert!(
                size == content.size || permit.is_outdated,
                "rule 1: the kernel does not store an outdated size"
            );
            assert!(
                !permit.is_cacheable || self.has_size(size),
                "rule 1: the kernel caches only attributes with the size that it has"
            );
        }
    }

    /// Rule 3.
    pub(super) fn check_write_back(&self, bytes: &Range<u64>, permit: &Permit) {
        let mut unmasked = Ranges::default();
        for stale in self.pages.stale() {
            unmasked.insert(intersection(&stale.range, bytes));
        }
        for mask in &permit.masks {
            unmasked.remove(&mask.range);
        }
        assert!(
            unmasked.is_empty(),
            "rule 3: a write-back omits stale bytes"
        );
    }

    /// Rules 2, 4 and 5, for the actions of an event that has been handled completely.
    pub(super) fn check_actions(&self, now: Instant, actions: &[Action<T>]) {
        for action in actions {
            match action {
                Action::RaiseSize(size) => assert!(
                    !self.covers_stale_pages(*size) || planted!("raise_over_stale_pages"),
                    "rule 2: stale pages are dropped before the size grows"
                ),
                Action::Purged { is_empty, .. } => {
                    self.check_purged(*is_empty);
                    self.check_appends_ended(now);
                }
                _ => {}
            }
        }
    }

    /// A purge waits for an append only for a limited time.
    fn check_appends_ended(&self, now: Instant) {
        let is_appending = self.appends.may_continue(now) || self.accesses.is_appending();
        assert!(
            !(is_appending && self.accepts_writes() && self.purge.is_patient(now))
                || planted!("purge_inside_append"),
            "rule 5: a lease is not returned inside an append"
        );
    }

    /// A purge may leave pages if there is no lease to return, but must then report that.
    fn check_purged(&self, is_empty: bool) {
        let mut cached = self.pages.unpurged();
        // The pages of held reads have no content yet.
        for locked in self.accesses.locked_pages() {
            cached.remove(locked);
        }
        assert!(
            !is_empty || (cached.is_empty() && !self.accesses.is_filling()),
            "rule 4: a purge reports the pages that it leaves"
        );
        if self.is_leased() {
            assert!(
                is_empty,
                "rule 4: no page is cached when a lease is returned"
            );
            assert!(
                !self.accesses.is_writing_back(&ALL) || planted!("purge_before_write_back"),
                "rule 4: no write-back runs when a lease is returned"
            );
        }
    }
}

/// Rule 2, for a change whose `repair` is still running. A truncation cannot wait, because it holds back the write-back
/// that the repair needs. Nor can a direct write once too many background slots are taken.
pub(super) fn check_write_waits(
    repair: Option<JobId>,
    needs: &Needs,
    then: Then,
    may_delay_write: bool,
) {
    let must_wait = match then {
        Then::Extend(Hold::Guarded, _) => true,
        Then::Extend(Hold::Exclusive | Hold::Shared, _) => may_delay_write,
        _ => false,
    };
    assert!(
        !must_wait || repair.is_none_or(|job| needs.jobs.contains(&job)),
        "rule 2: a write waits for the pages that it made stale"
    );
}

#[cfg(test)]
mod tests {
    use alloc::vec;

    use polyfs_schema::vfs::Handle;

    use super::*;
    use crate::inode::Closed;
    use crate::mask::Mask;
    use crate::pages::Job;
    use crate::port::{Config, Content, OpenMode};
    use crate::size::Bounds;

    /// An open, leased file of 200 bytes. The kernel has 100, in a stale page that is being dropped.
    fn stale_file() -> Inode<()> {
        let config = Config {
            page_bytes: 4096,
            request_bytes: 1 << 20,
            flushes_before_direct_io: true,
            awaits_write_back: true,
            waiting_writes_max: 48,
        };
        let closed = Closed {
            size: Bounds::exactly(100),
            has_pages: false,
        };
        let mut file = Inode::new(&config, closed);
        file.handles.insert(Handle(1), OpenMode::default());
        file.content = Some(Content {
            size: 200,
            generation: 1,
            change: 1,
            is_leased: true,
            accepts_writes: true,
            permissions: (0o644, 0, 0),
        });
        let job = Job {
            ranges: Ranges::of(0..4096),
            masks: vec![Mask::always(100..200)],
            ..Job::default()
        };
        file.pages.start::<()>(job, 200, &mut vec![]);
        file
    }

    #[test]
    #[should_panic(expected = "rule 1: attributes wait")]
    fn a_reply_before_the_raise_is_caught() {
        stale_file().check_report_waits(&Needs::default(), Then::Report(200));
    }

    #[test]
    #[should_panic(expected = "rule 1: the kernel does not store")]
    fn an_outdated_size_is_caught() {
        stale_file().check_report(Then::Report(100), &Permit::default());
    }

    #[test]
    #[should_panic(expected = "rule 2: stale pages")]
    fn a_raise_over_stale_pages_is_caught() {
        stale_file().check_actions(Instant(0), &[Action::RaiseSize(200)]);
    }

    #[test]
    #[should_panic(expected = "rule 2: a write waits")]
    fn a_write_that_returns_early_is_caught() {
        let then = Then::Extend(Hold::Exclusive, 200);
        check_write_waits(Some(JobId(1)), &Needs::default(), then, true);
    }

    #[test]
    #[should_panic(expected = "rule 3")]
    fn an_unmasked_write_back_is_caught() {
        stale_file().check_write_back(&(0..200), &Permit::default());
    }

    #[test]
    #[should_panic(expected = "rule 4: no page")]
    fn a_purge_that_ends_early_is_caught() {
        stale_file().check_actions(
            Instant(0),
            &[Action::Purged {
                requests: 1,
                is_empty: false,
            }],
        );
    }

    #[test]
    #[should_panic(expected = "rule 5")]
    fn a_purge_inside_an_append_is_caught() {
        let (mut file, now) = (stale_file(), Instant(0));
        file.appends.on_written(now, 1, &(100..200), false, 1 << 20);
        file.purge.request(now, true);
        file.check_appends_ended(now);
    }
}
