//! Measures the kernel's size until a reply's new size shows.
//!
//! A short read needs that: the kernel pads it with zeros up to the old size. It cannot wait for the inode's lock instead,
//! because the truncating thread keeps that lock while it waits for the read's pages.

use core::time::Duration;

use polyfs_schema::time::Instant;

/// A size is awaited for this time, because another reply may replace it before it is seen.
const TIME_MAX: Duration = Duration::from_secs(1);

#[derive(Clone, Copy, Debug)]
struct Unseen {
    size: u64,
    is_lower: bool,
    /// The kernel may not have taken the lower size of the previous reply either.
    follows_lower: bool,
    /// The reply is to the mount's own stat.
    is_refresh: bool,
    until: Instant,
    /// The running measurement began after the reply.
    is_measured: bool,
}

/// The latest size that a reply has changed, until it has been seen.
#[derive(Debug, Default)]
pub(crate) struct Watch {
    unseen: Option<Unseen>,
    is_measuring: bool,
}

impl Watch {
    /// A reply with this size is about to be sent.
    pub(crate) fn expect(&mut self, now: Instant, size: u64, is_lower: bool) {
        self.unseen = Some(Unseen {
            size,
            is_lower,
            follows_lower: self.awaits_lowering(),
            is_refresh: false,
            until: now + TIME_MAX,
            is_measured: false,
        });
    }

    /// The same for the reply to a refresh.
    pub(crate) fn expect_refresh(&mut self, now: Instant, size: u64) {
        self.expect(now, size, true);
        self.unseen.iter_mut().for_each(|it| it.is_refresh = true);
    }

    /// The refresh has returned, so its size will not show later. Returns that size, if it was awaited.
    pub(crate) fn end_refresh(&mut self) -> Option<u64> {
        self.unseen.take_if(|it| it.is_refresh).map(|it| it.size)
    }

    /// The reply is known to have taken effect.
    pub(crate) const fn cancel(&mut self) {
        self.unseen = None;
    }

    /// The kernel's size is about to grow to this, which would hide a smaller one.
    pub(crate) fn on_growth(&mut self, size: u64) {
        self.unseen.take_if(|it| it.size < size);
    }

    pub(crate) const fn is_waiting(&self) -> bool {
        self.unseen.is_some()
    }

    pub(crate) fn awaits_lowering(&self) -> bool {
        self.unseen
            .is_some_and(|it| it.is_lower || it.follows_lower)
    }

    pub(crate) const fn is_measuring(&self) -> bool {
        self.is_measuring
    }

    /// Returns the size to wait for, if a measurement must start.
    pub(crate) fn start(&mut self) -> Option<u64> {
        let unseen = self.unseen.as_mut().filter(|_| !self.is_measuring)?;
        (unseen.is_measured, self.is_measuring) = (true, true);
        Some(unseen.size)
    }

    /// `found` is `None` if the mount cannot reach the file.
    pub(crate) fn finish(&mut self, now: Instant, found: Option<u64>) {
        self.is_measuring = false;
        self.unseen.take_if(|it| {
            let shows = |found| found == it.size || (it.is_lower && found < it.size);
            it.is_measured && (found.is_none_or(shows) || it.until <= now)
        });
    }
}
