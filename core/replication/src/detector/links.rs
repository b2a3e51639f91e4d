//! The delays of the links to a few peers, and those peers' reports.
//!
//! A probe shares its connection with all other traffic, so it waits for every retransmission in either direction. Both ends
//! see a late link. It is the fault of the end whose other links are late too, and otherwise of both.

use alloc::vec::Vec;
use core::time::Duration;

use polyfs_collections::SortedMap;
use polyfs_schema::condition::{PeerReport, Resource};
use polyfs_schema::ids::NodeId;
use polyfs_schema::time::Instant;

use super::RESPONSE_LATE;
use super::gauge::Gauge;

/// The number of links that are measured.
const MEASURED_MAX: usize = 4;
/// An older report is ignored: its peer may be down.
const REPORT_LIFE: Duration = Duration::from_secs(3);
/// A longer round trip becomes the norm after one to two of these. A distant node is not at fault.
const BASELINE_PERIOD: Duration = Duration::from_secs(300);

/// The traffic beside a probe.
#[derive(Clone, Copy, Debug)]
pub(super) enum Load {
    Light,
    /// One of the two nodes moves bulk data.
    Bulk,
    /// This node fills its slow uplink.
    Full,
}

#[derive(Debug, Default)]
struct Peer {
    is_measured: bool,
    probe_sent: Option<Instant>,
    /// The start of the current period, and the shortest round trips in it and in the one before.
    baseline: Option<(Instant, [Duration; 2])>,
    /// The last two round trips.
    latest: [Duration; 2],
    /// The round trips in excess of twice the usual one.
    delays: Gauge,
    /// Those and the waits for retransmissions, by their start, at which one hiccup of all links counts once.
    delays_by_start: Gauge,
    report: Option<(Instant, PeerReport)>,
}

impl Peer {
    fn report(&self, now: Instant) -> Option<&PeerReport> {
        let (at, report) = self.report.as_ref()?;
        (now.since(*at) < REPORT_LIFE).then_some(report)
    }

    fn record(&mut self, now: Instant, sent: Instant, load: Load) {
        let round_trip = now.since(sent);
        let (began, least) = self.baseline.get_or_insert((now, [round_trip; 2]));
        if now.since(*began) >= BASELINE_PERIOD {
            (*began, *least) = (now, [round_trip, least[0]]);
        }
        least[0] = least[0].min(round_trip);
        let shortest = least[0].min(least[1]);
        let usual = match load {
            Load::Light => shortest,
            // A queue delays every probe, and a loss only some.
            Load::Bulk => shortest.max(self.latest[0].min(self.latest[1])),
            Load::Full => round_trip,
        };
        self.latest = [round_trip, self.latest[0]];
        let delay = round_trip.saturating_sub(usual * 2);
        self.delays.record(now, delay);
        self.delays_by_start.record(sent, delay);
    }
}

/// The peers of one node.
#[derive(Debug, Default)]
pub(super) struct PeerLinks(SortedMap<NodeId, Peer>);

impl PeerLinks {
    pub(super) fn begin_probes(
        &mut self,
        now: Instant,
        peers: &[NodeId],
        all: bool,
    ) -> Vec<NodeId> {
        self.0.retain(|node, peer| {
            peer.is_measured = false;
            let is_recent = |(at, _): (Instant, _)| now.since(at) < BASELINE_PERIOD;
            peer.probe_sent.is_some() || peer.report.is_some_and(is_recent) || peers.contains(node)
        });
        let count = if all { peers.len() } else { MEASURED_MAX };
        let mut due = Vec::new();
        for (rank, node) in peers.iter().take(count).enumerate() {
            let peer = self.0.entry(*node).or_default();
            peer.is_measured = rank < MEASURED_MAX;
            if peer.probe_sent.is_none() {
                peer.probe_sent = Some(now);
                due.push(*node);
            }
        }
        due
    }

    pub(super) fn probe_ended(
        &mut self,
        now: Instant,
        node: NodeId,
        report: Option<PeerReport>,
        load: Load,
    ) {
        let peer = self.0.entry(node).or_default();
        if let Some((sent, report)) = peer.probe_sent.take().zip(report) {
            peer.record(now, sent, load);
            self.receive(now, node, report);
        }
    }

    pub(super) fn note_retransmission(&mut self, began: Instant, node: NodeId, wait: Duration) {
        if let Some(peer) = self.0.get_mut(&node) {
            peer.delays_by_start.record(began, wait);
        }
    }

    pub(super) fn receive(&mut self, now: Instant, node: NodeId, report: PeerReport) {
        self.0.entry(node).or_default().report = Some((now, report));
    }

    pub(super) fn report_of(&self, now: Instant, node: NodeId) -> Option<PeerReport> {
        self.0.get(&node)?.report(now).copied()
    }

    /// The recent reports of the peers that share a group with this node.
    pub(super) fn reports(&self, now: Instant) -> impl Iterator<Item = &PeerReport> {
        let probed = self.0.values().filter(|it| it.baseline.is_some());
        probed.filter_map(move |peer| peer.report(now))
    }

    /// The measured links to peers that respond.
    fn measured(&self, now: Instant) -> impl Iterator<Item = (NodeId, &Peer, &PeerReport)> {
        let measured = self.0.iter().filter(|(_, peer)| peer.is_measured);
        measured.filter_map(move |(node, peer)| Some((*node, peer, peer.report(now)?)))
    }

    /// Those of them whose peers take no blame.
    fn own(&self, now: Instant) -> impl Iterator<Item = (NodeId, &Peer)> {
        let own = self.measured(now);
        let own = own.filter(|(.., report)| !report.delays_links);
        own.map(|(node, peer, _)| (node, peer))
    }

    pub(super) fn are_mostly_late(&self, now: Instant) -> bool {
        let longest = |it: &Peer| it.delays.longest(now).max(it.delays_by_start.longest(now));
        let late = self.measured(now);
        let late = late.filter(|(_, peer, _)| longest(peer) >= RESPONSE_LATE);
        late.count() * 2 > self.measured(now).count()
    }

    /// The repeated delay of its best link, if that is late.
    pub(super) fn least_delay(&self, now: Instant) -> Duration {
        let delays = self.measured(now).map(|(_, it, _)| it.delays.repeated(now));
        let least = delays.min().filter(|it| *it >= RESPONSE_LATE);
        least.unwrap_or_default()
    }

    /// The round trip of its best link. It counts as long until a link has been measured.
    pub(super) fn shortest_round_trip(&self, now: Instant) -> Duration {
        let responding = || self.0.values().filter(|it| it.report(now).is_some());
        // The latest round trip to a sole peer includes that peer's own delay.
        let is_sole = responding().count() == 1;
        let round_trip = |peer: &Peer| {
            let (_, [current, previous]) = peer.baseline?;
            Some(match is_sole {
                true => current.min(previous),
                false => peer.latest[0],
            })
        };
        let shortest = responding().filter_map(round_trip).min();
        shortest.unwrap_or(BASELINE_PERIOD)
    }

    pub(super) fn longest_own_delay(&self, now: Instant) -> Duration {
        let delays = self.own(now).map(|(_, peer)| peer.delays.longest(now));
        delays.max().unwrap_or_default()
    }

    /// The worst ongoing delay that no peer takes the blame for.
    pub(super) fn own_fault(&self, now: Instant) -> Option<(Resource, Duration)> {
        let ongoing = |delays: &Gauge| delays.ongoing(now, RESPONSE_LATE);
        let each = self.own(now);
        let each = each.filter_map(|(node, peer)| Some((ongoing(&peer.delays)?, node)));
        let worst = each.max();
        if !self.are_mostly_late(now) {
            return worst.map(|(delay, node)| (Resource::Link(node), delay));
        }
        // The links have one cause, so their delays count together.
        let mut all = Gauge::default();
        for (_, peer) in self.own(now) {
            all.merge(&peer.delays_by_start);
        }
        let delay = ongoing(&all).max(worst.map(|(delay, _)| delay))?;
        Some((Resource::Network, delay))
    }
}
