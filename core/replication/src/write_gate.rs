//! Decides when a bulk write may enter a region's log (docs/design/network.md#commits-beside-bulk-work).
//!
//! A log commits in order, so a small write waits for every uncommitted byte ahead of it. The gate keeps the other bulk
//! writes in front of the leader, where small ones overtake them. To the protocol this is a delay in the network.

use alloc::collections::VecDeque;
use alloc::vec::Vec;
use core::time::Duration;

use polyfs_schema::ids::VolumeId;
use polyfs_schema::limits::SHORT_BYTES_MAX;
use polyfs_schema::place::Ino;
use polyfs_schema::time::Instant;

/// Short writes never wait while their volume has at most this much of them uncommitted.
const SHORT_TOTAL_BYTES_MAX: u64 = 512 << 10;
/// The queueing delay that bulk writes may cause beside commits, and their smallest window in bytes.
const BESIDE_COMMITS: (Duration, u64) = (Duration::from_millis(10), 512 << 10);
/// The same without commits. It bounds the wait of the first one.
const ALONE: (Duration, u64) = (Duration::from_millis(250), 4 << 20);
/// A longer sync is probably queued behind bulk data itself, and must not widen the window.
const SYNC_TIME_MAX: Duration = Duration::from_millis(10);
/// One write starts at least this often, because those in progress may be waiting for another region.
const INTERVAL_MAX: Duration = Duration::from_secs(2);

/// A write of file data.
#[derive(Clone, Copy, Debug)]
pub struct Write {
    volume: VolumeId,
    ino: Ino,
    bytes: u64,
}

impl Write {
    /// A write of `bytes` to a file of `volume`.
    #[must_use]
    pub const fn new(volume: VolumeId, ino: Ino, bytes: u64) -> Self {
        Self { volume, ino, bytes }
    }

    /// Whether it is small enough to be part of a commit.
    const fn is_short(&self) -> bool {
        self.bytes <= SHORT_BYTES_MAX as u64
    }
}

#[derive(Debug)]
struct Running {
    id: u64,
    write: Write,
    started: Instant,
    /// The bytes that must commit until it has, including its own.
    queued_bytes: u64,
}

/// The gate of one region's leader. `T` is a waiting request.
#[derive(Debug)]
pub struct WriteGate<T> {
    waiting: VecDeque<(Write, T)>,
    /// Oldest first.
    bulk: Vec<Running>,
    /// The uncommitted writes that bypassed the window, with their IDs.
    short: Vec<(u64, Write)>,
    /// The bytes per second that the last bulk write measured; never zero.
    rate: Option<u64>,
    has_commits: bool,
    /// The part of a bulk write's latency in which it does not use the link.
    overhead: Duration,
}

impl<T> Default for WriteGate<T> {
    fn default() -> Self {
        Self {
            waiting: VecDeque::new(),
            bulk: Vec::new(),
            short: Vec::new(),
            rate: None,
            has_commits: false,
            overhead: Duration::ZERO,
        }
    }
}

impl<T> WriteGate<T> {
    /// Sets whether the node has seen small writes recently, the round trip to the followers, and the time of a sync.
    pub fn observe(&mut self, has_commits: bool, round_trip: Duration, sync_time: Duration) {
        self.has_commits = has_commits;
        // The extent and the log are synced in turn.
        self.overhead = round_trip + sync_time.min(SYNC_TIME_MAX) * 2;
    }

    /// The number of waiting requests.
    #[must_use]
    pub fn waiting(&self) -> usize {
        self.waiting.len()
    }

    /// Returns the request if it may start now, and keeps it otherwise.
    pub fn offer(&mut self, write: Write, request: T) -> Option<T> {
        if self.bypasses(write) || (self.waiting.is_empty() && self.has_room()) {
            return Some(request);
        }
        self.waiting.push_back((write, request));
        None
    }

    /// When [`Self::pop`] next returns a request, unless a write finishes first.
    #[must_use]
    pub fn poll_timeout(&self) -> Option<Instant> {
        self.waiting.front()?;
        let Some(last) = self.bulk.last().filter(|_| !self.has_room()) else {
            return Some(Instant::default());
        };
        let interval = match self.rate.filter(|_| self.bulk.len() == 1) {
            // One write fills the window. The next follows once that has left the link, which would idle during the syncs.
            Some(rate) => Duration::from_micros(last.write.bytes * 1_000_000 / rate)
                .saturating_sub(self.overhead),
            None => INTERVAL_MAX,
        };
        Some(last.started + interval.min(INTERVAL_MAX))
    }

    /// The next request that may start. Volumes take turns, and so do the files of each.
    pub fn pop(&mut self, now: Instant) -> Option<T> {
        self.poll_timeout().filter(|at| *at <= now)?;
        let (write, request) = self.waiting.pop_front()?;
        self.move_back(|it| it.ino == write.ino);
        self.move_back(|it| it.volume == write.volume);
        Some(request)
    }

    /// Records that the leader has received a write.
    pub fn started(&mut self, now: Instant, id: u64, write: Write) {
        if self.bypasses(write) {
            return self.short.push((id, write));
        }
        // Beyond the window, a write starts only if those ahead no longer use the link.
        let ahead = if self.has_room() {
            self.bulk_bytes()
        } else {
            0
        };
        self.bulk.push(Running {
            id,
            write,
            started: now,
            queued_bytes: ahead + write.bytes,
        });
    }

    /// Records the leader's response to any request.
    pub fn finished(&mut self, now: Instant, id: u64, is_committed: bool) {
        self.short.retain(|(other, _)| *other != id);
        let Some(at) = self.bulk.iter().position(|it| it.id == id) else {
            return;
        };
        let done = self.bulk.remove(at);
        if is_committed {
            let micros = now.since(done.started).as_micros().max(1);
            let rate = u128::from(done.queued_bytes) * 1_000_000 / micros;
            self.rate = Some(u64::try_from(rate).unwrap_or(u64::MAX).max(1));
        }
    }

    /// The waiting requests, for a leadership that has ended.
    pub fn into_waiting(self) -> impl Iterator<Item = T> {
        self.waiting.into_iter().map(|(_, request)| request)
    }

    fn move_back(&mut self, has_had_turn: impl Fn(&Write) -> bool) {
        let (mut back, front): (VecDeque<_>, VecDeque<_>) =
            self.waiting.drain(..).partition(|(it, _)| has_had_turn(it));
        self.waiting = front;
        self.waiting.append(&mut back);
    }

    fn bypasses(&self, write: Write) -> bool {
        let own = self
            .short
            .iter()
            .filter(|(_, it)| it.volume == write.volume);
        write.is_short()
            && own.map(|(_, it)| it.bytes).sum::<u64>() + write.bytes <= SHORT_TOTAL_BYTES_MAX
    }

    fn bulk_bytes(&self) -> u64 {
        self.bulk.iter().map(|it| it.write.bytes).sum()
    }

    fn has_room(&self) -> bool {
        let ((delay, bytes_min), rate) = match self.has_commits {
            true => (BESIDE_COMMITS, self.rate.unwrap_or(0)),
            false => (ALONE, self.rate.unwrap_or(u64::MAX)),
        };
        // Twice, because a write also waits for the syncs in progress, and so that the window can grow.
        let window = u128::from(rate) * (delay + self.overhead * 2).as_micros() / 1_000_000;
        u128::from(self.bulk_bytes()) < window.max(u128::from(bytes_min))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const MIB: u64 = 1 << 20;
    const SYNC: Duration = Duration::from_millis(3);
    const START: Instant = Instant(0);
    const CHUNK: Write = Write::new(VolumeId(1), Ino(1), MIB);

    /// Copies beside commits. Returns the percentage of the link used, and the longest queue in milliseconds.
    fn copy(mbit: u64, round_trip: Duration) -> (u128, u128) {
        const CHUNKS: u32 = 400;
        let (mut gate, mut commits) = (WriteGate::default(), VecDeque::new());
        gate.observe(true, round_trip, SYNC);
        gate.waiting
            .extend((0..CHUNKS).map(|id| (CHUNK, u64::from(id))));
        let sending = Duration::from_nanos(MIB * 8000 / mbit);
        let (mut now, mut free_at, mut longest) = (START, START, Duration::ZERO);
        loop {
            while let Some(id) = gate.pop(now) {
                gate.started(now, id, CHUNK);
                free_at = free_at.max(now) + sending;
                longest = longest.max(free_at.since(now));
                commits.push_back((free_at + round_trip + SYNC * 2, id));
            }
            let Some(&(commit, id)) = commits.front() else {
                let used = (sending * CHUNKS).as_nanos() * 100 / now.since(START).as_nanos();
                return (used, longest.as_millis());
            };
            now = gate.poll_timeout().map_or(commit, |at| at.min(commit));
            if now == commit {
                gate.finished(now, id, true);
                commits.pop_front();
            }
        }
    }

    #[test]
    fn a_copy_fills_the_link_with_a_short_queue() {
        for (mbit, round_trip_ms, queue_ms_max) in [
            (200, 1, 45),
            (1000, 1, 40),
            (10_000, 1, 30),
            (100, 300, 600),
        ] {
            let (used, queue) = copy(mbit, Duration::from_millis(round_trip_ms));
            assert!(
                used >= 90 && queue <= queue_ms_max,
                "{mbit} Mbit/s, {round_trip_ms} ms: {used}% used, queue {queue} ms"
            );
        }
    }

    /// A gate whose window is full.
    fn closed() -> WriteGate<u64> {
        let mut gate = WriteGate::default();
        gate.observe(true, Duration::ZERO, SYNC);
        gate.started(START, 0, CHUNK);
        gate
    }

    #[test]
    fn volumes_and_their_files_take_turns() {
        let mut gate = closed();
        for (volume, ino) in [(1, 1), (1, 1), (1, 1), (1, 2), (1, 2), (2, 3), (2, 3)] {
            let write = Write::new(VolumeId(volume), Ino(ino), MIB);
            assert_eq!(gate.offer(write, ino), None);
        }
        gate.finished(START, 0, false);
        let order: Vec<_> = core::iter::from_fn(|| gate.pop(START)).collect();
        assert_eq!(order, [1, 3, 2, 3, 1, 2, 1]);
    }

    #[test]
    fn each_volume_has_its_own_allowance_of_short_writes() {
        let mut gate = closed();
        let passed = [1, 1, 1, 2].map(|volume| {
            let write = Write::new(VolumeId(volume), Ino(2), SHORT_BYTES_MAX as u64);
            let passed = gate.offer(write, 1);
            passed
                .inspect(|id| gate.started(START, *id, write))
                .is_some()
        });
        assert_eq!(passed, [true, true, false, true]);
    }

    #[test]
    fn a_write_that_never_finishes_does_not_stop_the_others() {
        let mut gate = closed();
        assert_eq!(gate.offer(CHUNK, 1), None);
        assert_eq!(gate.pop(START + INTERVAL_MAX / 2), None);
        assert_eq!(gate.pop(START + INTERVAL_MAX), Some(1));
    }
}
