//! The failure detector: judges a node against its peers, by the delays of its real work (docs/design/failure-detection.md).
//!
//! Disks, links and timers have one meter: the time without a completion while work waits. Load does not lengthen it.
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

mod disks;
mod gauge;
mod links;
#[cfg(test)]
mod tests;

use alloc::vec::Vec;
use core::ops::Range;
use core::time::Duration;

use polyfs_schema::condition::{Condition, Fitness, PeerReport, Resource};
use polyfs_schema::ids::NodeId;
use polyfs_schema::limits::STALLED_DISK;
use polyfs_schema::time::Instant;

pub use self::disks::DiskWork;
use self::disks::Disks;
use self::gauge::{Gauge, WINDOW};
use self::links::PeerLinks;
use crate::allowance::Allowance;
use crate::congestion::RETRANSMISSION;
use crate::quiescence::SATURATED_DELAY;

/// An outlier is this many times slower than some peer.
const OUTLIER_RATIO: u32 = 4;
/// A shorter delay of a disk is no fault. That of a link or a timer is late from [`RETRANSMISSION`] on.
const DISK_LATE: Duration = Duration::from_millis(100);
/// A request and its response pass through the executors' queues about this often.
const QUEUE_PASSES: u32 = 4;
/// Timers this late extend the deadlines of any node. Below that, a busy host would only postpone failover.
const TIMER_OVERDUE: Duration = Duration::from_millis(100);
/// The limit of a stall if the peers' disks have had stalls too, but have none now.
const COMMON_STALL: Duration = Duration::from_secs(3);
/// The first hold-down time, and the longest.
const HOLD_DOWN_MIN: Duration = Duration::from_secs(20);
const HOLD_DOWN_MAX: Duration = Duration::from_secs(640);
/// A node probes its peers for this long after its last work.
const BUSY_FOR: Duration = Duration::from_secs(4);
/// The interval of probes after a first loss.
pub const QUICK_PROBES: Duration = Duration::from_millis(20);
/// The driver calls more often than this, unless the process is paused.
const GAP_MAX: Duration = Duration::from_millis(500);

/// A clock that omits the pauses of the process, so that they are not blamed on the disk or the network.
#[derive(Debug, Default)]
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
#[derive(Debug, Default)]
pub struct Detector {
    clock: RunningClock,
    disks: Disks,
    timers: Gauge,
    /// The lateness of the last two timers.
    last_timers: [Duration; 2],
    links: PeerLinks,
    /// The last verdict that found no [bad link](Self::bad_links).
    links_good_at: Instant,
    busy_until: Instant,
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
        let (real, running) = (now, now);
        Self {
            clock: RunningClock { real, running },
            ..Self::default()
        }
    }

    /// Records the start of a disk operation.
    pub fn begin(&mut self, now: Instant, work: DiskWork) {
        self.disks.begin(self.clock.at(now), work);
    }

    /// Records its end.
    ///
    /// # Panics
    /// Without a matching [`Self::begin`].
    pub fn end(&mut self, now: Instant, work: DiskWork) {
        self.disks.end(self.clock.at(now), work);
        if work == DiskWork::Log {
            self.note_request(now);
        }
    }

    /// Records a client's request.
    pub fn note_request(&mut self, now: Instant) {
        self.busy_until = self.clock.at(now) + BUSY_FOR;
    }

    /// Records how late a timer has fired.
    pub fn timer_fired(&mut self, now: Instant, lateness: Duration) {
        self.timers.record(self.clock.at(now), lateness);
        self.last_timers = [lateness, self.last_timers[0]];
    }

    /// Whether the last timer was late.
    #[must_use]
    pub fn was_timer_late(&self) -> bool {
        self.last_timers[0] >= RETRANSMISSION
    }

    /// Records whether its uplink is slow and full. All links then queue, and a loss would leave that uplink idle.
    pub const fn note_uplink(&mut self, is_full: bool) {
        self.links.is_queueing = is_full;
    }

    /// Records a wait for an acknowledgement that was as long as a retransmission. A probe sees only the rest of one.
    pub fn note_retransmission(&mut self, now: Instant, peer: NodeId, wait: Range<Instant>) {
        let (age, now) = (now.since(wait.start), self.clock.at(now));
        if self.timers.longest(now) < SATURATED_DELAY {
            (self.links).record(now - age, peer, wait.end.since(wait.start));
        }
    }

    /// Whether a disk has stopped completing work, whatever those of the peers do.
    pub fn is_disk_overdue(&mut self, now: Instant) -> bool {
        self.disks.wait(self.clock.at(now)) >= STALLED_DISK
    }

    /// Whether its last two log writes took as long as a stall, whatever those of the peers do.
    pub fn are_syncs_overdue(&mut self, now: Instant) -> bool {
        let [last, earlier] = self.disks.syncs(self.clock.at(now));
        last.min(earlier) >= STALLED_DISK
    }

    /// How long the latest log write took, if it was recent.
    pub fn last_sync(&mut self, now: Instant) -> Duration {
        self.disks.syncs(self.clock.at(now))[0]
    }

    fn is_busy(&self, now: Instant) -> bool {
        now < self.busy_until || self.disks.wait(now) >= DISK_LATE
    }

    /// Whether it needs to probe. An idle node sends nothing.
    pub fn is_active(&mut self, now: Instant) -> bool {
        let now = self.clock.at(now);
        self.is_busy(now) || now < self.asked_until
    }

    /// Whether the next probes and the next verdict are due after [`QUICK_PROBES`]. Most probes cross a lossy link in time, so
    /// at their usual interval a verdict can take seconds.
    pub fn suspects_loss(&mut self, now: Instant) -> bool {
        self.links.suspects_loss(self.clock.at(now))
    }

    /// The peers to probe now. Each needs a [`Self::probe_ended`]. `peers` are the connected ones in their order of preference,
    /// each with the time for which its link has moved no bulk data. The `leaders` among them are always probed, since they
    /// may become [unresponsive](Self::unresponsive_peers).
    pub fn begin_probes(
        &mut self,
        now: Instant,
        peers: &[(NodeId, Duration)],
        leaders: &[NodeId],
    ) -> Vec<NodeId> {
        let now = self.clock.at(now);
        // An outlier's every group needs a voter that is known to be faster, and its every leader must know to avoid it.
        let needs_all =
            self.disks.wait(now) >= STALLED_DISK / 2 || self.condition.fitness >= Fitness::Slow;
        self.links
            .begin_probes(now, peers, |it| needs_all || leaders.contains(it))
    }

    /// Records the response to a probe, or its failure. `peer` is as in [`Self::begin_probes`].
    pub fn probe_ended(&mut self, now: Instant, peer: (NodeId, Duration), of: Option<PeerReport>) {
        self.links.probe_ended(self.clock.at(now), peer, of);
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
        let now = self.clock.at(now);
        let disk_now = self.disks.wait(now).max(self.disks.syncs(now)[0]);
        let mut disk = self.disks.delays().longest(now).max(disk_now);
        let mut response = self.longest_response(now);
        // Its delay may have ended only because its leaders have left. They would then go in a circle.
        match self.condition.resource {
            Resource::Disk => disk = disk.max(self.condition.delay),
            Resource::Network | Resource::Processor => {
                response = response.max(self.condition.delay)
            }
            Resource::Link(_) => {}
        }
        PeerReport {
            fitness: self.condition.fitness,
            disk,
            disk_now,
            response,
            is_busy: self.is_busy(now),
            // Only release 0.4.0 reads these two. Without them it blames itself for a late link to this node.
            delays_links: response * OUTLIER_RATIO >= RETRANSMISSION,
            is_loaded: self.is_busy(now),
        }
    }

    fn longest_response(&self, now: Instant) -> Duration {
        // A distant or queueing node delays its peers by up to a round trip, and must not make them outliers for that.
        let distance = self.links.round_trip(now) / (OUTLIER_RATIO - 1);
        let delay = self.links.quorum_delay(now).max(self.timers.longest(now));
        delay.max(distance)
    }

    /// Updates the verdict. `is_crowded` is set if so many replicas are awake that late responses may be of its own making.
    pub fn judge(&mut self, now: Instant, is_crowded: bool) -> Condition {
        let now = self.clock.at(now);
        let timers = self.timers.repeated(now);
        let is_overdue = timers >= TIMER_OVERDUE || is_crowded && timers >= SATURATED_DELAY;
        let queueing = timers * QUEUE_PASSES * u32::from(is_overdue);
        self.response = queueing.max(self.links.least_delay(now));

        let (last, hold_down) = self.hold_down;
        let link = self.links.bad(now, self.longest_response(now)).next();
        let link = link.filter(|_| !is_crowded);
        if link.is_none() {
            self.links_good_at = now;
        }
        // After a relay has replaced the link, its delays count as ongoing for half the window.
        let link = link.filter(|_| now.since(self.links_good_at) >= WINDOW);
        let link = link.map(|(peer, it)| Condition::new(Fitness::Slow, Resource::Link(peer), it));
        if let Some(condition) = self.outlier(now, is_crowded).or(link) {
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

    fn outlier(&self, now: Instant, is_crowded: bool) -> Option<Condition> {
        // Every completion passes through the executor, so a starved one shows in all meters. Timers may be a sample behind.
        let [longest, timers, _] = self.timers.ranked(now);
        let condition = |fitness, resource, delay| {
            let is_starved = timers >= SATURATED_DELAY && timers * QUEUE_PASSES >= delay;
            match is_starved {
                true => Condition::new(fitness, Resource::Processor, longest),
                false => Condition::new(fitness, resource, delay),
            }
        };
        let (peers, wait) = (|| self.links.reports(now), self.disks.wait(now));
        if peers().any(|peer| outruns_stall(peer, wait)) {
            return Some(condition(Fitness::Stalled, Resource::Disk, wait));
        }
        let awaits_peers =
            self.condition.fitness < Fitness::Slow && self.links.has_new_latency(now);
        // A starved process runs in bursts, and needs several more to transfer its leaderships. It cannot await a third.
        let in_a_row = self.last_timers.into_iter().min();
        let in_a_row = in_a_row.filter(|it| *it >= RETRANSMISSION);
        let meters = [
            (Resource::Disk, self.disks.delays().ongoing(now, DISK_LATE)),
            (
                Resource::Network,
                self.links.ongoing(now).filter(|_| !awaits_peers),
            ),
            (
                Resource::Processor,
                self.timers.ongoing(now, RETRANSMISSION).or(in_a_row),
            ),
        ];
        meters.into_iter().find_map(|(resource, delay)| {
            let (slow, limit) = (
                condition(Fitness::Slow, resource, delay?),
                delay? / OUTLIER_RATIO,
            );
            // A disk's delay that is attributed to the processor must stand out in both respects.
            let is_faster = |peer: &PeerReport| {
                (resource != Resource::Disk || peer.disk <= limit)
                    && (slow.resource == Resource::Disk || peer.response <= limit && !is_crowded)
            };
            peers().any(is_faster).then_some(slow)
        })
    }

    /// The peers whose link is repeatedly late although neither end is. A relay can replace it.
    pub fn bad_links(&mut self, now: Instant) -> Vec<NodeId> {
        let now = self.clock.at(now);
        let bad = self.links.bad(now, self.longest_response(now));
        bad.map(|(node, _)| node).collect()
    }

    /// The peers that alone keep failing to answer probes in time. A starved process can stay too busy to transfer its
    /// leaderships for seconds, and still send a heartbeat in each of its bursts.
    pub fn unresponsive_peers(&mut self, now: Instant) -> Vec<NodeId> {
        let now = self.clock.at(now);
        (self.links.unresponsive(now, self.longest_response(now))).collect()
    }

    /// The latest verdict.
    #[must_use]
    pub const fn condition(&self) -> Condition {
        self.condition
    }

    /// Whether it is an outlier whose messages are late, so that it can wait neither for the master nor for a follower.
    #[must_use]
    pub fn responds_late(&self) -> bool {
        let is_starved = self.condition.resource == Resource::Processor;
        self.condition.has_lossy_links() || is_starved && self.condition.fitness >= Fitness::Slow
    }

    /// A peer's recent report.
    pub fn peer(&mut self, now: Instant, peer: NodeId) -> Option<PeerReport> {
        self.links.report_of(self.clock.at(now), peer)
    }

    /// Whether this node's disk is stalled, and `peer` would be a better leader.
    pub fn yields_to(&mut self, now: Instant, peer: NodeId) -> bool {
        let (report, now) = (self.peer(now, peer), self.clock.at(now));
        report.is_some_and(|report| outruns_stall(&report, self.disks.wait(now)))
    }

    /// The delays that its deadlines must allow for.
    pub fn allowance(&mut self, now: Instant) -> Allowance {
        let now = self.clock.at(now);
        let sync = self.disks.syncs(now)[0].max(self.disks.log_wait(now));
        Allowance::new(sync, self.response)
    }
}

/// The report of a peer that may run release 0.4.0. Its `response` omits the queue of its uplink, which only the flag shows.
#[must_use]
pub const fn legacy_report(mut report: PeerReport) -> PeerReport {
    if report.delays_links {
        report.response = Duration::MAX;
    }
    report
}

/// Whether a peer is so much faster that a disk which has been waiting for `wait` counts as stalled.
fn outruns_stall(peer: &PeerReport, wait: Duration) -> bool {
    let usual = peer.disk.saturating_mul(OUTLIER_RATIO).min(COMMON_STALL);
    let limit = peer.disk_now.saturating_mul(OUTLIER_RATIO).max(usual);
    wait >= STALLED_DISK && wait >= limit
}
