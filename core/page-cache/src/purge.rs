//! Empties a file's page cache while programs use it.
//!
//! Requests that would add pages are held. A held request may have locked a page that an invalidation needs: it is then
//! served, and another *pass* drops just the pages that it added.
//!
//! Older kernels write back a copy of a page, and drop the page without waiting. A *drain* makes those writes arrive.

use core::ops::Range;
use core::time::Duration;

use polyfs_schema::planted;
use polyfs_schema::time::Instant;

use crate::appends::CALL_TIME_MAX;
use crate::port::JobId;
use crate::ranges::Ranges;

/// A pass waits this long after a read, so that the reader can use its page.
const COPY_TIME: Duration = Duration::from_millis(1);
/// After this time, a pass is assumed to wait for the held requests in its ranges. It doubles with each pass, so that one
/// ends without having served any.
const LOCK_TIME: Duration = Duration::from_millis(2);
/// After this time, it may wait for the background slots that the others use.
pub(crate) const SLOT_TIME: Duration = Duration::from_millis(200);
/// A thread in fsync(2) holds further write-back until it has woken up from the previous one.
const WAKE_TIME: Duration = Duration::from_millis(5);
/// A thread that keeps truncating the file delays a purge by this many drains.
const DRAINS_MAX: u32 = 3;

#[derive(Debug)]
struct Pass {
    job: JobId,
    ranges: Ranges,
    started: Instant,
    /// See [`LOCK_TIME`].
    blocked_at: Instant,
}

impl Pass {
    /// [`SLOT_TIME`], which grows too, so that a slow drain ends without having served a read.
    fn slot_time(&self) -> Duration {
        SLOT_TIME.max(self.blocked_at.since(self.started))
    }
}

/// What a purge does next.
#[derive(Debug, PartialEq, Eq)]
pub(crate) enum Step {
    Wait,
    /// Start a pass over the whole file.
    DropAll,
    /// Start a pass over the pages that were added since.
    DropAdded,
    /// Wait for the write-backs that the kernel has queued.
    Drain,
    /// Answer this many requests.
    Finish(u32),
}

/// The state of the file that a purge depends on.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Progress {
    pub(crate) is_leased: bool,
    pub(crate) is_filling: bool,
    pub(crate) is_writing_back: bool,
    pub(crate) is_truncating: bool,
    pub(crate) may_have_copies: bool,
    pub(crate) is_empty: bool,
}

/// One file's purges.
#[derive(Debug, Default)]
pub(crate) struct Purge {
    requests: u32,
    /// Passes that started after the latest request.
    passes: u32,
    pass: Option<Pass>,
    /// The remaining drains for the pages that have been dropped.
    drains: u32,
    /// Since the latest drain began, no request that can hold write-back in the kernel has run (`fuse_set_nowrite`).
    is_drained: bool,
    /// The client has yet to receive the result.
    is_finishing: bool,
    /// Until when it waits for the end of an append.
    patient_until: Instant,
    last_fill: Instant,
    last_write_back: Instant,
}

impl Purge {
    pub(crate) const fn is_active(&self) -> bool {
        self.requests > 0 || self.is_finishing
    }

    pub(crate) const fn is_requested(&self) -> bool {
        self.requests > 0
    }

    /// Whether the latest purge would still wait for the end of an append.
    pub(crate) fn is_patient(&self, now: Instant) -> bool {
        now < self.patient_until
    }

    pub(crate) fn request(&mut self, now: Instant, is_patient: bool) {
        if !is_patient {
            self.patient_until = now;
        } else if self.requests == 0 {
            self.patient_until = now + CALL_TIME_MAX;
        }
        (self.requests, self.passes) = (self.requests + 1, 0);
    }

    pub(crate) const fn acknowledge(&mut self) {
        self.is_finishing = false;
    }

    pub(crate) const fn on_filled(&mut self, now: Instant) {
        self.last_fill = now;
    }

    pub(crate) const fn on_written_back(&mut self, now: Instant) {
        self.last_write_back = now;
    }

    pub(crate) fn on_started(&mut self, started: Instant, job: JobId, ranges: Ranges) {
        self.pass = Some(Pass {
            job,
            ranges,
            started,
            blocked_at: started + LOCK_TIME * 2_u32.saturating_pow(self.passes),
        });
        self.passes += 1;
    }

    pub(crate) fn on_dropped(&mut self, job: JobId) {
        self.pass.take_if(|pass| pass.job == job);
    }

    /// Whether a request that adds pages, and may have locked `locked`, must wait.
    pub(crate) fn holds(&self, now: Instant, locked: &Range<u64>, is_filling: bool) -> bool {
        let is_needed = self.pass.as_ref().is_some_and(|pass| {
            (now >= pass.blocked_at && pass.ranges.overlaps(locked))
                || (now >= pass.started.max(self.last_fill) + pass.slot_time() && !is_filling)
        });
        self.is_active() && !is_needed
    }

    pub(crate) fn step(&mut self, now: Instant, file: Progress) -> Step {
        self.is_drained &= !file.is_writing_back && !file.is_truncating;
        // The file may have been opened for writing since the pass began.
        if file.may_have_copies && self.pass.as_ref().is_some_and(|it| !it.ranges.is_empty()) {
            (self.drains, self.is_drained) = (DRAINS_MAX, false);
        }
        if self.requests == 0 || self.is_finishing || self.pass.is_some() {
            return Step::Wait;
        }
        // Without a lease, reads can take any time, and no recall waits for the result.
        let is_dropped =
            self.passes > 0 && (!file.is_leased || (file.is_empty && !file.is_filling));
        let must_drain = file.is_leased && self.drains > 0 && !self.is_drained;
        if self.passes > 0
            && file.is_leased
            && (file.is_writing_back || (is_dropped && must_drain && file.is_truncating))
            && !planted!("purge_before_write_back")
        {
            Step::Wait
        } else if is_dropped && must_drain && !planted!("purge_without_drain") {
            if now < self.last_write_back + WAKE_TIME {
                return Step::Wait;
            }
            (self.drains, self.is_drained) = (self.drains - 1, true);
            Step::Drain
        } else if is_dropped {
            (self.drains, self.is_finishing) = (0, true);
            Step::Finish(core::mem::take(&mut self.requests))
        } else if file.is_leased && (file.is_filling || now < self.last_fill + COPY_TIME) {
            Step::Wait
        } else {
            if file.may_have_copies {
                (self.drains, self.is_drained) = (DRAINS_MAX, false);
            }
            if self.passes == 0 {
                Step::DropAll
            } else {
                Step::DropAdded
            }
        }
    }

    /// The next time at which [`Self::holds`] or [`Self::step`] may change its result.
    pub(crate) fn deadline(&self, now: Instant) -> Option<Instant> {
        let times = match &self.pass {
            _ if self.requests == 0 => return None,
            Some(pass) => [
                pass.blocked_at,
                pass.started.max(self.last_fill) + pass.slot_time(),
            ],
            None => [self.last_fill + COPY_TIME, self.last_write_back + WAKE_TIME],
        };
        let recheck = self.pass.is_none().then_some(now + SLOT_TIME);
        times.into_iter().filter(|at| *at > now).min().or(recheck)
    }
}
