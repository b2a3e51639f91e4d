//! Prefetches in flight, their flow control, and the files that hold prefetched leases and bytes.

use alloc::collections::VecDeque;
use core::time::Duration;

use bytes::Bytes;
use polyfs_collections::SortedMap;
use polyfs_schema::ids::GroupId;
use polyfs_schema::limits::SMALL_INLINE_BYTES_MAX;
use polyfs_schema::place::{Cookie, Ino};
use polyfs_schema::time::Instant;

/// The window halves when a response takes this much longer than its round trips.
const QUEUEING_MAX: Duration = Duration::from_millis(100);
const WINDOW_MIN: usize = 16 << 10;
const WINDOW_INITIAL: usize = 64 << 10;
const WINDOW_MAX: usize = 2 << 20;

/// A file's prefetched first bytes. They are valid until its lease ends or a job changes it.
#[derive(Clone, Debug, Default)]
pub(in crate::content) enum Head {
    #[default]
    Absent,
    /// The request waits for the window.
    Queued,
    /// Reads wait for the prefetch with this number.
    InFlight(u64),
    Ready(Bytes),
}

impl Head {
    pub(in crate::content) const fn is_in_flight(&self) -> bool {
        matches!(self, Self::InFlight(_))
    }

    /// The bytes, for a read that ends at `end`. They are freed once they have been read to their end.
    pub(super) fn read_to(&mut self, end: u64) -> Option<Bytes> {
        let Self::Ready(bytes) = core::mem::take(self) else {
            return None;
        };
        if end < bytes.len() as u64 {
            *self = Self::Ready(bytes.clone());
        }
        Some(bytes)
    }
}

/// What a prefetch requests.
#[derive(Clone, Copy, Debug)]
pub(in crate::content) enum Target {
    Leases,
    Listing(Ino),
    /// Entries of a directory whose files are being looked up.
    Page(Ino),
    /// The names after this cookie, for a directory's filter.
    Names(Ino, Cookie),
    Head(Ino),
}

#[derive(Debug)]
struct InFlight {
    target: Target,
    bytes: usize,
    sent: Instant,
}

/// The state of a mount's prefetching.
#[derive(Debug)]
pub(in crate::content) struct PrefetchState {
    in_flight: SortedMap<u64, InFlight>,
    /// The most response bytes that may be expected at a time.
    window: usize,
    last_decrease: Instant,
    /// A moving average of the inline content in prefetched grants.
    inline_bytes: usize,
    /// Files whose first bytes have yet to be requested.
    pub(in crate::content) queued: VecDeque<Ino>,
    /// For each data region, the prefetch whose log position queued files wait for.
    pub(super) confirming: SortedMap<GroupId, u64>,
    /// Files that may have a [`Head`], oldest first.
    pub(super) heads: VecDeque<Ino>,
    /// Files that may hold a prefetched lease, oldest first.
    pub(super) leases: VecDeque<Ino>,
}

impl PrefetchState {
    pub(in crate::content) fn is_idle(&self) -> bool {
        self.in_flight.is_empty()
    }

    pub(super) fn awaits_names(&self, dir: Ino) -> bool {
        self.in_flight
            .values()
            .any(|it| matches!(it.target, Target::Names(of, _) if of == dir))
    }

    pub(in crate::content) const fn window(&self) -> usize {
        self.window
    }

    /// The expected size of a prefetched grant.
    pub(super) fn grant_bytes(&self) -> usize {
        self.inline_bytes.max(SMALL_INLINE_BYTES_MAX)
    }

    pub(super) const fn note_grant(&mut self, inline_bytes: usize) {
        self.inline_bytes = (self.inline_bytes * 7 + inline_bytes) / 8;
    }

    pub(super) fn free_bytes(&self) -> usize {
        self.window
            .saturating_sub(self.in_flight.values().map(|it| it.bytes).sum())
    }

    pub(in crate::content) fn start(
        &mut self,
        sent: Instant,
        id: u64,
        target: Target,
        bytes: usize,
    ) {
        self.in_flight.insert(
            id,
            InFlight {
                target,
                bytes,
                sent,
            },
        );
    }

    /// Ends a prefetch, which needed two round trips: one to the leader, and one for its read index.
    pub(in crate::content) fn finish(
        &mut self,
        now: Instant,
        id: u64,
        round_trip: Duration,
    ) -> Option<Target> {
        let InFlight {
            target,
            bytes,
            sent,
        } = self.in_flight.remove(&id)?;
        self.confirming.retain(|_, it| *it != id);
        let queueing = now.since(sent).saturating_sub(round_trip * 2);
        if queueing < QUEUEING_MAX / 2 {
            self.window = (self.window + bytes).min(WINDOW_MAX);
        } else if queueing > QUEUEING_MAX && sent >= self.last_decrease {
            self.window = (self.window / 2).max(WINDOW_MIN);
            self.last_decrease = now;
        }
        Some(target)
    }
}

impl Default for PrefetchState {
    fn default() -> Self {
        Self {
            in_flight: SortedMap::new(),
            window: WINDOW_INITIAL,
            last_decrease: Instant(0),
            inline_bytes: 0,
            queued: VecDeque::new(),
            confirming: SortedMap::new(),
            heads: VecDeque::new(),
            leases: VecDeque::new(),
        }
    }
}
