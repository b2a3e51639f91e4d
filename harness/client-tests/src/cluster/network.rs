//! Packets in flight: their latency, the bandwidth of the links, and those that a test holds back.

use std::collections::BTreeMap;
use std::time::Duration;

use polyfs_client::port::Input;
use polyfs_region::leader::port as leader;
use polyfs_schema::ids::GroupId;
use polyfs_schema::request::RequestBody;
use polyfs_schema::snapshot::EraNotice;
use polyfs_schema::time::Instant;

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

#[derive(Default)]
pub(crate) struct Network {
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
}

impl Network {
    pub(super) fn new(request_latency: Duration, response_latency: Duration) -> Self {
        Self {
            request_latency,
            response_latency,
            ..Self::default()
        }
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
