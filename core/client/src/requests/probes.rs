//! Finding the leader of a data region without sending it data.
//!
//! A slow response and a failed leader look alike. Sending the request again would tell them apart, but on a slow link each
//! copy delays all others. So an overdue data request is *held*, and an empty query, a *probe*, goes to every replica. The
//! request is sent again only to a different leader, or after its first copy was refused or its connection closed.

use core::time::Duration;

use polyfs_collections::SortedMap;
use polyfs_schema::ids::{GroupId, NodeId};
use polyfs_schema::time::Instant;

use super::pending::{FAILOVER_PAUSE, FAILOVER_PERIOD, PAUSE_MAX, PAUSE_MIN};
use crate::port::MessageId;

/// After this long without news the leader may have moved, and is probed before it is sent bulk data.
const ROUTE_LIFE: Duration = Duration::from_secs(10);
/// For this long a leader's own response outranks what other replicas report.
const CONFIRMATION_LIFE: Duration = Duration::from_secs(1);
/// An unanswered probe is repeated after this.
const PROBE_LIFE: Duration = Duration::from_secs(3);
/// A region that confirms no leader for longer than a failover takes is unavailable.
const UNAVAILABLE_AFTER: Duration = Duration::from_secs(3);

#[derive(Debug, Default)]
struct Region {
    /// The node that leads according to some replica, and when that was learnt.
    route: Option<(NodeId, Instant)>,
    /// When a leader last responded.
    confirmed: Option<Instant>,
    /// When the first probe since then was sent.
    unconfirmed_since: Option<Instant>,
    /// Rounds sent so far, while probing.
    rounds: Option<u32>,
}

#[derive(Clone, Copy, Debug)]
pub(super) struct Probe {
    pub(super) group: GroupId,
    pub(super) node: NodeId,
    pub(super) sent: Instant,
}

/// What is known about the leaders of data regions.
#[derive(Debug, Default)]
pub(super) struct Probes {
    regions: SortedMap<GroupId, Region>,
    in_flight: SortedMap<MessageId, Probe>,
}

impl Probes {
    fn region(&mut self, group: GroupId) -> &mut Region {
        self.regions.entry(group).or_default()
    }

    /// `node` has responded as the leader.
    pub(super) fn confirm(&mut self, now: Instant, group: GroupId, node: NodeId) {
        let region = self.region(group);
        region.route = Some((node, now));
        region.confirmed = Some(now);
        region.unconfirmed_since = None;
    }

    /// Another replica names `node` as the leader. Returns whether to believe it.
    pub(super) fn hint(&mut self, now: Instant, group: GroupId, node: NodeId) -> bool {
        let region = self.region(group);
        let is_fresh = |at| now.since(at) < CONFIRMATION_LIFE;
        let is_believed = region.route.is_none() || !region.confirmed.is_some_and(is_fresh);
        if is_believed {
            region.route = Some((node, now));
        }
        is_believed
    }

    /// `node` is unreachable or does not lead.
    pub(super) fn refute(&mut self, group: GroupId, node: NodeId) {
        self.region(group)
            .route
            .take_if(|(leader, _)| *leader == node);
    }

    /// Whether there is recent evidence that `node` leads.
    pub(super) fn leads(&self, now: Instant, group: GroupId, node: NodeId) -> bool {
        let route = self.regions.get(&group).and_then(|region| region.route);
        route.is_some_and(|(leader, at)| leader == node && now.since(at) < ROUTE_LIFE)
    }

    pub(super) fn last_confirmed(&self, group: GroupId) -> Instant {
        let confirmed = self.regions.get(&group).and_then(|region| region.confirmed);
        confirmed.unwrap_or_default()
    }

    /// How long the current probing has gone without a leader's response.
    pub(super) fn unconfirmed_for(&self, now: Instant, group: GroupId) -> Duration {
        let probing = self.regions.get(&group).filter(|it| it.rounds.is_some());
        let since = probing.and_then(|region| region.unconfirmed_since);
        since.map_or(Duration::ZERO, |since| now.since(since))
    }

    pub(super) fn is_unavailable(&self, now: Instant, group: GroupId) -> bool {
        self.unconfirmed_for(now, group) >= UNAVAILABLE_AFTER
    }

    pub(super) fn is_probing(&self, group: GroupId) -> bool {
        self.regions
            .get(&group)
            .is_some_and(|it| it.rounds.is_some())
    }

    /// Begins a round and returns when the next is due.
    pub(super) fn begin_round(&mut self, now: Instant, group: GroupId) -> Instant {
        self.in_flight
            .retain(|_, probe| now.since(probe.sent) < PROBE_LIFE);
        let region = self.region(group);
        let since = *region.unconfirmed_since.get_or_insert(now);
        let is_failover = region.route.is_none() && now.since(since) < FAILOVER_PERIOD;
        let limit = if is_failover {
            FAILOVER_PAUSE
        } else {
            PAUSE_MAX
        };
        let rounds = region.rounds.unwrap_or(0).min(6);
        region.rounds = Some(rounds + 1);
        now + (PAUSE_MIN * (1 << rounds)).min(limit)
    }

    pub(super) fn stop(&mut self, group: GroupId) {
        self.region(group).rounds = None;
    }

    /// Whether a replica has yet to answer its last probe.
    pub(super) fn awaits(&self, group: GroupId, node: NodeId) -> bool {
        let mut probes = self.in_flight.values();
        probes.any(|probe| (probe.group, probe.node) == (group, node))
    }

    /// Whether a node has left a probe of any region unanswered for `timeout`.
    pub(super) fn is_overdue(&self, now: Instant, node: NodeId, timeout: Duration) -> bool {
        let mut probes = self.in_flight.values();
        probes.any(|it| it.node == node && (timeout..PROBE_LIFE).contains(&now.since(it.sent)))
    }

    /// Registers a probe, unless that replica has yet to answer the last one.
    pub(super) fn try_send(&mut self, message: MessageId, probe: Probe) -> bool {
        let is_free = !self.awaits(probe.group, probe.node);
        if is_free {
            self.in_flight.insert(message, probe);
        }
        is_free
    }

    pub(super) fn take(&mut self, message: MessageId) -> Option<Probe> {
        self.in_flight.remove(&message)
    }
}
