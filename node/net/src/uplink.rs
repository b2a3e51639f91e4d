//! What the connections of a process show about its uplink, and about the peers whose uplinks carry writes.

use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use polyfs_collections::SortedMap;
use polyfs_replication::forwarding::{LOG_RETENTION, WriterMatch};
use polyfs_replication::saturation::SaturationMeter;
use polyfs_replication::uplink::UplinkMeter;
use polyfs_schema::ids::NodeId;
use polyfs_schema::limits::CHUNK_BYTES;
use polyfs_schema::time::Instant;

use crate::commits::RecentCommits;
use crate::conn::Peer;

/// A peer counts as a writer for this long after its last large write.
const WRITER_FOR: Duration = Duration::from_secs(30);
/// The writers' byte counts are halved when their sum exceeds this, so that they describe the latest writes.
const RECENT_BYTES_MAX: u64 = 8 << 20;
/// A peer does not count as a writer if another has recently written this many times as much.
const HEAVIER_FACTOR: u64 = 4;

/// A peer's recent large writes.
#[derive(Debug, Default)]
struct Writer {
    last: Instant,
    bytes: u64,
}

/// Where a peer runs.
#[derive(Debug, PartialEq, Eq, PartialOrd, Ord)]
struct Location {
    node: Option<NodeId>,
    host: String,
    machine: Option<u128>,
}

impl Location {
    fn compare(&self, writer: &Self) -> WriterMatch {
        if self.host == writer.host || (self.node.is_some() && self.node == writer.node) {
            WriterMatch::Address
        } else if self.machine.is_some() && self.machine == writer.machine {
            WriterMatch::Machine
        } else {
            WriterMatch::None
        }
    }
}

/// The measurements that all connections of a process share.
#[derive(Debug, Default)]
pub struct Uplink {
    meter: Mutex<UplinkMeter>,
    saturation: Mutex<SaturationMeter>,
    writers: Mutex<SortedMap<Arc<Location>, Writer>>,
    forwarded: Mutex<Option<Instant>>,
    commits: RecentCommits,
}

impl Uplink {
    /// The handle for a new connection with the peer at `address`.
    pub(crate) fn path_to(
        self: &Arc<Self>,
        peer: Peer,
        address: &str,
        machine: Option<u128>,
    ) -> PeerPath {
        let node = match peer {
            Peer::Node(identity) => Some(identity.node),
            Peer::Mount => None,
        };
        let host = address.rsplit_once(':').map_or(address, |(host, _)| host);
        // A dual-stack listener reports IPv4 peers in this form.
        let host = host
            .trim_matches(['[', ']'])
            .trim_start_matches("::ffff:")
            .to_owned();
        PeerPath {
            uplink: Arc::clone(self),
            peer: Arc::new(Location {
                node,
                host,
                machine,
            }),
        }
    }

    /// See [`UplinkMeter::rate`].
    pub fn rate(&self, now: Instant) -> Option<u64> {
        self.meter.lock().rate(now)
    }

    /// See [`UplinkMeter::is_slow_and_full`].
    pub fn is_slow_and_full(&self, now: Instant) -> bool {
        self.meter.lock().is_slow_and_full(now)
    }

    /// See [`UplinkMeter::is_busy`].
    pub fn is_busy(&self, now: Instant) -> bool {
        self.meter.lock().is_busy(now)
    }

    /// Whether this process has recently sent or received a small write.
    pub fn has_commits(&self, now: Instant) -> bool {
        self.commits.exist(now)
    }

    /// See [`SaturationMeter::rate_if_full`].
    pub fn rate_if_full(&self, now: Instant) -> Option<u64> {
        self.saturation.lock().rate_if_full(now)
    }

    /// Records that a peer has asked this node for payloads.
    pub fn note_forwarding(&self, now: Instant) {
        *self.forwarded.lock() = Some(now);
    }

    /// Whether peers may still need this node's recent log entries.
    pub fn is_forwarding(&self, now: Instant) -> bool {
        self.forwarded
            .lock()
            .is_some_and(|at| now.since(at) < LOG_RETENTION)
    }
}

/// One connection's access to the [`Uplink`].
#[derive(Debug)]
pub struct PeerPath {
    uplink: Arc<Uplink>,
    peer: Arc<Location>,
}

impl PeerPath {
    pub(crate) fn machine(&self) -> Option<u128> {
        self.peer.machine
    }

    /// See [`UplinkMeter::acknowledged`].
    pub fn acknowledged(&self, now: Instant, bytes: usize, is_congested: bool) {
        let mut meter = self.uplink.meter.lock();
        let before = meter.rate(now);
        meter.acknowledged(now, self.peer.node, bytes as u64, is_congested);
        if meter.rate(now) != before {
            polyfs_log::debug!(bytes_per_second = ?meter.rate(now), "uplink estimate changed");
        }
    }

    /// See [`SaturationMeter::acknowledged`].
    pub(crate) fn transmitted(&self, now: Instant, bytes: usize, transit: Duration) {
        let mut meter = self.uplink.saturation.lock();
        let was_full = meter.rate_if_full(now).is_some();
        meter.acknowledged(now, bytes as u64, transit);
        if !was_full && let Some(bytes_per_second) = meter.rate_if_full(now) {
            polyfs_log::debug!(bytes_per_second, "uplink is full");
        }
    }

    /// Records a write of a whole chunk from the peer.
    pub fn note_write(&self, now: Instant) {
        self.note_write_of(now, CHUNK_BYTES);
    }

    /// Records a large write from the peer.
    pub fn note_write_of(&self, now: Instant, bytes: u64) {
        let mut writers = self.uplink.writers.lock();
        writers.retain(|_, it| now.since(it.last) < WRITER_FOR);
        if writers.values().map(|it| it.bytes).sum::<u64>() > RECENT_BYTES_MAX {
            writers.values_mut().for_each(|it| it.bytes /= 2);
        }
        let writer = writers.entry(Arc::clone(&self.peer)).or_default();
        writer.last = now;
        writer.bytes += bytes;
    }

    pub(crate) fn commits(&self) -> &RecentCommits {
        &self.uplink.commits
    }

    /// Whether the peer shares its uplink with one of the heaviest writers. If every follower counted as a writer, the
    /// one whose uplink is full might be chosen to forward.
    pub fn writer_match(&self, now: Instant) -> WriterMatch {
        let writers = self.uplink.writers.lock();
        let recent = writers
            .iter()
            .filter(|(_, it)| now.since(it.last) < WRITER_FOR);
        let most = writers.values().map(|it| it.bytes).max().unwrap_or(0);
        let heavy = recent.filter(|(_, it)| it.bytes * HEAVIER_FACTOR > most);
        let matches = heavy.map(|(writer, _)| self.peer.compare(writer));
        matches.max().unwrap_or(WriterMatch::None)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_writer_is_recognised_by_address_or_machine() {
        let (uplink, now) = (Arc::new(Uplink::default()), Instant(0));
        let path = |address, machine| uplink.path_to(Peer::Mount, address, machine);
        path("[::ffff:10.8.0.2]:40000", Some(7)).note_write(now);
        for (address, machine, expected) in [
            ("10.8.0.2:7791", None, WriterMatch::Address),
            ("anna:7791", Some(7), WriterMatch::Machine),
            ("10.8.0.3:7791", Some(8), WriterMatch::None),
        ] {
            let path = path(address, machine);
            assert_eq!(path.writer_match(now), expected);
            assert_eq!(path.writer_match(now + WRITER_FOR), WriterMatch::None);
        }
    }

    #[test]
    fn an_earlier_or_light_writer_does_not_count_beside_a_copy() {
        let (uplink, now) = (Arc::new(Uplink::default()), Instant(0));
        let [earlier, light, copying] = ["10.8.0.1:1", "10.8.0.2:1", "10.8.0.3:1"]
            .map(|address| uplink.path_to(Peer::Mount, address, None));
        let are_writers =
            || [&earlier, &light, &copying].map(|it| it.writer_match(now) == WriterMatch::Address);
        (0..500).for_each(|_| earlier.note_write(now));
        for _ in 0..16 {
            light.note_write_of(now, 64 << 10);
            copying.note_write(now);
        }
        assert_eq!(are_writers(), [false, false, true]);
        for _ in 0..8 {
            earlier.note_write(now);
            copying.note_write(now);
        }
        assert_eq!(are_writers(), [true, false, true]);
    }
}
