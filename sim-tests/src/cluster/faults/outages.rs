//! Outages that outlast calls, leases and sessions, and begin while a mount has buffered writes.

use std::time::Duration;

use futures::channel::oneshot;

use super::Cluster;
use crate::workload::Seat;

/// The length of an outage, in milliseconds.
const SHORTEST: u64 = 40_000;
const LONGEST: u64 = 100_000;
/// By then the mount has reconnected and saved everything.
const RECOVERY: Duration = Duration::from_secs(20);

impl Cluster {
    /// The cluster loses its quorum, or the first mount is partitioned or paused. All mounts must be outside the nodes.
    pub(super) async fn long_outage(&self) {
        let (written, wait) = oneshot::channel();
        self.shared.promises.request_unsynced(written);
        wait.await.expect("the first mount writes the file");
        // Somewhere within its write-back.
        self.a_while(0, 40).await;
        let seats = (0..).map(Seat).zip(&self.machines.mounts);
        for (seat, machine) in seats.clone() {
            self.disturb(machine);
            self.shared.notes.forget(seat);
        }
        let mount = &self.machines.mounts[0];
        match self.below(3) {
            0 => self.isolate(mount, SHORTEST..LONGEST).await,
            1 => {
                self.note("the first mount is paused");
                mount.pause();
                self.a_while(SHORTEST, LONGEST).await;
                mount.resume();
            }
            _ => {
                let down = self.most_nodes();
                self.note(format!("nodes {down:?} are down"));
                down.iter().for_each(|number| self.power_off(*number));
                self.a_while(SHORTEST, LONGEST).await;
                down.iter()
                    .for_each(|number| self.machines.nodes[*number].restart());
            }
        }
        self.world.sleep(RECOVERY).await;
        seats.for_each(|(seat, _)| self.shared.notes.is_back(seat));
    }
}
