//! The failure detector: judges a node against its peers, by the delays of its real work (docs/design/failure-detection.md).
//!
//! ```text
//!             repeatedly late              the disk completes nothing
//!  Healthy ──────────────────▶ Slow ─────────────────────────────────▶ Stalled
//!     ▲                         │ ▲                                       │
//!     │   hold-down time        ▼ │ relapse: the hold-down doubles        │
//!     └──────────────────── Recovering ◀──────────────────────────────────┘
//! ```
//!
//! A node that is no slower than its peers stays healthy, and its [`Allowance`] extends its deadlines instead. No safety rule
//! depends on either.

mod gauge;
mod links;
#[cfg(test)]
mod tests;

use alloc::vec::Vec;
use core::ops::Range;
use core::time::Duration;

use polyfs_schema::condition::{Condition, Fitness, PeerReport, Resource};
use polyfs_schema::ids::NodeId;
use polyfs_schema::limits::{FAST_RATE, STALLED_DISK};
use polyfs_schema::time::Instant;

use self::gauge::{Gauge, WINDOW};
use self::links::{Load, PeerLinks};
use crate::allowance::Allowance;

/// An outlier is this many times slower than its fastest peer.
const OUTLIER_RATIO: u32 = 4;
/// A shorter delay of a disk is no fault.
const DISK_LATE: Duration = Duration::from_millis(100);
/// The same for a message or a timer. Flow control queues less, and a TCP retransmission takes longer.
const RESPONSE_LATE: Duration = Duration::from_millis(180);
/// A timer this late shows a shortage of CPU time.
const TIMER_LATE: Duration = Duration::from_millis(40);
/// A request and its response pass through the executors' queues about this often.
const QUEUE_PASSES: u32 = 4;
/// The limit of a stall if the peers' disks have had stalls too, but have none now.
const COMMON_STALL: Duration = Duration::from_secs(3);
/// The first hold-down time, and the longest.
const HOLD_DOWN_MIN: Duration = Duration::from_secs(20);
const HOLD_DOWN_MAX: Duration = Duration::from_secs(640);
/// A node probes its peers for this long after its last work.
const BUSY_FOR: Duration = Duration::from_secs(4);
/// The driver calls more often than this, unless the process is paused.
const GAP_MAX: Duration = Duration::from_millis(500);
/// A payload write counts as one operation for each of these.
const OPERATION_BYTES: usize = 4 << 20;
/// A checkpoint counts as this many operations.
const CHECKPOINT_OPERATIONS: u32 = 8;

/// The kinds of disk operations. They may use different disks and threads, so one must not hide the stall of another.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum DiskWork {
    /// A write and sync of the log.
    Log,
    /// A write and sync of so many bytes of payloads.
    Payloads(usize),
    /// A checkpoint.
    Checkpoint,
    /// A read of file data.
    Read,
    /// Reads of the database.
    Lookup,
}

impl DiskWork {
    const KINDS: usize = 5;

    /// Its queue, and the number of operations that it counts as.
    fn queue_and_weight(self) -> (usize, u32) {
        match self {
            Self::Log => (0, 1),
            Self::Payloads(bytes) => {
                let operations = u32::try_from(bytes / OPERATION_BYTES).unwrap_or(u32::MAX);
                (1, operations.max(1))
            }
            Self::Checkpoint => (2, CHECKPOINT_OPERATIONS),
            Self::Read => (3, 1),
            Self::Lookup => (4, 1),
        }
    }
}

/// The pending operations of one kind. Their delay is the time between completions, which does not grow with the load.
#[derive(Clone, Copy, Debug, Default)]
struct Queue {
    pending: u32,
    progress: Instant,
    weight: u32,
}

impl Queue {
    fn wait(&self, now: Instant) -> Duration {
        match self.pending {
            0 => Duration::ZERO,
            _ => now.since(self.progress) / self.weight,
        }
    }
}

/// A clock that omits the pauses of the process, so that they are not blamed on the disk or the network.
#[derive(Debug)]
struct RunningClock {
    real: Instant,
    running: Instant,
}

impl RunningClock {
    fn at(&mut self, now: Instant) -> Instant {
        self.running = self.running + now.since(self.real).min(GAP_MAX);
        self.real = self.real.max(now);
        self.running
    }
}

/// The failure detector of one node.
#[derive(Debug)]
pub struct Detector {
    clock: RunningClock,
    queues: [Queue; DiskWork::KINDS],
    disk: Gauge,
    /// When the latest log write ended, and how long it took.
    last_sync: (Instant, Duration),
    /// How long the one before it took.
    earlier_sync: Duration,
    timers: Gauge,
    exact_timers: Gauge,
    links: PeerLinks,
    busy_until: Instant,
    /// Until when its own bulk data may queue on its links.
    loaded_until: Instant,
    /// When [`Self::note_transfer`] was last called.
    transfer_noted: Instant,
    is_uplink_slow: bool,
    /// The last such call that found its slow uplink mostly in use.
    uplink_filled: Option<Instant>,
    /// Until when a busy peer needs this node's figures.
    asked_until: Instant,
    condition: Condition,
    /// When it was last an outlier, and how long leaders avoid it from then on.
    hold_down: (Instant, Duration),
    /// The time that a response takes under the present load, as of the last verdict.
    response: Duration,
}

impl Detector {
    /// A healthy node without measurements.
    #[must_use]
    pub fn new(now: Instant) -> Self {
        Self {
            clock: RunningClock {
                real: now,
                running: now,
            },
            queues: Default::default(),
            disk: Gauge::default(),
            last_sync: (now, Duration::ZERO),
            earlier_sync: Duration::ZERO,
            timers: Gauge::default(),
            exact_timers: Gauge::default(),
            links: PeerLinks::default(),
            busy_until: now,
            loaded_until: now,
            transfer_noted: now,
            is_uplink_slow: false,
            uplink_filled: None,
            asked_until: now,
            condition: Condition::default(),
            hold_down: (now, Duration::ZERO),
            response: Duration::ZERO,
        }
    }

    /// Records the start of a disk operation.
    pub fn begin(&mut self, now: Instant, work: DiskWork) {
        let (now, (index, weight)) = (self.clock.at(now), work.queue_and_weight());
        let queue = &mut self.queues[index];
        if queue.pending == 0 {
            (queue.progress, queue.weight) = (now, weight);
        }
        queue.pending += 1;
    }

    /// Records its end.
    ///
    /// # Panics
    /// Without a matching [`Self::begin`].
    pub fn end(&mut self, now: Instant, work: DiskWork) {
        let (now, queue) = (
            self.clock.at(now),
            &mut self.queues[work.queue_and_weight().0],
        );
        let took = queue.wait(now);
        queue.pending = queue.pending.checked_sub(1).expect("it has begun");
        queue.progress = now;
        self.disk.record(now, took);
        if work == DiskWork::Log {
            (self.earlier_sync, self.last_sync) = (self.last_sync.1, (now, took));
            self.busy_until = now + BUSY_FOR;
        }
    }

    /// Records a client's request.
    pub fn note_request(&mut self, now: Instant) {
        self.busy_until = self.clock.at(now) + BUSY_FOR;
    }

    /// Records the bulk bytes that it has moved since the last call, and its uplink in bytes per second, if that is known.
    pub fn note_transfer(&mut self, now: Instant, bytes: u64, uplink: Option<u64>) {
        let now = self.clock.at(now);
        let span = now.since(core::mem::replace(&mut self.transfer_noted, now));
        let slow_rate = uplink.filter(|rate| *rate < FAST_RATE);
        if bytes > 0 || slow_rate.is_some() {
            self.loaded_until = now + BUSY_FOR / 2;
        }
        // A queue keeps the link busy, and a wait for a retransmission leaves it idle. Losses also lower the measured rate.
        let is_full = slow_rate.is_some_and(|rate| {
            let capacity = u128::from(rate) * span.as_millis() / 1000;
            u128::from(bytes) * 2 > capacity
        });
        self.is_uplink_slow = slow_rate.is_some();
        self.uplink_filled = is_full.then_some(now).or(self.uplink_filled);
    }

    /// Records a wait for an acknowledgement that was as long as a retransmission. A probe sees only the rest of one.
    pub fn note_retransmission(&mut self, now: Instant, peer: NodeId, wait: Range<Instant>) {
        let (age, now) = (now.since(wait.start), self.clock.at(now));
        // A slow uplink or a shortage of CPU time causes such waits too.
        let is_explained = self.is_uplink_slow || self.timers.longest(now) >= TIMER_LATE;
        if !is_explained {
            let took = wait.end.since(wait.start);
            self.links.note_retransmission(now - age, peer, took);
        }
    }

    /// Records how late a short, exact timer has fired. The alignment of periodic ones can hide a CPU quota.
    pub fn exact_timer_fired(&mut self, now: Instant, lateness: Duration) {
        self.exact_timers.record(self.clock.at(now), lateness);
    }

    /// Records how late a periodic timer has fired.
    pub fn timer_fired(&mut self, now: Instant, lateness: Duration) {
        self.timers.record(self.clock.at(now), lateness);
    }

    /// The longest that any disk operation has been waiting for a completion.
    fn disk_wait(&self, now: Instant) -> Duration {
        let waits = self.queues.iter().map(|queue| queue.wait(now));
        waits.max().unwrap_or_default()
    }

    /// Whether a disk has stopped completing work, whatever those of the peers do.
    pub fn is_disk_overdue(&mut self, now: Instant) -> bool {
        let now = self.clock.at(now);
        self.disk_wait(now) >= STALLED_DISK
    }

    /// Whether its last two log writes took as long as a stall, whatever those of the peers do.
    pub fn are_syncs_overdue(&mut self, now: Instant) -> bool {
        self.last_sync(now).min(self.earlier_sync) >= STALLED_DISK
    }

    /// How long the latest log write took, if it was recent.
    pub fn last_sync(&mut self, now: Instant) -> Duration {
        match self.clock.at(now).since(self.last_sync.0) < WINDOW {
            true => self.last_sync.1,
            false => Duration::ZERO,
        }
    }

    fn is_busy(&self, now: Instant) -> bool {
        now < self.busy_until || self.disk_wait(now) >= DISK_LATE
    }

    /// Whether it needs to probe. An idle node sends nothing.
    pub fn is_active(&mut self, now: Instant) -> bool {
        let now = self.clock.at(now);
        self.is_busy(now) || now < self.asked_until
    }

    /// The peers to probe now, of the connected `peers` in their order of preference. Each needs a [`Self::probe_ended`].
    pub fn begin_probes(&mut self, now: Instant, peers: &[NodeId]) -> Vec<NodeId> {
        let now = self.clock.at(now);
        // A stall concerns every group, and each needs a voter that is known to be faster.
        let needs_all = self.disk_wait(now) >= STALLED_DISK / 2;
        self.links.begin_probes(now, peers, needs_all)
    }

    /// Records the response to a probe, or its failure.
    pub fn probe_ended(&mut self, now: Instant, peer: NodeId, report: Option<PeerReport>) {
        let now = self.clock.at(now);
        let is_full = self.uplink_filled == Some(self.transfer_noted);
        let load = if is_full {
            Load::Full
        } else if now < self.loaded_until || report.is_some_and(|it| it.is_loaded) {
            Load::Bulk
        } else {
            Load::Light
        };
        self.links.probe_ended(now, peer, report, load);
    }

    /// Handles a peer's probe, and returns the response.
    pub fn respond(&mut self, now: Instant, peer: NodeId, report: PeerReport) -> PeerReport {
        let running = self.clock.at(now);
        if report.is_busy {
            self.asked_until = running + BUSY_FOR / 2;
        }
        self.links.receive(running, peer, report);
        self.report(now)
    }

    /// The figures for its peers.
    pub fn report(&mut self, now: Instant) -> PeerReport {
        let (last_sync, now) = (self.last_sync(now), self.clock.at(now));
        let timers = self.timers.longest(now);
        let mut report = PeerReport {
            fitness: self.condition.fitness,
            disk_now: self.disk_wait(now).max(last_sync),
            ..PeerReport::default()
        };
        report.disk = self.disk.longest(now).max(report.disk_now);
        // A node that has just started takes any round trip for its distance, but must not seem faster than its peers.
        let distance = self.links.shortest_round_trip(now) / (OUTLIER_RATIO - 1);
        let executor = timers.max(self.exact_timers.longest(now));
        report.response = self
            .links
            .longest_own_delay(now)
            .max(executor)
            .max(distance);
        let has_queued = self.uplink_filled.is_some_and(|at| now.since(at) < WINDOW);
        report.delays_links =
            timers >= RESPONSE_LATE || self.links.are_mostly_late(now) || has_queued;
        report.is_busy = self.is_busy(now);
        report.is_loaded = now < self.loaded_until;
        // Its delay may have ended only because its leaders have left. They would then go in a circle.
        if self.condition.fitness != Fitness::Healthy {
            let figure = match self.condition.resource == Resource::Disk {
                true => &mut report.disk,
                false => &mut report.response,
            };
            *figure = self.condition.delay.max(*figure);
        }
        report
    }

    /// Updates the verdict. `is_crowded` is set if so many replicas are awake that late responses may be of its own making.
    pub fn judge(&mut self, now: Instant, is_crowded: bool) -> Condition {
        let now = self.clock.at(now);
        let timers = Some(self.timers.repeated(now)).filter(|it| *it >= TIMER_LATE);
        self.response =
            (timers.unwrap_or_default() * QUEUE_PASSES).max(self.links.least_delay(now));

        let outlier = self.stall(now).or_else(|| self.slow_disk(now));
        let outlier = outlier.or_else(|| self.slow_responses(now).filter(|_| !is_crowded));
        let (last, hold_down) = self.hold_down;
        if let Some(condition) = outlier {
            // A fault that comes and goes within the window is one episode.
            let hold_down = match now.since(last) {
                quiet if quiet < WINDOW => hold_down,
                quiet if quiet < hold_down + HOLD_DOWN_MAX => hold_down * 2,
                _ => Duration::ZERO,
            };
            self.hold_down = (now, hold_down.clamp(HOLD_DOWN_MIN, HOLD_DOWN_MAX));
            self.condition = condition;
        } else if now.since(last) < hold_down {
            self.condition.fitness = Fitness::Recovering;
        } else {
            self.condition = Condition::default();
        }
        self.condition
    }

    fn stall(&self, now: Instant) -> Option<Condition> {
        let wait = self.disk_wait(now);
        let mut reports = self.links.reports(now);
        reports
            .any(|report| outruns_stall(report, wait))
            .then_some(Condition::new(Fitness::Stalled, Resource::Disk, wait))
    }

    fn slow_disk(&self, now: Instant) -> Option<Condition> {
        let delay = self.disk.ongoing(now, DISK_LATE)?;
        self.is_outlier(now, delay, |report| report.disk)
            .then_some(Condition::new(Fitness::Slow, Resource::Disk, delay))
    }

    fn slow_responses(&self, now: Instant) -> Option<Condition> {
        let timers = self.timers.ongoing(now, RESPONSE_LATE);
        let (resource, delay) = timers
            .map(|delay| (Resource::Processor, delay))
            .or_else(|| self.links.own_fault(now))?;
        self.is_outlier(now, delay, |report| report.response)
            .then_some(Condition::new(Fitness::Slow, resource, delay))
    }

    fn is_outlier(&self, now: Instant, own: Duration, figure: fn(&PeerReport) -> Duration) -> bool {
        let mut measured = self.links.reports(now);
        measured.any(|report| own / OUTLIER_RATIO >= figure(report))
    }

    /// The latest verdict.
    #[must_use]
    pub const fn condition(&self) -> Condition {
        self.condition
    }

    /// A peer's recent report.
    pub fn peer(&mut self, now: Instant, peer: NodeId) -> Option<PeerReport> {
        self.links.report_of(self.clock.at(now), peer)
    }

    /// Whether this node's disk is stalled, and `peer` would be a better leader.
    pub fn yields_to(&mut self, now: Instant, peer: NodeId) -> bool {
        let (report, now) = (self.peer(now, peer), self.clock.at(now));
        report.is_some_and(|report| outruns_stall(&report, self.disk_wait(now)))
    }

    /// The delays that its deadlines must allow for.
    pub fn allowance(&mut self, now: Instant) -> Allowance {
        let (last_sync, now) = (self.last_sync(now), self.clock.at(now));
        let log_wait = self.queues[DiskWork::Log.queue_and_weight().0].wait(now);
        Allowance::new(last_sync.max(log_wait), self.response)
    }
}

/// Whether a peer is so much faster that a disk which has been waiting for `wait` counts as stalled.
fn outruns_stall(peer: &PeerReport, wait: Duration) -> bool {
    let usual = peer.disk.saturating_mul(OUTLIER_RATIO).min(COMMON_STALL);
    let limit = peer.disk_now.saturating_mul(OUTLIER_RATIO).max(usual);
    wait >= STALLED_DISK && wait >= limit
}
