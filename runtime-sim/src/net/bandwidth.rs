//! The queues in front of links with a limited bandwidth. Times are true nanoseconds.

use polyfs_collections::SortedMap;

use super::topology::MachineId;

/// A frame passes its machine's uplink, and then the link to its destination.
#[derive(Default)]
pub(super) struct Bandwidth {
    uplinks: SortedMap<MachineId, Uplink>,
    /// Until when each link is busy.
    links: SortedMap<(MachineId, MachineId), u64>,
}

#[derive(Default)]
struct Uplink {
    bytes_per_second: Option<u64>,
    busy_until: u64,
    bytes_sent: u64,
}

fn pass(busy_until: &mut u64, now: u64, bytes_per_second: Option<u64>, bytes: u64) -> u64 {
    *busy_until = bytes_per_second.map_or(now, |rate| {
        now.max(*busy_until) + bytes * 1_000_000_000 / rate.max(1)
    });
    *busy_until
}

impl Bandwidth {
    pub(super) fn set_uplink(&mut self, machine: MachineId, bytes_per_second: Option<u64>) {
        self.uplinks.entry(machine).or_default().bytes_per_second = bytes_per_second;
    }

    pub(super) fn bytes_sent(&self, machine: MachineId) -> u64 {
        self.uplinks
            .get(&machine)
            .map_or(0, |uplink| uplink.bytes_sent)
    }

    /// Queues a frame; returns when its last byte has left.
    pub(super) fn transmit(
        &mut self,
        now: u64,
        (from, to): (MachineId, MachineId),
        bytes_per_second: Option<u64>,
        bytes: u64,
    ) -> u64 {
        if from == to {
            return now;
        }
        let uplink = self.uplinks.entry(from).or_default();
        uplink.bytes_sent += bytes;
        let left = pass(&mut uplink.busy_until, now, uplink.bytes_per_second, bytes);
        pass(
            self.links.entry((from, to)).or_default(),
            left,
            bytes_per_second,
            bytes,
        )
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn frames_queue_on_their_link_and_share_an_uplink() {
        let (mut all, from) = (Bandwidth::default(), MachineId(0));
        let seconds = |all: &mut Bandwidth, rate| {
            [1, 1, 2].map(|to| all.transmit(0, (from, MachineId(to)), rate, 100) / 1_000_000_000)
        };
        assert_eq!(seconds(&mut all, Some(100)), [1, 2, 1]);
        all.set_uplink(from, Some(100));
        assert_eq!(seconds(&mut all, None), [1, 2, 3]);
        assert_eq!(all.bytes_sent(from), 600);
    }
}
