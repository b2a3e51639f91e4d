//! Orders the accesses to one file.
//!
//! Several threads read the kernel's requests, and any thread completes them. So a change never runs beside a fill or a
//! write-back of its pages, and the requests of one large append run in the order of their offsets.

use alloc::vec::Vec;
use core::ops::Range;
use core::time::Duration;

use polyfs_schema::planted;
use polyfs_schema::time::Instant;

use crate::port::{Access, Caller, JobId, RequestId};
use crate::ranges::overlap;
use crate::size::Bounds;

/// How long an append at an unexpected offset waits for one with a lower offset.
const REORDER_TIME: Duration = Duration::from_millis(10);
/// The same if the kernel's size cannot have reached that offset.
const PREDECESSOR_TIME: Duration = Duration::from_secs(2);

impl Access {
    pub(crate) const fn is_change(&self) -> bool {
        !self.uses_pages() && !matches!(self, Self::DirectRead(_))
    }

    const fn uses_pages(&self) -> bool {
        matches!(self, Self::Fill(_) | Self::WriteBack(_))
    }

    /// The range of an append whose requests the kernel may send all at once.
    const fn direct_append(&self) -> Option<&Range<u64>> {
        match self {
            Self::Write {
                range,
                is_append: true,
                is_direct: true,
            } => Some(range),
            _ => None,
        }
    }

    /// The bytes that it reads or changes in a file of `size` bytes.
    fn extent(&self, size: u64) -> Range<u64> {
        match self {
            Self::Fill(range) | Self::DirectRead(range) | Self::WriteBack(range) => range.clone(),
            Self::Write {
                is_append: true,
                range,
                ..
            } => range.start.min(size)..u64::MAX,
            Self::Write { range, .. } | Self::Allocate { range, .. } => {
                range.start.min(size)..range.end
            }
            Self::Truncate(new) => size.min(*new)..u64::MAX,
        }
    }
}

/// An access from its arrival to the end of the client's call; a fill, to its reply.
#[derive(Debug)]
pub(crate) struct Entry {
    pub(crate) id: RequestId,
    pub(crate) caller: Caller,
    pub(crate) access: Access,
    pub(crate) arrived: Instant,
    /// A lower bound on the file's size since it started.
    pub(crate) size: u64,
    /// The running invalidation of the pages that it makes stale.
    pub(crate) repair: Option<JobId>,
    /// It is a write that may be an append.
    pub(crate) is_at_end: bool,
    /// It is a short fill that waits for the kernel's size to fall. The kernel ignores refreshes during a truncation, which
    /// therefore goes first. It drops the fill's pages afterwards if it changes the size.
    pub(crate) is_padded: bool,
}

impl Entry {
    fn conflicts(&self, other: &Self) -> bool {
        let (a, b) = (&self.access, &other.access);
        let excludes = (a.is_change() && b.uses_pages()) || (b.is_change() && a.uses_pages());
        let overtakes = other.is_padded && matches!(a, Access::Truncate(_));
        (excludes && !overtakes && overlap(&a.extent(self.size), &b.extent(other.size)))
            || (a.direct_append().is_some() && b.direct_append().is_some())
    }
}

/// The accesses to one file.
#[derive(Debug)]
pub(crate) struct Accesses<T> {
    queued: Vec<(Entry, T)>,
    running: Vec<Entry>,
    /// Where the kernel believes that the latest direct append ends.
    append_end: u64,
    /// The next write(2) may begin below `append_end`, so that a request there need not be its first.
    may_restart: bool,
    /// The size before the latest truncation, which an append may have read.
    shrunk_from: u64,
    /// An append from here on may be a later request of a write(2) that read the kernel's size before a raise.
    ambiguous_from: u64,
    /// See [`crate::Config::request_bytes`].
    request_bytes: u64,
}

impl<T> Accesses<T> {
    pub(crate) const fn new(request_bytes: u64) -> Self {
        Self {
            queued: Vec::new(),
            running: Vec::new(),
            append_end: 0,
            may_restart: false,
            shrunk_from: 0,
            ambiguous_from: u64::MAX,
            request_bytes,
        }
    }

    pub(crate) const fn is_idle(&self) -> bool {
        self.queued.is_empty() && self.running.is_empty()
    }

    pub(crate) fn running(&self) -> impl Iterator<Item = &Access> {
        self.running.iter().map(|entry| &entry.access)
    }

    pub(crate) fn is_filling(&self) -> bool {
        self.running().any(|it| matches!(it, Access::Fill(_)))
    }

    pub(crate) fn is_appending(&self) -> bool {
        self.running.iter().any(|entry| entry.is_at_end)
    }

    pub(crate) fn is_truncating(&self) -> bool {
        self.running().any(|it| matches!(it, Access::Truncate(_)))
    }

    /// Whether a truncation has been queued for less than `time`.
    pub(crate) fn has_new_truncation(&self, now: Instant, time: Duration) -> bool {
        let mut queued = self.queued.iter().map(|(entry, _)| entry);
        queued.any(|it| matches!(it.access, Access::Truncate(_)) && now < it.arrived + time)
    }

    pub(crate) fn is_writing_back(&self, bytes: &Range<u64>) -> bool {
        let queued = self.queued.iter().map(|(entry, _)| &entry.access);
        queued
            .chain(self.running())
            .any(|it| matches!(it, Access::WriteBack(range) if overlap(range, bytes)))
    }

    /// The pages that wait for their content.
    pub(crate) fn locked_pages(&self) -> impl Iterator<Item = &Range<u64>> {
        let queued = self.queued.iter().map(|(entry, _)| &entry.access);
        queued.chain(self.running()).filter_map(|it| match it {
            Access::Fill(range) => Some(range),
            _ => None,
        })
    }

    pub(crate) fn enqueue(&mut self, entry: Entry, token: T) {
        let offset = |entry: &Entry| entry.access.direct_append().map(|range| range.start);
        let successor = offset(&entry).and_then(|own| {
            let mut queued = self.queued.iter();
            queued.position(|(other, _)| offset(other) > Some(own))
        });
        self.queued
            .insert(successor.unwrap_or(self.queued.len()), (entry, token));
    }

    /// Until when an append waits for an earlier request of its system call.
    fn awaits_predecessor(&self, entry: &Entry, kernel: Bounds) -> Option<Instant> {
        let offset = entry.access.direct_append()?.start;
        let continues = offset == self.append_end;
        let is_first = offset < self.ambiguous_from
            && (offset == kernel.low || (offset == kernel.high && !self.may_restart));
        if is_first || planted!("append_parts_unordered") || (continues && !self.may_restart) {
            None
        } else if offset > kernel.high && !continues && offset != self.shrunk_from {
            Some(entry.arrived + PREDECESSOR_TIME)
        } else {
            Some(entry.arrived + REORDER_TIME)
        }
    }

    /// Takes the first access that may start in a file of `size` bytes. Pass it to [`Self::start`] next.
    pub(crate) fn next(
        &mut self,
        now: Instant,
        size: u64,
        kernel: Bounds,
        is_held: impl Fn(&Entry) -> bool,
    ) -> Option<(Entry, T)> {
        for (entry, _) in &mut self.queued {
            entry.size = size;
        }
        for entry in &mut self.running {
            entry.size = entry.size.min(size);
        }
        let index = (0..self.queued.len()).find(|index| {
            let entry = &self.queued[*index].0;
            // Invalidations wait for write-back, so it overtakes the queue.
            let overtakes = matches!(entry.access, Access::WriteBack(_));
            let earlier = self.queued[..*index].iter().map(|(other, _)| other);
            let earlier = earlier.filter(|other| {
                !overtakes
                    && (!is_held(other) || other.access.is_change() == entry.access.is_change())
            });
            let mut others = self.running.iter().chain(earlier);
            !is_held(entry)
                && self.awaits_predecessor(entry, kernel) <= Some(now)
                && !others.any(|other| entry.conflicts(other))
        })?;
        Some(self.queued.remove(index))
    }

    pub(crate) fn start(&mut self, entry: Entry) {
        if let Some(range) = entry.access.direct_append() {
            (self.append_end, self.may_restart) = (range.end, false);
            self.ambiguous_from = range.end.saturating_add(self.request_bytes);
        }
        self.running.push(entry);
    }

    pub(crate) const fn on_shrunk(&mut self, from: u64) {
        (self.may_restart, self.shrunk_from) = (true, from);
    }

    /// A write has failed.
    pub(crate) const fn restart_appends(&mut self) {
        self.may_restart = true;
    }

    /// The kernel's size is about to be raised from at least `size`.
    pub(crate) fn on_raise(&mut self, size: u64) {
        self.ambiguous_from = self.ambiguous_from.min(size + self.request_bytes);
    }

    pub(crate) fn finish(&mut self, id: RequestId) -> Entry {
        let index = self.running.iter().position(|entry| entry.id == id);
        self.running.remove(index.expect("the access is running"))
    }

    pub(crate) fn on_repaired(&mut self, job: JobId) {
        for entry in &mut self.running {
            entry.repair.take_if(|own| *own == job);
        }
    }

    /// When a queued access may become ready: by its own timeout, or after being held for `hold_time`.
    pub(crate) fn deadline(
        &self,
        now: Instant,
        kernel: Bounds,
        hold_time: Duration,
    ) -> Option<Instant> {
        let times = self.queued.iter().flat_map(|(entry, _)| {
            let ordered = self.awaits_predecessor(entry, kernel);
            [ordered, Some(entry.arrived + hold_time)]
        });
        times.flatten().filter(|at| *at > now).min()
    }
}
