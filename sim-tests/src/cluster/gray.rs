//! Gray faults: a machine or a link that half works.

use std::time::Duration;

use polyfs_runtime_sim::{DiskOperation, Machine, Network};

/// The latency of an operation that hangs until the fault ends.
pub const HANGS: Duration = Duration::MAX;
/// The share of a core that a starved machine gets.
const STARVED_PERCENT: u64 = 1;
const LOSS_PERCENT: u32 = 15;
/// A frame above this size needs a full Ethernet packet.
const SMALL_FRAME_BYTES_MAX: usize = 1_400;

/// The faulty directions of a link, as seen from the victim.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Direction {
    /// From the victim.
    Out,
    /// To the victim.
    In,
    /// Both ways.
    Both,
}

/// A way to half fail.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum GrayFault {
    /// Every sync takes this long.
    SlowSyncs(Duration),
    /// Reads, writes and syncs of file data take this long. The log and the database are on a healthy disk.
    SlowDataDisk(Duration),
    /// Reads of file data take this long.
    SlowReads(Duration),
    /// The machine gets 1% of a core.
    Starved,
    /// Links lose 15% of their packets.
    Lossy(Direction),
    /// Links drop every frame that needs a full packet.
    DropsLargeFrames(Direction),
    /// Links drop everything.
    Cut(Direction),
}

impl GrayFault {
    /// Begins or ends the fault on `victim`. A fault of links affects those to `peers`.
    pub fn set(self, is_on: bool, network: &Network, victim: &Machine, peers: &[&Machine]) {
        let slow = |operation, latency| {
            let latency = if is_on { latency } else { Duration::ZERO };
            victim.disk().set_latency(operation, latency);
        };
        let links = |direction, set: &dyn Fn(&Machine, &Machine)| {
            for peer in peers {
                if direction != Direction::In {
                    set(victim, peer);
                }
                if direction != Direction::Out {
                    set(peer, victim);
                }
            }
        };
        match self {
            Self::SlowSyncs(latency) => slow(DiskOperation::Sync, latency),
            Self::SlowReads(latency) => slow(DiskOperation::DataRead, latency),
            Self::SlowDataDisk(latency) => {
                slow(DiskOperation::DataRead, latency);
                slow(DiskOperation::DataWrite, latency);
            }
            Self::Starved => victim.set_processor_quota(is_on.then_some(STARVED_PERCENT)),
            Self::Lossy(direction) => links(direction, &|from, to| {
                network.set_loss(from, to, if is_on { LOSS_PERCENT } else { 0 });
            }),
            Self::DropsLargeFrames(direction) => links(direction, &|from, to| {
                network.set_frame_limit(from, to, is_on.then_some(SMALL_FRAME_BYTES_MAX));
            }),
            Self::Cut(direction) => links(direction, &|from, to| match is_on {
                true => network.one_way(from, to),
                false => network.heal_between(from, to),
            }),
        }
    }
}
