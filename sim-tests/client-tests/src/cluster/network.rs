//! Packets in flight: their latency and loss, the bandwidth of the links, and those that a test holds back.

use std::collections::BTreeMap;
use std::time::Duration;

use polyfs_client::port::Input;
use polyfs_region::leader::port as leader;
use polyfs_schema::ids::GroupId;
use polyfs_schema::request::RequestBody;
use polyfs_schema::snapshot::EraNotice;
use polyfs_schema::time::Instant;

use super::Config;
use crate::rng::Rng;

pub(crate) enum Packet {
    ToMount(usize, Input),
    ToLeader(GroupId, leader::Input),
}

impl Packet {
    pub(crate) fn body(&self) -> Option<&RequestBody> {
        match self {
            Self::ToLeader(_, leader::Input::Request { request, .. }) => Some(&request.body),
            _ => None,
        }
    }

    /// Whether it is a region's response to a mount.
    pub(crate) fn is_response(&self) -> bool {
        matches!(self, Self::ToMount(_, Input::Answer { .. }))
    }

    /// The bytes of file data that it carries to a mount.
    pub(crate) fn download_bytes(&self) -> usize {
        match self {
            Self::ToMount(_, Input::Answer { payload, .. }) => payload.len(),
            _ => 0,
        }
    }

    /// Whether it asks this mount to hold its changes for a snapshot.
    pub(crate) fn is_hold_for(&self, mount: usize) -> bool {
        matches!(self, Self::ToMount(to, Input::Era { notice: EraNotice::Hold(_), .. }) if *to == mount)
    }
}

/// One queue that the payloads of both directions pass through. Other messages overtake them.
#[derive(Default)]
pub(crate) struct Bottleneck {
    /// Zero is unlimited.
    pub bytes_per_second: u64,
    /// Delays a request, and again its response: it goes to the leader, and from there to a follower.
    pub round_trip: Duration,
    /// The bytes that have entered the queue.
    pub carried: u64,
    free_at: Instant,
}

impl Bottleneck {
    /// When a message has passed.
    pub(super) fn carry(&mut self, now: Instant, bytes: usize) -> Instant {
        if bytes == 0 || self.bytes_per_second == 0 {
            return now + self.round_trip;
        }
        self.carried += bytes as u64;
        let nanos = bytes as u64 * 1_000_000_000 / self.bytes_per_second;
        self.free_at = self.free_at.max(now) + Duration::from_nanos(nanos);
        self.free_at + self.round_trip
    }
}

#[derive(Default)]
pub(crate) struct Network {
    /// The share of the mounts' requests and responses that are lost. Some are then also late or duplicated. It needs a seed.
    pub loss_percent: u64,
    pub bottleneck: Bottleneck,
    /// The least time between the deliveries of two requests.
    pub request_interval: Duration,
    /// The time that one byte of file data takes on the link to the mounts.
    pub byte_time: Duration,
    /// The longest wait for that link.
    pub backlog_max: Duration,
    request_latency: Duration,
    response_latency: Duration,
    uplink_free: Instant,
    downlink_free: Instant,
    /// By arrival time and sequence number.
    in_flight: BTreeMap<(Instant, u64), Packet>,
    sequence: u64,
    holds: Option<fn(&Packet) -> bool>,
    held: Vec<Packet>,
    rng: Option<Rng>,
}

impl Network {
    pub(super) fn new(config: &Config) -> Self {
        Self {
            request_latency: config.request_latency,
            response_latency: config.response_latency,
            rng: config.seed.map(Rng::new),
            ..Self::default()
        }
    }

    pub(crate) fn requests_in_flight(&self) -> usize {
        self.in_flight.values().filter_map(Packet::body).count()
    }

    /// Whether a fault strikes that happens with this probability while messages are lost.
    pub(super) fn strikes(&mut self, percent: u64) -> bool {
        self.loss_percent > 0 && self.rng.as_mut().unwrap().below_u64(100) < percent
    }

    pub(super) fn loses(&mut self) -> bool {
        self.strikes(self.loss_percent)
    }

    fn jitter(&mut self) -> Duration {
        let millis = if self.strikes(5) { 900 } else { 3 };
        Duration::from_millis(self.rng.as_mut().map_or(0, |it| 1 + it.below_u64(millis)))
    }

    /// Holds back the matching packets when they arrive.
    pub(crate) fn hold(&mut self, matches: fn(&Packet) -> bool) {
        self.holds = Some(matches);
    }

    /// Removes the held packets, which must be for mounts, and holds no more.
    pub(crate) fn take_held(&mut self) -> Vec<Input> {
        self.holds = None;
        let input = |packet| match packet {
            Packet::ToMount(_, input) => input,
            Packet::ToLeader(_, input) => panic!("not for a mount: {input:?}"),
        };
        self.held.drain(..).map(input).collect()
    }

    pub(super) fn drop_packets_for(&mut self, mount: usize) {
        (self.in_flight).retain(|_, it| !matches!(it, Packet::ToMount(to, _) if *to == mount));
    }

    pub(super) fn release(&mut self, now: Instant) {
        self.holds = None;
        for packet in std::mem::take(&mut self.held) {
            self.schedule(now, packet);
        }
    }

    pub(super) fn send(&mut self, now: Instant, packet: Packet) {
        let arrival = match (&packet, packet.download_bytes()) {
            _ if self.rng.is_some() => now + self.jitter(),
            (Packet::ToLeader(..), _) => {
                let arrival = self.uplink_free.max(now + self.request_latency);
                self.uplink_free = arrival + self.request_interval;
                arrival
            }
            (Packet::ToMount(..), 0) => now + self.response_latency,
            (Packet::ToMount(..), bytes) => {
                self.backlog_max = self.backlog_max.max(self.downlink_free.since(now));
                self.downlink_free = self.downlink_free.max(now) + self.byte_time * bytes as u32;
                self.downlink_free + self.response_latency
            }
        };
        self.schedule(arrival, packet);
    }

    fn schedule(&mut self, arrival: Instant, packet: Packet) {
        self.sequence += 1;
        self.in_flight.insert((arrival, self.sequence), packet);
    }

    pub(super) fn next_due(&self) -> Option<Instant> {
        self.in_flight.first_key_value().map(|((at, _), _)| *at)
    }

    pub(super) fn pop_due(&mut self, now: Instant) -> Option<Packet> {
        while self.next_due()? <= now {
            let (_, packet) = self.in_flight.pop_first()?;
            if self.holds.is_none_or(|holds| !holds(&packet)) {
                return Some(packet);
            }
            self.held.push(packet);
        }
        None
    }
}
