//! The leader's side of payload forwarding: tracks a group's append streams and applies [`polyfs_replication::forwarding`] to them.

use std::collections::VecDeque;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use parking_lot::Mutex;
use polyfs_collections::SortedMap;
use polyfs_net::conn::{Appended, Channel, Conn};
use polyfs_net::runtime::Runtime;
use polyfs_net::wire::{AppendStop, Refused};
use polyfs_replication::forwarding::{
    self, Bottleneck, Follower, Lag, PAYLOAD_BYTES_MIN, Route, SUSPENSION, SlowLink, TIMEOUT,
    WriterMatch,
};
use polyfs_schema::condition::Fitness;
use polyfs_schema::ids::{NodeId, ReplicaId};
use polyfs_schema::raft::PayloadSource;
use polyfs_schema::time::Instant;
use polyfs_store::wal::Pressure;

use super::Network;
use super::fetch::checksum;
use crate::types::Vote;

/// A queued append cannot be rerouted, so a stream queues only this much on a link that is or may be slow.
const QUEUED_BYTES_MAX: usize = 512 << 10;
/// An unmeasured link with a shorter round trip is assumed to be fast.
pub(super) const LAN_ROUND_TRIP: Duration = Duration::from_millis(5);

/// The followers of one group that have an open stream.
#[derive(Default)]
pub(super) struct Chain {
    members: SortedMap<ReplicaId, Member>,
    /// When each suspension ends.
    suspended: SortedMap<ReplicaId, Instant>,
    /// Each follower's recent failed fetches, and when they are forgotten.
    failed_fetches: SortedMap<ReplicaId, (u32, Instant)>,
}

impl Chain {
    fn note_failed_fetch(&mut self, now: Instant, follower: ReplicaId) {
        self.failed_fetches.retain(|_, (_, end)| *end > now);
        let count = self.failed_fetches.get(&follower).map_or(0, |it| it.0);
        let was_suspect = self.is_suspended(now, follower);
        self.failed_fetches.insert(
            follower,
            (count + 1 + u32::from(was_suspect), now + SUSPENSION),
        );
    }

    fn is_suspended(&self, now: Instant, follower: ReplicaId) -> bool {
        self.suspended.get(&follower).is_some_and(|end| *end > now)
    }

    fn lag(&self, now: Instant, follower: ReplicaId) -> Duration {
        let member = self.members.get(&follower);
        member.map_or(Duration::MAX, |it| it.progress.lock().lag.get(now))
    }

    /// A follower that took part in two failures probably reaches only its leader.
    fn is_isolated(&self, now: Instant, follower: ReplicaId) -> bool {
        let failures = self.failed_fetches.get(&follower);
        failures.is_some_and(|(count, end)| *count > 1 && *end > now)
    }
}

struct Member {
    node: NodeId,
    conn: Arc<Conn>,
    progress: Arc<Mutex<Progress>>,
}

#[derive(Default)]
struct Progress {
    /// The last log index sent.
    sent: u64,
    /// For each unacknowledged append, its source and payload bytes if it is forwarded.
    in_flight: VecDeque<Option<(ReplicaId, u64)>>,
    /// When the oldest of them became the oldest.
    since: Instant,
    lag: Lag,
}

/// What to do with an append.
pub(super) enum Delivery {
    Direct,
    Forwarded(PayloadSource),
    Deferred,
}

/// One stream's membership in the chain, which ends when it is dropped.
pub(super) struct ChainLink<R: Runtime> {
    network: Network<R>,
    conn: Arc<Conn>,
    channel: Channel,
    vote: Vote,
    progress: Arc<Mutex<Progress>>,
    deferred_since: Option<Instant>,
}

impl<R: Runtime> ChainLink<R> {
    pub(super) fn join(network: &Network<R>, conn: &Arc<Conn>, stream: u64, vote: Vote) -> Self {
        let (ends, progress) = (network.ends, Arc::default());
        let member = Member {
            node: network
                .links
                .node_of(ends.group, ends.to)
                .unwrap_or_default(),
            conn: Arc::clone(conn),
            progress: Arc::clone(&progress),
        };
        network.chain.lock().members.insert(ends.to, member);
        Self {
            network: network.clone(),
            conn: Arc::clone(conn),
            channel: Channel::Stream(stream),
            vote,
            progress,
            deferred_since: None,
        }
    }

    fn now(&self) -> Instant {
        self.network.log.runtime().now().mono
    }

    /// Routes the append that ends at index `last`. Unless it is deferred, the caller must send it.
    pub(super) fn dispatch(&mut self, now: Instant, last: u64, payloads: &[Bytes]) -> Delivery {
        let bytes: usize = payloads.iter().map(Bytes::len).sum();
        let committed = self.network.state.applied_index();
        self.progress.lock().lag.update(now, last, committed);
        let is_overdue = self
            .deferred_since
            .is_some_and(|at| now.since(at) >= TIMEOUT);
        let delivery = match bytes >= PAYLOAD_BYTES_MIN && !is_overdue {
            true => self.choose(now, last, payloads, bytes),
            false => Delivery::Direct,
        };
        let source = match &delivery {
            Delivery::Direct => None,
            Delivery::Forwarded(source) => Some(source.replica),
            Delivery::Deferred => {
                self.deferred_since.get_or_insert(now);
                return delivery;
            }
        };
        if bytes >= PAYLOAD_BYTES_MIN {
            polyfs_log::debug!(ends = ?self.network.ends, last, bytes, ?source, "routed an append");
        }
        self.deferred_since = None;
        let mut progress = self.progress.lock();
        if progress.in_flight.is_empty() {
            progress.since = now;
        }
        progress.sent = progress.sent.max(last);
        progress
            .in_flight
            .push_back(source.map(|id| (id, bytes as u64)));
        delivery
    }

    /// A chain makes followers lag, which neither a leadership transfer nor a full log or disk can afford.
    fn may_forward(&self) -> bool {
        let network = &self.network;
        let is_transferring = network.followers.lock().transferred == Some(self.vote);
        !is_transferring
            && network.log.pressure() == Pressure::None
            && !network.state.shared.reserve_only()
    }

    /// Whether the uplink is full, so that the chain decides which follower gets an entry first.
    pub(super) fn is_uplink_full(&self) -> bool {
        self.network
            .links
            .uplink()
            .rate_if_full(self.now())
            .is_some()
            && self.may_forward()
    }

    fn choose(&self, now: Instant, last: u64, payloads: &[Bytes], bytes: usize) -> Delivery {
        let (uplink, round_trip) = (self.network.links.uplink(), self.conn.stats().round_trip);
        let rate = uplink.rate(now);
        let full = uplink.rate_if_full(now).map(Bottleneck::Full);
        let slow = rate.and_then(SlowLink::new).filter(|_| full.is_none());
        let may_be_slow =
            slow.is_some() || (full.is_none() && rate.is_none() && round_trip >= LAN_ROUND_TRIP);
        if (full.is_none() && !may_be_slow) || !self.may_forward() {
            return Delivery::Direct;
        }
        let direct = match may_be_slow && self.conn.queued_in(self.channel) >= QUEUED_BYTES_MAX {
            true => Delivery::Deferred,
            false => Delivery::Direct,
        };
        let ends = self.network.ends;
        let is_isolated = self.network.chain.lock().is_isolated(now, ends.to);
        let Some(link) = full.or(slow.map(Bottleneck::Slow)).filter(|_| !is_isolated) else {
            return direct;
        };
        let followers = self.followers(now, link.stall_timeout(round_trip));
        let pays = uplink.is_busy(now)
            || slow.is_none_or(|it| it.is_worth_a_hop(bytes * followers.len(), round_trip));
        let target = followers.iter().find(|it| pays && it.id == ends.to);
        let route = target.map(|target| match slow {
            Some(_) => forwarding::route(&followers, target, last),
            None => {
                let lag = |id| self.network.chain.lock().lag(now, id);
                forwarding::route_fast(&followers, target, last, self.needed_for(last), lag)
            }
        });
        match route {
            // It would be discarded with the stream if that fetch fails, and cannot be stored before it ends.
            Some(Route::Direct) if full.is_some() && self.has_doubtful_fetch(&followers) => {
                Delivery::Deferred
            }
            None | Some(Route::Direct) => direct,
            Some(Route::Peer(replica)) if self.fetching_bytes() < link.window_bytes() => {
                Delivery::Forwarded(PayloadSource {
                    replica,
                    node: self
                        .network
                        .links
                        .node_of(ends.group, replica)
                        .unwrap_or_default(),
                    checksum: checksum(payloads),
                    required_rate: link.required_rate(followers.len()),
                })
            }
            Some(Route::Peer(_) | Route::Wait) => Delivery::Deferred,
        }
    }

    /// The number of followers that the commit of an entry waits for.
    fn needed_for(&self, index: u64) -> usize {
        let state = &self.network.state;
        match index > state.applied_index() {
            true => state.voters().len() / 2,
            false => 0,
        }
    }

    fn followers(&self, now: Instant, stall_timeout: Duration) -> Vec<Follower> {
        let (voters, leader) = (self.network.state.voters(), self.network.links.me().node);
        let chain = self.network.chain.lock();
        let describe = |(id, member): (&ReplicaId, &Member)| {
            let acknowledged = self
                .network
                .followers
                .lock()
                .acknowledged
                .by(*id, self.vote);
            let acknowledged = acknowledged.map_or(0, |it| it.index());
            let (conn, progress) = (&member.conn, member.progress.lock());
            let is_stalled =
                !progress.in_flight.is_empty() && now.since(progress.since) >= stall_timeout;
            // An outlier may keep acknowledging, but every commit would wait for it at the head of the chain. A recent one may
            // relapse.
            let report = (self.network.log.detector()).with(|it, now| it.peer(now, member.node));
            Follower {
                id: *id,
                can_forward: !is_stalled
                    && report.is_none_or(|it| it.fitness == Fitness::Healthy)
                    && conn.stats().is_responsive()
                    && !chain.is_suspended(now, *id),
                writer: conn
                    .path()
                    .get()
                    .map_or(WriterMatch::None, |it| it.writer_match(now)),
                is_voter: voters.contains(id),
                distance: member.node.0.wrapping_sub(leader.0),
                sent: progress.sent.max(acknowledged),
                acknowledged,
            }
        };
        let members = chain.members.iter().filter(|(id, _)| !id.is_witness());
        members.map(describe).collect()
    }

    /// Whether the follower is fetching from a peer that the chain now skips.
    fn has_doubtful_fetch(&self, followers: &[Follower]) -> bool {
        let progress = self.progress.lock();
        let mut fetches = progress.in_flight.iter().flatten();
        fetches.any(|(source, _)| {
            !followers
                .iter()
                .any(|it| it.id == *source && it.can_forward)
        })
    }

    fn fetching_bytes(&self) -> u64 {
        let progress = self.progress.lock();
        progress
            .in_flight
            .iter()
            .flatten()
            .map(|(_, bytes)| bytes)
            .sum()
    }

    /// Whether the follower may still be fetching its oldest append. It reports a failure itself.
    pub(super) fn is_fetching(&self) -> bool {
        let progress = self.progress.lock();
        matches!(progress.in_flight.front(), Some(Some(_)))
            && self.now().since(progress.since) < TIMEOUT
    }

    /// Records the stream's next result.
    pub(super) fn answered(&self, result: &Appended) {
        if matches!(
            result,
            Err(AppendStop::Refused(Refused::PayloadUnavailable))
        ) {
            // The refusal can overtake the results of earlier appends.
            let oldest = self.progress.lock().in_flight.iter().find_map(|it| *it);
            if let Some((source, _)) = oldest {
                let (now, target) = (self.now(), self.network.ends.to);
                self.network.chain.lock().note_failed_fetch(now, target);
                let is_isolated = self.network.chain.lock().is_isolated(now, target);
                self.suspend(if is_isolated { target } else { source });
            }
        }
        let mut progress = self.progress.lock();
        progress.in_flight.pop_front();
        progress.since = self.now();
    }

    /// Stops using a follower as a forwarder for a while.
    pub(super) fn suspend(&self, replica: ReplicaId) {
        polyfs_log::debug!(group = %self.network.ends.group, %replica, "suspending a forwarder");
        let (now, mut chain) = (self.now(), self.network.chain.lock());
        chain.suspended.retain(|_, end| *end > now);
        chain.suspended.insert(replica, now + SUSPENSION);
    }
}

impl<R: Runtime> Drop for ChainLink<R> {
    fn drop(&mut self) {
        // A newer stream may have replaced this one.
        let mut chain = self.network.chain.lock();
        chain
            .members
            .retain(|_, it| !Arc::ptr_eq(&it.progress, &self.progress));
    }
}
