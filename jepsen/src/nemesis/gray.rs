//! Gray faults: a machine or a link that half works.

use anyhow::Result;
use rand::seq::IndexedRandom as _;
use rand_chacha::ChaCha8Rng;

use super::{Harm, Undo, any, harm, others};
use crate::cluster::Cluster;
use crate::cpu_quota::CpuQuota;
use crate::network::{Dropped, Machine};
use crate::slow_disk::Latencies;

/// The latency of an operation that hangs until the fault ends.
pub(crate) const HANGS: u32 = u32::MAX;
pub(super) const DIRECTIONS: [Direction; 3] = [Direction::Out, Direction::In, Direction::Both];
const LOSS: Dropped = Dropped::Percent(15);
const LARGE_PACKETS: Dropped = Dropped::AboveBytes(1_400);

/// The faulty directions of a link, as seen from the victim.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Direction {
    Out,
    In,
    Both,
}

/// A way to half fail. Latencies are in milliseconds.
#[derive(Clone, Copy, Debug)]
pub(crate) enum GrayFault {
    SlowSyncs(u32),
    /// The log and the database still work.
    SlowDataDisk(u32),
    SlowReads(u32),
    Starved,
    Lossy(Direction),
    DropsLargePackets(Direction),
    Cut(Direction),
}

impl GrayFault {
    /// Begins the fault on a node. A fault of links affects those between `near` and `far`, and ends when the network heals.
    pub(crate) fn begin(
        self,
        cluster: &Cluster,
        node: usize,
        (near, far): (&[Machine], &[Machine]),
    ) -> Result<Undo> {
        let slow = |sync_ms, data_read_ms, data_write_ms| -> Result<Undo> {
            let latencies = Latencies {
                sync_ms,
                data_read_ms,
                data_write_ms,
            };
            cluster.slow_disks()?.set(node, latencies)?;
            Ok(Box::new(move |cluster| {
                cluster.slow_disks()?.set(node, Latencies::default())
            }))
        };
        let links = |direction, dropped: Option<Dropped>| -> Result<Undo> {
            let outwards = (direction != Direction::In).then_some((near, far));
            let inwards = (direction != Direction::Out).then_some((far, near));
            let network = cluster.network();
            for (senders, receivers) in outwards.into_iter().chain(inwards) {
                for to in receivers {
                    match dropped {
                        Some(dropped) => network.drop_packets(senders, *to, dropped)?,
                        None => senders.iter().try_for_each(|it| network.cut(*it, *to))?,
                    }
                }
            }
            Ok(Box::new(|_| Ok(())))
        };
        match self {
            Self::SlowSyncs(millis) => slow(millis, 0, 0),
            Self::SlowDataDisk(millis) => slow(0, millis, millis),
            Self::SlowReads(millis) => slow(0, millis, 0),
            Self::Starved => {
                let quota = CpuQuota::starve(cluster.driver.process_id(node)?)?;
                Ok(Box::new(|_| {
                    drop(quota);
                    Ok(())
                }))
            }
            Self::Lossy(direction) => links(direction, Some(LOSS)),
            Self::DropsLargePackets(direction) => links(direction, Some(LARGE_PACKETS)),
            Self::Cut(direction) => links(direction, None),
        }
    }
}

/// Begins one of these faults on a node, or on all its links.
pub(super) fn on_any_node(
    faults: &[GrayFault],
    cluster: &Cluster,
    random: &mut ChaCha8Rng,
) -> Result<Harm> {
    let fault = faults.choose(random).expect("there are some");
    let node = any(cluster, random);
    let machine = cluster.machine(node);
    let far = Vec::from_iter(cluster.network().all().filter(|it| *it != machine));
    let undo = fault.begin(cluster, node, (&[machine], &far))?;
    harm(format!("{fault:?} on node {node}"), undo)
}

/// Cuts the link between a node and another node or a mount.
pub(super) fn cut_any_link(cluster: &mut Cluster, random: &mut ChaCha8Rng) -> Result<Harm> {
    let fault = GrayFault::Cut(*DIRECTIONS.choose(random).expect("there are some"));
    let node = any(cluster, random);
    let machine = cluster.machine(node);
    let mut peers = others(cluster, machine);
    peers.extend((0..cluster.seats().len()).map(|mount| cluster.mount_machine(mount)));
    let peer = *peers.choose(random).expect("there is a mount");
    let undo = fault.begin(cluster, node, (&[machine], &[peer]))?;
    let address = cluster.network().address(peer);
    harm(format!("{fault:?} between node {node} and {address}"), undo)
}
