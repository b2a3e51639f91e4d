//! What goes wrong in a cluster, in rounds of one thing or several at a time.
//!
//! Owns the kinds of faults and the drawing of a round. How each is carried out, its end included, is below: [`power`] for
//! what restarts machines, [`ways`] for what slows or parts them, [`disks`] for what disks do, [`groups`] for what
//! happens to leaders and logs, [`members`] for nodes that leave and regions that split, [`gray`] for what half works.

mod disks;
mod gray;
mod groups;
mod members;
mod outages;
mod power;
mod ways;

use std::time::Duration;

use futures::future::{join, join_all};
use polyfs_runtime_sim::Machine;
use polyfs_schema::limits::{SESSION_RENEWAL, SESSION_TERM};

use super::atlas::{self, Atlas};
use super::{Cluster, programs};
use crate::workload::Seat;

/// The longest fault of a node among several, in milliseconds: well below a call's deadline.
const LONGEST: u64 = 15_000;
/// The longest time without all nodes, or without a mount: it keeps its session (P8).
const LONGEST_ALONE: u64 = 6_000;
/// Faults of one round begin within so many milliseconds.
const APART: u64 = 3_000;

/// What can go wrong.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Fault {
    /// The power of a node fails, and comes back.
    NodeCrash,
    /// The power of the node that leads some group.
    LeaderCrash,
    /// A leader stands still, and the power of a node fails that has just granted a vote to another.
    VoterCrash,
    /// A node's power fails, and again each time it is about to come up.
    StartCrash,
    /// The power of most nodes fails, or of all, while mounts go on.
    Blackout,
    /// The same, and every node comes back at another address, perhaps one that was another's.
    Moved,
    /// A node's process is killed; its machine lives.
    NodeKill,
    /// A node's process is killed and back before anybody misses it.
    Restart,
    /// A node stands still.
    Pause,
    /// A mount's machine stands still.
    MountPause,
    /// Nothing gets to or from a node.
    Isolation,
    /// Nothing gets to a node, or nothing from it.
    OneWay,
    /// One link is cut, in one direction or both: between two nodes, or between a node and a mount.
    PairCut,
    /// The network falls into two parts.
    Halves,
    /// Frames are lost below the connections, late, and connections break.
    Weather,
    /// A node does all it should, late.
    Slow,
    /// Clocks jump on the wall and run at different rates.
    Clocks,
    /// A waypoint is restarted.
    Waypoint,
    /// The power of a mount's machine fails.
    MountCrash,
    /// A mount is cut off for longer than its session lasts.
    MountLost,
    /// A node's disk stands still.
    Stall,
    /// A sync fails: nobody knows what the disk holds.
    SyncFails,
    /// A node's disk is full.
    Full,
    /// Bits rot on a node's disk, or it writes something to another place than it should.
    Rot,
    /// A node starts with a data directory of before.
    SetBack,
    /// Another machine starts with a copy of a node's data directory.
    Copied,
    /// A sync fails on every node at once.
    AllSyncsFail,
    /// A node hands over all groups that it leads.
    Handover,
    /// Logs are purged while a node is away, and the power of sender or receiver fails during the snapshots.
    SnapshotCut,
    /// A leader feeds a replica that nobody has made.
    Unborn,
    /// A node is drained; then it is undrained, or removed and replaced by an empty one.
    Drain,
    /// A node is gone until it counts as dead; then it comes back, or is replaced by an empty one.
    Loss,
    /// The power of most nodes fails right after a split.
    BirthCut,
    /// A node is away while a region splits, and until the logs are purged.
    SplitMissed,
    /// A node hears only the master while a region splits: it applies that when the new regions have long gone on.
    SplitLagged,
    /// A mount with buffered writes has no cluster for longer than any timeout.
    LongOutage,
    /// One of three nodes is restored from a snapshot taken while it ran, and starts beside a node that lags.
    LiveRollback,
    /// A node's syncs take 500 ms, 2 s or 5 s.
    SlowSyncs,
    /// A node's data disk is slow or hangs, and its log works.
    SlowDataDisk,
    /// A node's reads of file data are slow or hang.
    SlowReads,
    /// A node gets 1% of a core.
    Starved,
    /// A node's links lose packets.
    Lossy,
    /// A node's links drop large frames.
    LargeFramesLost,
    /// All nodes have slow disks, are starved or lose packets, and one may be killed meanwhile.
    AllSlow,
    /// All data disks hang, for so long that status must report it.
    AllDataDisksHang,
    /// One node is full while another is down.
    FullAndDown,
}

/// What goes wrong beside these where the master splits and moves.
pub(super) const ELASTIC: [Fault; 5] = [
    Fault::SplitLagged,
    Fault::Drain,
    Fault::Loss,
    Fault::BirthCut,
    Fault::SplitMissed,
];

pub(super) const FAULTS: [Fault; 45] = [
    Fault::NodeCrash,
    Fault::NodeCrash,
    Fault::LeaderCrash,
    Fault::LeaderCrash,
    Fault::VoterCrash,
    Fault::VoterCrash,
    Fault::StartCrash,
    Fault::Blackout,
    Fault::Moved,
    Fault::NodeKill,
    Fault::Restart,
    Fault::Pause,
    Fault::Pause,
    Fault::MountPause,
    Fault::Isolation,
    Fault::Isolation,
    Fault::OneWay,
    Fault::PairCut,
    Fault::Halves,
    Fault::Weather,
    Fault::Slow,
    Fault::Clocks,
    Fault::Waypoint,
    Fault::MountCrash,
    Fault::MountLost,
    Fault::Stall,
    Fault::SyncFails,
    Fault::Full,
    Fault::Rot,
    Fault::SetBack,
    Fault::Copied,
    Fault::AllSyncsFail,
    Fault::Handover,
    Fault::SnapshotCut,
    Fault::SnapshotCut,
    Fault::Unborn,
    Fault::SlowSyncs,
    Fault::SlowDataDisk,
    Fault::SlowReads,
    Fault::Starved,
    Fault::Lossy,
    Fault::LargeFramesLost,
    Fault::AllSlow,
    Fault::AllDataDisksHang,
    Fault::FullAndDown,
];

/// What a fault concerns: two with the same scope would undo each other, but for those of nodes.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Scope {
    /// One node, or the ways to it.
    Node,
    /// A mount's machine.
    Mount,
    /// A waypoint.
    Waypoint,
    /// How good the ways are.
    Ways,
    /// Who leads, and who learns.
    Groups,
    /// Which nodes there are.
    Members,
    /// All clocks.
    Clocks,
    /// More than may be at fault beside anything else.
    Everything,
}

impl Fault {
    pub(super) fn scope(self) -> Scope {
        match self {
            Self::NodeCrash
            | Self::LeaderCrash
            | Self::StartCrash
            | Self::NodeKill
            | Self::Restart
            | Self::Pause
            | Self::Isolation
            | Self::OneWay
            | Self::PairCut
            | Self::Stall
            | Self::SyncFails
            | Self::Full
            | Self::Rot
            | Self::SlowSyncs
            | Self::SlowDataDisk
            | Self::SlowReads
            | Self::Starved
            | Self::Lossy
            | Self::LargeFramesLost => Scope::Node,
            Self::MountCrash | Self::MountPause | Self::MountLost => Scope::Mount,
            Self::Waypoint => Scope::Waypoint,
            Self::Weather | Self::Slow => Scope::Ways,
            Self::Drain | Self::Loss => Scope::Members,
            Self::Clocks => Scope::Clocks,
            Self::Handover | Self::Unborn => Scope::Groups,
            Self::VoterCrash
            | Self::Blackout
            | Self::LongOutage
            | Self::Moved
            | Self::Halves
            | Self::LiveRollback
            | Self::SetBack
            | Self::Copied
            | Self::AllSyncsFail
            | Self::SnapshotCut
            | Self::BirthCut
            | Self::SplitMissed
            | Self::SplitLagged
            | Self::AllSlow
            | Self::AllDataDisksHang
            | Self::FullAndDown => Scope::Everything,
        }
    }

    /// Words of the errors that may be logged for it: a replica stops at what its disk says, and is then asked in vain.
    pub(super) fn alarms(self) -> &'static [&'static str] {
        match self {
            Self::SyncFails | Self::AllSyncsFail | Self::Rot => &[
                "io::error::Error",
                "IOFlushed error",
                "raft stopped",
                "from RaftCore",
                "to RaftCore",
            ],
            _ => &[],
        }
    }

    /// Whether what it hits must not be needed: there may be no room, or nothing left, where it was.
    pub(super) fn needs_others(self) -> bool {
        matches!(
            self,
            Self::Full
                | Self::FullAndDown
                | Self::Rot
                | Self::SetBack
                | Self::LiveRollback
                | Self::Copied
                | Self::SnapshotCut
                | Self::Drain
                | Self::Loss
                | Self::SplitMissed
                | Self::SplitLagged
        )
    }
}

impl Cluster {
    pub(super) fn below(&self, bound: usize) -> usize {
        let bound = u64::try_from(bound).expect("few");
        usize::try_from(self.world.random() % bound).expect("few")
    }

    async fn a_while(&self, least: u64, most: u64) {
        let millis = least + self.world.random() % (most - least);
        self.world.sleep(Duration::from_millis(millis)).await;
    }

    /// A machine stands still, or can't be reached: if a mount is there, its leases may run out.
    fn disturb(&self, machine: &Machine) {
        let is_it = |other: &Machine| other.name() == machine.name();
        let mount = self.machines.mounts.iter().position(is_it);
        let inside = self.plan.mount_inside;
        let inside = inside.filter(|number| is_it(&self.machines.nodes[*number]));
        let mount = mount.map(|number| Seat(u32::try_from(number).expect("few")));
        self.disturbed
            .lock()
            .extend(mount.or(inside.map(|_| programs::INSIDE)));
    }

    /// Its session may end from a term after its last renewal on, and it hears of that with the first one that gets through.
    async fn lose_mount(&self) {
        let mount = self.below(self.machines.mounts.len());
        let seat = Seat(u32::try_from(mount).expect("few"));
        let forgotten = async {
            self.world.sleep(SESSION_TERM - SESSION_RENEWAL).await;
            self.shared.notes.forget(seat);
        };
        join(
            self.isolate(&self.machines.mounts[mount], 11_000..25_000),
            forgotten,
        )
        .await;
        self.world.sleep(SESSION_RENEWAL).await;
        self.shared.notes.is_back(seat);
    }

    /// The longest fault of a node.
    fn longest(&self, number: usize) -> u64 {
        let is_alone = self.plan.nodes < 3 || atlas::has_only_vote(number, &self.shared);
        if is_alone || self.plan.mount_inside == Some(number) {
            LONGEST_ALONE
        } else {
            LONGEST
        }
    }

    /// Something goes wrong, often several things at a time, and is right again.
    pub(super) async fn some_faults(&self) {
        self.some_faults_at(None).await;
    }

    /// As [`Self::some_faults`], with the node that the first fault hits.
    pub(super) async fn some_faults_at(&self, first: Option<usize>) {
        let began = self.world.now();
        if self.fault_round(first).await {
            self.judge_gap(began).await;
        }
    }

    /// Injects one round of faults. Returns whether it had only one, to which the bound on failover applies.
    pub(super) async fn fault_round(&self, mut first: Option<usize>) -> bool {
        let mut atlas = Atlas::default();
        let (mut together, mut is_bounded) = (Vec::new(), false);
        let count = [1, 1, 1, 2, 3, 4][self.below(6)];
        for _ in 0..if self.plan.singly { 1 } else { count } {
            let fault = self.plan.mix[self.below(self.plan.mix.len())];
            let number = first.take().unwrap_or_else(|| self.victim(fault));
            if atlas.admits(fault, number, &self.shared) {
                let delay = Duration::from_millis(self.world.random() % APART);
                let is_first = together.is_empty();
                is_bounded = is_first && self.is_of_one_node(fault, number);
                together.push(async move {
                    if !is_first {
                        self.world.sleep(delay).await;
                    }
                    self.inject(fault, number).await;
                });
            }
        }
        if together.len() > 1 {
            self.shared.seen.mark("several faults at a time");
        }
        join_all(together).await;
        is_bounded
    }

    /// Injects one fault, and records it in the story.
    pub(super) async fn inject(&self, fault: Fault, number: usize) {
        self.note(format!("{fault:?} of node {number}"));
        let struck = self.shared.story.strikes(fault, number);
        self.strike(fault, number).await;
        self.shared.story.is_over(struck);
        self.note(format!("{fault:?} of node {number} is over"));
    }

    /// The node that a fault hits, if it hits one: often a leader.
    fn victim(&self, fault: Fault) -> usize {
        let aims = matches!(
            fault,
            Fault::LeaderCrash | Fault::VoterCrash | Fault::Stall | Fault::Handover | Fault::Unborn
        );
        if !aims && !self.plan.singly && self.below(3) > 0 {
            return self.below(self.plan.nodes);
        }
        let groups: Vec<_> = self.shared.groups().into_iter().collect();
        let group = groups.get(self.below(groups.len().max(1)));
        group
            .and_then(|group| self.shared.leader(*group))
            .unwrap_or(0)
    }

    async fn strike(&self, fault: Fault, number: usize) {
        let node = &self.machines.nodes[number];
        match fault {
            Fault::NodeCrash | Fault::LeaderCrash => self.cut_power(number).await,
            Fault::VoterCrash => self.cut_power_of_voter(number).await,
            Fault::StartCrash => self.cut_power_at_start(number).await,
            Fault::Blackout => self.black_out(&self.most_nodes(), false).await,
            Fault::Moved => self.black_out(&(0..self.plan.nodes).collect(), true).await,
            Fault::NodeKill => self.kill(number, 5_000).await,
            Fault::Restart => self.kill(number, 300).await,
            Fault::Pause => self.pause(node, self.longest(number)).await,
            Fault::MountPause => self.pause(self.some_mount(), LONGEST_ALONE).await,
            Fault::Isolation => self.isolate(node, 300..self.longest(number)).await,
            Fault::OneWay => self.one_way(number).await,
            Fault::PairCut => self.cut_pair(number).await,
            Fault::Halves => self.part().await,
            Fault::Weather => self.weather().await,
            Fault::Slow => self.slow(number).await,
            Fault::Clocks => self.clocks(),
            Fault::Waypoint => {
                let waypoint = &self.machines.waypoints[self.below(self.plan.waypoints)];
                match self.below(2) {
                    0 => waypoint.kill(),
                    _ => waypoint.crash(),
                }
                self.a_while(1, 5_000).await;
                waypoint.restart();
            }
            Fault::MountCrash => {
                let mount = self.some_mount();
                mount.crash();
                self.a_while(1, 5_000).await;
                mount.restart();
            }
            Fault::MountLost => self.lose_mount().await,
            Fault::LongOutage => self.long_outage().await,
            Fault::Stall => self.stall(number).await,
            Fault::SyncFails => drop(self.fail_sync(number).await),
            Fault::Full => self.fill(number).await,
            Fault::Rot => self.rot(number).await,
            Fault::SetBack => self.set_back(number).await,
            Fault::LiveRollback => self.roll_back_live(number).await,
            Fault::Copied => self.copy(number).await,
            Fault::AllSyncsFail => self.fail_all_syncs().await,
            Fault::Handover => self.hand_over(number).await,
            Fault::SnapshotCut => self.cut_snapshot(number).await,
            Fault::Unborn => self.feed_unborn(number).await,
            Fault::Drain => self.drain(number).await,
            Fault::Loss => self.lose(number).await,
            Fault::BirthCut => self.cut_birth().await,
            Fault::SplitMissed => self.miss_split(number).await,
            Fault::SplitLagged => self.lag_behind_split(number).await,
            Fault::SlowSyncs
            | Fault::SlowDataDisk
            | Fault::SlowReads
            | Fault::Starved
            | Fault::Lossy
            | Fault::LargeFramesLost => self.half_fail(fault, number).await,
            Fault::AllSlow => self.slow_down_all(number).await,
            Fault::AllDataDisksHang => self.hang_all_data_disks().await,
            Fault::FullAndDown => self.fill_beside_dead(number).await,
        }
    }

    /// Whether it comes true within so many seconds.
    async fn soon(&self, seconds: u64, is_true: impl Fn() -> bool) -> bool {
        let patience = self.world.now() + Duration::from_secs(seconds);
        while !is_true() && self.world.now() < patience {
            self.world.sleep(Duration::from_millis(10)).await;
        }
        is_true()
    }

    fn some_mount(&self) -> &Machine {
        &self.machines.mounts[self.below(self.machines.mounts.len())]
    }
}
