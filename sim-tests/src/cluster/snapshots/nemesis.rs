//! Starts faults during admin commands. These take milliseconds, so faults at random times would rarely meet one.

use std::cell::Cell;
use std::time::Duration;

use polyfs_model::snapshots::Command;
use polyfs_schema::ids::GroupId;

use crate::cluster::Cluster;

const POLL: Duration = Duration::from_millis(5);
/// The shortest time between two rounds of faults.
const PAUSE: Duration = Duration::from_secs(3);

pub(in crate::cluster) struct Nemesis<'a> {
    cluster: &'a Cluster,
    /// The delay of the current round. It stays set until the pause after that round has ended.
    round: Cell<Option<Duration>>,
    is_stopped: Cell<bool>,
}

impl<'a> Nemesis<'a> {
    pub(in crate::cluster) fn new(cluster: &'a Cluster) -> Self {
        Self {
            cluster,
            round: None.into(),
            is_stopped: false.into(),
        }
    }

    /// May start a round of faults within the usual duration of a command that begins now.
    pub(super) fn aim_at(&self, command: &Command) {
        let (one_in, within_ms) = match command {
            Command::Create => return,
            Command::Snapshot(_) => (2, 80),
            Command::Clone { .. } => (1, 800),
            Command::Remove(_) | Command::Purge => (2, 1_200),
        };
        if self.round.get().is_none() && self.cluster.below(one_in) == 0 {
            self.strike_within(within_ms);
        }
    }

    /// Starts a round of faults soon, unless one is in progress.
    pub(in crate::cluster) fn strike_within(&self, within_ms: u64) {
        if self.round.get().is_none() {
            self.round.set(Some(Duration::from_millis(
                self.cluster.world.random() % within_ms,
            )));
        }
    }

    pub(super) async fn until_idle(&self) {
        while self.round.get().is_some() {
            self.cluster.world.sleep(POLL).await;
        }
    }

    pub(in crate::cluster) fn stop(&self) {
        self.is_stopped.set(true);
    }

    /// Half of the rounds hit the master, which drives the commands.
    pub(in crate::cluster) async fn run(&self) {
        let cluster = self.cluster;
        while !self.is_stopped.get() {
            if let Some(delay) = self.round.get() {
                cluster.world.sleep(delay).await;
                let master = cluster.shared.leader(GroupId::MASTER);
                cluster
                    .some_faults_at(master.filter(|_| cluster.below(2) == 0))
                    .await;
                cluster.restart_stopped();
                cluster.world.sleep(PAUSE).await;
                self.round.set(None);
            }
            cluster.restart_stopped();
            cluster.world.sleep(POLL).await;
        }
    }
}
