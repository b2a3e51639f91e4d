//! Guards against the zeros that the kernel puts into the last page (docs/design/caching.md#extending-a-dirty-page).
//!
//! They endanger only a write through the cache and a mapping's write-back, and so only a file with a read-write handle.

use alloc::vec::Vec;
use core::ops::Range;
use core::time::Duration;

use polyfs_schema::planted;
use polyfs_schema::time::Instant;

use super::{Context, Inode};
use crate::mask::Mask;
use crate::pages::Job;
use crate::port::Access;
use crate::ranges::{Ranges, intersection, overlap};
use crate::waiter::{Needs, Waiter};

/// A request that was queued during an upgrade arrives within this time.
const UPGRADE_TIME: Duration = Duration::from_secs(10);

/// Where the kernel may have zeroed the last page, or may yet.
#[derive(Debug, Default)]
pub(super) struct LastPage {
    /// The kernel's size when it requested a page that reached beyond it. A write that had read that size zeroes the page
    /// from there to its own offset (`fuse_perform_write`).
    outdated_end: Option<u64>,
    /// Cached bytes beyond the kernel's size, which it may zero at any time. Their page is dropped before the size grows.
    beyond_end: Option<Range<u64>>,
    /// See [`crate::Permit::was_end_zeroed`].
    was_zeroed: bool,
    /// The part of a page that a refresh has cut off meanwhile. The kernel may zero it after its size has grown again.
    cut: Range<u64>,
    /// Until then, the same may have happened under an earlier process.
    inherited_until: Instant,
}

impl LastPage {
    pub(super) fn on_inherited(&mut self, now: Instant) {
        self.inherited_until = now + UPGRADE_TIME;
    }

    /// A lock has been granted, so no earlier write competes with the holder's.
    pub(super) const fn on_lock_granted(&mut self) {
        self.outdated_end = None;
    }

    /// The kernel truncates its cache without the inode's lock, so a write may have copied its bytes by then.
    pub(super) fn on_lowered(&mut self, cut: Range<u64>) {
        self.cut = cut;
        self.was_zeroed |= !planted!("truncated_request_unnoticed");
    }

    pub(super) const fn reaches_beyond_end(&self) -> bool {
        self.beyond_end.is_some()
    }
}

impl<T> Inode<T> {
    pub(crate) fn was_end_zeroed(&self, now: Instant) -> bool {
        self.last_page.was_zeroed || now < self.last_page.inherited_until
    }

    /// No write is under way whose bytes were zeroed. A refresh may still truncate the page under the next one.
    pub(super) const fn forget_zeroed_end(&mut self) {
        self.last_page.was_zeroed &= self.size.is_refreshing();
        if !self.last_page.was_zeroed {
            self.last_page.cut = 0..0;
        }
        self.last_page.inherited_until = Instant(0);
    }

    /// A write-back has arrived from a kernel that zeroes its page beyond the size.
    pub(super) fn on_zeroing_write_back(&mut self, range: &Range<u64>) {
        self.last_page.was_zeroed |= !self.pages.around(range.end).is_empty();
        self.pages.on_writing_back(range);
    }

    /// A write-back ends at the kernel's size. If the file is longer, it has zeroed the other bytes of that page.
    pub(super) fn drop_zeroed_page(&mut self, cx: &mut Context<'_, T>, end: u64) {
        let range = end..self.file_size().min(self.pages.round_up(end));
        if !cx.write_back_zeroes || range.is_empty() || !self.pages.is_kept(&range) {
            return;
        }
        let job = Job {
            ranges: Ranges::of(self.pages.around(end)),
            masks: alloc::vec![Mask::zeroed(range)],
            ..Job::default()
        };
        let job = self.start_repair(cx, job);
        for waiter in self.waiters.iter_mut().filter(|it| it.is_guarded()) {
            waiter.needs.jobs.extend(job);
        }
    }

    /// Adds the bytes that the kernel may have zeroed before a change. Returns [`crate::Permit::exposed`].
    pub(super) fn add_zeroed_bytes(
        &mut self,
        cx: &Context<'_, T>,
        change: &Access,
        stale: &mut Vec<Mask>,
    ) -> Option<Range<u64>> {
        stale.extend(self.last_page.beyond_end.take().map(Mask::zeroed));
        let Access::Write {
            range, is_direct, ..
        } = change
        else {
            return None;
        };
        let hole = |end| Mask::zeroed(end..range.start.min(self.pages.round_up(end)));
        stale.extend(self.last_page.outdated_end.take().map(hole));
        let kernel = self.assumed_size();
        let cut = &self.last_page.cut;
        let start = match self.last_page.was_zeroed && overlap(cut, range) {
            true => kernel.low.min(cut.start),
            false => kernel.low,
        };
        let bytes = intersection(range, &(start..self.pages.round_up(kernel.high)));
        let may_be_dirty = || self.can_dirty() && self.pages.may_be_valid(&bytes);
        let is_exposed = !is_direct
            && !bytes.is_empty()
            && (self.was_end_zeroed(cx.now) || (cx.write_back_zeroes && may_be_dirty()))
            && !planted!("extension_exposed_to_write_back");
        let exposed = is_exposed.then_some(bytes);
        stale.extend(exposed.clone().map(Mask::zeroed));
        exposed
    }

    /// Adds what must happen before the kernel receives bytes up to `end`.
    pub(super) fn guard_fill(&mut self, cx: &mut Context<'_, T>, end: u64, needs: &mut Needs) {
        let low = self.size.settled().low;
        if end > low {
            self.last_page.outdated_end = Some(low);
        }
        // A local write raises the size only when it returns, and a write-back until then would zero its bytes.
        if end <= self.size.visible() || !cx.write_back_zeroes || !self.can_dirty() {
            return;
        }
        let writes = self.waiters.iter().map(Waiter::extends_to);
        needs.has_own_growth = end <= writes.fold(low, u64::max);
        needs.size = Some(self.file_size());
        if needs.has_own_growth {
            let job = Job {
                awaits_readers: true,
                ..Job::default()
            };
            needs.size = Some(end);
            needs.jobs.extend(self.start_repair(cx, job));
        }
    }

    /// The kernel receives bytes up to `end`.
    pub(super) fn on_filled_to(&mut self, now: Instant, end: u64) {
        // The kernel reads no page beyond its size. So a read that passes this page shows that `low` is too low, as it is
        // after an upgrade, and zeros in those bytes would be a program's.
        let low = self.size.settled().low;
        if low < end && end <= self.pages.round_up(low) && !self.may_grow(now) {
            self.last_page.beyond_end = Some(low..end);
        }
    }

    /// Drops the page with bytes beyond the kernel's size, once a raise can follow. Earlier, it would only be read again.
    pub(super) fn drop_beyond_end(&mut self, cx: &mut Context<'_, T>) {
        if self.last_page.reaches_beyond_end()
            && self.may_grow(cx.now)
            && let Some(bytes) = self.last_page.beyond_end.take()
        {
            let job = Job {
                ranges: self.pages.cached(&self.pages.covering(&bytes)),
                masks: alloc::vec![Mask::zeroed(bytes)],
                awaits_readers: true,
                ..Job::default()
            };
            self.start_repair(cx, job);
        }
    }
}
