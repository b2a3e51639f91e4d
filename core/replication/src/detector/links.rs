//! The delays of the links to a few peers, and those peers' reports.
//!
//! A probe shares its connection with all other traffic, so it waits for every retransmission in either direction. Both ends
//! see a late link. A lossy node has no good link, but each of its peers has one.

use alloc::vec::Vec;
use core::time::Duration;

use polyfs_collections::{CompactSort as _, SortedMap};
use polyfs_schema::condition::{Fitness, PeerReport};
use polyfs_schema::ids::NodeId;
use polyfs_schema::limits::RAFT_ELECTION_MIN;
use polyfs_schema::time::Instant;

use super::gauge::Gauge;
use super::{OUTLIER_RATIO, QUICK_PROBES};
use crate::congestion::RETRANSMISSION;

/// The number of links that are measured.
const MEASURED_MAX: usize = 4;
/// An older report is ignored: its peer may be down.
const REPORT_LIFE: Duration = Duration::from_secs(3);
/// A longer round trip becomes the norm after one to two of these. A distant node is not at fault.
const BASELINE_PERIOD: Duration = Duration::from_secs(300);

#[derive(Debug, Default)]
struct Peer {
    is_measured: bool,
    probe_sent: Option<Instant>,
    /// The start of the current period, and the shortest round trips in it and in the one before.
    baseline: Option<(Instant, [Duration; 2])>,
    round_trip: Duration,
    /// When the last probe ended, and how many in a row have been late.
    answered: (Instant, u32),
    /// The waits beyond two round trips. They count at their start, so one hiccup of all links counts once.
    delays: Gauge,
    /// Those of the probe in flight, and of the one before.
    last_delays: [Duration; 2],
    report: Option<(Instant, PeerReport)>,
}

impl Peer {
    fn report(&self, now: Instant) -> Option<&PeerReport> {
        let (at, report) = self.report.as_ref()?;
        (now.since(*at) < REPORT_LIFE).then_some(report)
    }

    fn shortest(&self) -> Option<Duration> {
        self.baseline.map(|(_, least)| least[0].min(least[1]))
    }

    fn is_near(&self) -> bool {
        self.shortest() < Some(QUICK_PROBES / 2)
    }

    /// Records the wait of a probe. Bulk data that has moved since it was `sent` shows a queue, which is no fault.
    fn record_probe(&mut self, now: Instant, sent: Instant, idle: Duration) {
        let wait = now.since(sent).min(idle);
        let usual = self.shortest().unwrap_or(wait) * 2;
        self.last_delays[0] = wait.saturating_sub(usual);
        self.delays.record(now - wait, self.last_delays[0]);
    }
}

/// The peers of one node.
#[derive(Debug, Default)]
pub(super) struct PeerLinks {
    peers: SortedMap<NodeId, Peer>,
    /// The round trips of the best link.
    round_trips: Gauge,
    /// No wait counts, because it may be in the queue of this node's uplink.
    pub(super) is_queueing: bool,
}

impl PeerLinks {
    pub(super) fn begin_probes(
        &mut self,
        now: Instant,
        peers: &[(NodeId, Duration)],
        is_needed: impl Fn(&NodeId) -> bool,
    ) -> Vec<NodeId> {
        self.peers.retain(|node, peer| {
            peer.is_measured = false;
            let is_recent = |(at, _): (Instant, _)| now.since(at) < BASELINE_PERIOD;
            let is_connected = peers.iter().any(|(it, _)| it == node);
            peer.probe_sent.is_some() || peer.report.is_some_and(is_recent) || is_connected
        });
        let mut due = Vec::new();
        let ranked = peers.iter().enumerate();
        for (rank, (node, idle)) in ranked.filter(|(n, it)| *n < MEASURED_MAX || is_needed(&it.0)) {
            let peer = self.peers.entry(*node).or_default();
            peer.is_measured = rank < MEASURED_MAX;
            if let Some(sent) = peer.probe_sent {
                // The longest waits must not be the last to count.
                peer.record_probe(now, sent, *idle * u32::from(!self.is_queueing));
            } else {
                peer.probe_sent = Some(now);
                due.push(*node);
            }
        }
        due
    }

    pub(super) fn probe_ended(
        &mut self,
        now: Instant,
        (node, idle): (NodeId, Duration),
        report: Option<PeerReport>,
    ) {
        let peer = self.peers.entry(node).or_default();
        let Some((sent, report)) = peer.probe_sent.take().zip(report) else {
            return;
        };
        let round_trip = now.since(sent);
        let (began, least) = peer.baseline.get_or_insert((now, [round_trip; 2]));
        if now.since(*began) >= BASELINE_PERIOD {
            (*began, *least) = (now, [round_trip, least[0]]);
        }
        least[0] = least[0].min(round_trip);
        peer.record_probe(now, sent, idle * u32::from(!self.is_queueing));
        peer.last_delays = [Duration::ZERO, peer.last_delays[0]];
        (peer.round_trip, peer.report) = (round_trip, Some((now, report)));
        let late = peer.answered.1.saturating_add(1) * u32::from(round_trip >= RETRANSMISSION);
        peer.answered = (now, late);
        let best = match self.measured(now).count() {
            // The round trip to a sole peer includes that peer's own delay.
            0 | 1 if !self.is_queueing => self.measured(now).find_map(|(_, it)| it.shortest()),
            _ => self.measured(now).map(|(_, it)| it.round_trip).min(),
        };
        self.round_trips.record(now, best.unwrap_or_default());
    }

    pub(super) fn record(&mut self, began: Instant, node: NodeId, delay: Duration) {
        if let Some(peer) = self.peers.get_mut(&node).filter(|_| !self.is_queueing) {
            peer.delays.record(began, delay);
        }
    }

    pub(super) fn receive(&mut self, now: Instant, node: NodeId, report: PeerReport) {
        self.peers.entry(node).or_default().report = Some((now, report));
    }

    pub(super) fn report_of(&self, now: Instant, node: NodeId) -> Option<PeerReport> {
        self.peers.get(&node)?.report(now).copied()
    }

    /// The recent reports of the peers that share a group with this node.
    pub(super) fn reports(&self, now: Instant) -> impl Iterator<Item = &PeerReport> {
        self.probed(now).filter_map(move |(_, it)| it.report(now))
    }

    /// The peers that respond.
    fn probed(&self, now: Instant) -> impl Iterator<Item = (&NodeId, &Peer)> {
        (self.peers.iter()).filter(move |(_, it)| it.baseline.is_some() && it.report(now).is_some())
    }

    /// Those of them whose links count for this node's verdict.
    fn measured(&self, now: Instant) -> impl Iterator<Item = (&NodeId, &Peer)> {
        self.probed(now).filter(|(_, it)| it.is_measured)
    }

    /// The longest recent round trip of its best link. It counts as long unless a link has just been measured.
    pub(super) fn round_trip(&self, now: Instant) -> Duration {
        match (self.measured(now)).any(|(_, it)| now.since(it.answered.0) < REPORT_LIFE) {
            true => self.round_trips.longest(now),
            false => BASELINE_PERIOD,
        }
    }

    /// The longest recent delay of the link that completes a quorum. A sole link does not show which end is at fault.
    pub(super) fn quorum_delay(&self, now: Instant) -> Duration {
        self.quorum_delay_among(now, |_| true)
    }

    fn quorum_delay_among(&self, now: Instant, counts: fn(&PeerReport) -> bool) -> Duration {
        let peers = self
            .measured(now)
            .filter(|(_, it)| it.report(now).is_some_and(counts));
        let mut delays = Vec::from_iter(peers.map(|(_, it)| it.delays.longest(now)));
        delays.compact_sort();
        match delays.len() {
            0 | 1 => Duration::ZERO,
            count => delays[(count - 1) / 2],
        }
    }

    /// The ongoing delay of a node that has no quorum of good links. They then have one cause, and count together.
    /// The link to an outlier that responds late is already explained.
    pub(super) fn ongoing(&self, now: Instant) -> Option<Duration> {
        let counts = |it: &PeerReport| it.fitness < Fitness::Slow || it.response < RETRANSMISSION;
        let quorum = self.quorum_delay_among(now, counts);
        let quorum = Some(quorum).filter(|it| *it >= RETRANSMISSION)?;
        Some(self.merged(now).ongoing(now, RETRANSMISSION)?.min(quorum))
    }

    fn merged(&self, now: Instant) -> Gauge {
        let mut all = Gauge::default();
        self.measured(now).for_each(|(_, it)| all.merge(&it.delays));
        all
    }

    /// Whether its links have just begun to be late, and are short enough for quick probes.
    pub(super) fn suspects_loss(&self, now: Instant) -> bool {
        (self.measured(now)).all(|(_, it)| it.is_near())
            && self.merged(now).has_begun(now, RETRANSMISSION)
            && self.ongoing(now).is_none()
    }

    /// Whether the latest probe of every link was its first or second late one. All links may have slowed down, and those
    /// responses left before the peers could notice.
    pub(super) fn has_new_latency(&self, now: Instant) -> bool {
        (self.measured(now)).all(|(_, it)| matches!(it.answered.1, 1 | 2))
    }

    /// The links with an ongoing delay that neither the node's `own` response time nor that of the peer explains.
    pub(super) fn bad(
        &self,
        now: Instant,
        own: Duration,
    ) -> impl Iterator<Item = (NodeId, Duration)> {
        self.measured(now).filter_map(move |(node, peer)| {
            let delay = peer.delays.ongoing(now, RETRANSMISSION)?;
            let ends = own.max(peer.report(now)?.response);
            (ends <= delay / OUTLIER_RATIO).then_some((*node, delay))
        })
    }

    /// The near peers whose probe is late for the second time in a row, or very late, although the node's `own` responses are not.
    pub(super) fn unresponsive(&self, now: Instant, own: Duration) -> impl Iterator<Item = NodeId> {
        let late = RETRANSMISSION.max(own * OUTLIER_RATIO);
        let is_late = move |peer: &Peer| {
            let [current, previous] = peer.last_delays;
            current >= late && (previous >= late || current >= RAFT_ELECTION_MIN)
        };
        let peers = self
            .probed(now)
            .filter(move |(_, it)| it.is_near() && is_late(it));
        peers.map(|(node, _)| *node)
    }

    /// The repeated delay of its best link, if that is late.
    pub(super) fn least_delay(&self, now: Instant) -> Duration {
        let delays = self.measured(now).map(|(_, it)| it.delays.repeated(now));
        let least = delays.min().filter(|it| *it >= RETRANSMISSION);
        least.unwrap_or_default()
    }
}
