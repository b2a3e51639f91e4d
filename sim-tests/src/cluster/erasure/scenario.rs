//! The phases of a run: random faults, a power cut right after a seal, a drain, lost disks, and the deletion of everything.

use std::collections::BTreeSet;
use std::time::Duration;

use futures::future::{join, select};
use polyfs_master::operator::{Answer, Order};
use polyfs_net::runtime::Lane;
use polyfs_schema::erasure::Block;
use polyfs_schema::ids::NodeId;

use super::census::Census;
use super::observer::Observer;
use super::volume::Edit;
use super::workload::{SEALABLE, Workload};
use crate::cluster::snapshots::driver::Driver;
use crate::cluster::snapshots::nemesis::Nemesis;
use crate::cluster::{Cluster, PATIENCE, Phase, atlas, audit};

const ROUNDS: usize = 5;
/// Without faults, a seal begins within this time after a write.
const SEAL_DELAY: Duration = Duration::from_secs(12);

pub(super) struct Scenario<'a> {
    pub(super) cluster: &'a Cluster,
    pub(super) driver: &'a Driver<'a>,
    pub(super) nemesis: &'a Nemesis<'a>,
    pub(super) observer: &'a Observer<'a>,
}

impl Scenario<'_> {
    pub(super) async fn run(&self) {
        let cluster = self.cluster;
        let mut workload = Workload::start(cluster, self.driver).await;
        self.change_sealed_files(&mut workload).await;
        select(
            Box::pin(join(
                self.work_under_faults(&mut workload),
                self.nemesis.run(),
            )),
            Box::pin(cluster.operate()),
        )
        .await;
        // The usual workload ends here, so that repair and garbage collection must also work in quiescent groups.
        *cluster.shared.phase.lock() = Phase::Formation;
        cluster.machines.mounts[0].crash();
        cluster.restart_stopped();
        cluster.stabilise().await;
        self.write_during_seal(&mut workload).await;
        self.cut_power_after_seal(&mut workload).await;
        self.drain(&mut workload).await;
        self.lose_disks(&mut workload).await;
        self.delete_all(workload).await;
    }

    async fn until_at_rest(&self) {
        self.observer
            .require(|it| it.check_at_rest(&self.cluster.shared))
            .await;
        self.cluster.note("all blocks are at rest");
    }

    /// Every seed overwrites and deletes sealed chunks under a snapshot.
    async fn change_sealed_files(&self, workload: &mut Workload<'_>) {
        self.until_at_rest().await;
        workload.take_snapshot().await;
        workload.origin().edit("b", Edit::Write(5_000..6_000)).await;
        workload.origin().edit("c", Edit::Delete).await;
    }

    async fn work_under_faults(&self, workload: &mut Workload<'_>) {
        for round in 0..ROUNDS {
            workload.edit().await;
            self.observer
                .catch(SEAL_DELAY, |it| it.sealing().next())
                .await;
            self.nemesis.strike_within(150);
            for _ in 0..3 {
                workload.edit().await;
                self.cluster
                    .world
                    .sleep(Duration::from_millis(self.cluster.world.random() % 2_000))
                    .await;
            }
            match round {
                0 | 3 => workload.take_snapshot().await,
                1 => workload.clone_oldest_snapshot().await,
                2 => _ = workload.remove_snapshot().await,
                _ => workload.verify().await,
            }
        }
        self.nemesis.stop();
    }

    async fn write_during_seal(&self, workload: &mut Workload<'_>) {
        let origin = workload.origin();
        let ino = origin.edit("raced", Edit::Write(0..SEALABLE)).await;
        // Slow disks keep the seal pending: shards wait for a checkpoint, but writes do not.
        self.delay_checkpoints(Duration::from_millis(400));
        let begun = self
            .observer
            .catch(PATIENCE, |it| it.sealing().find(|it| it.ino == ino))
            .await;
        assert!(
            begun.is_some(),
            "no seal begins\n{}",
            self.cluster.shared.story
        );
        origin.edit("raced", Edit::Write(100..200)).await;
        self.observer.require(Census::check_sealed).await;
    }

    async fn cut_power_after_seal(&self, workload: &mut Workload<'_>) {
        let cluster = self.cluster;
        let ino = workload
            .origin()
            .edit("fresh", Edit::Write(0..SEALABLE))
            .await;
        let find = |it: &Census| {
            it.chunks
                .iter()
                .copied()
                .find(|chunk| chunk.ino == ino && it.layout(chunk).is_some())
        };
        let sealed = self.observer.catch(PATIENCE, find).await;
        assert!(sealed.is_some(), "no seal ends\n{}", cluster.shared.story);
        cluster.note("power cut of all nodes after a seal");
        (0..cluster.plan.nodes).for_each(|number| cluster.power_off(number));
        self.delay_checkpoints(Duration::from_millis(10));
        cluster
            .until_healthy("the cluster recovers from the power cut")
            .await;
        self.until_at_rest().await;
        workload.verify().await;
    }

    /// The machines that hold the shards of a random block, from a random shard on.
    fn holders(&self) -> Vec<(usize, NodeId)> {
        let (census, cluster) = (self.observer.census(), self.cluster);
        let layouts: Vec<_> = census
            .chunks
            .iter()
            .filter_map(|it| census.layout(it))
            .collect();
        let shards = &layouts[cluster.below(layouts.len())].shards;
        let nodes = cluster.shared.nodes.lock();
        let all = nodes
            .iter()
            .map(|(number, node)| (*number, node.identity().node));
        let mut holders: Vec<_> = all
            .filter(|(_, id)| shards.iter().any(|it| it.node == *id))
            .collect();
        holders.rotate_left(cluster.below(shards.len()));
        holders
    }

    async fn drain(&self, workload: &mut Workload<'_>) {
        let (cluster, (_, node)) = (self.cluster, self.holders()[0]);
        if let Answer::Refused(why) = cluster
            .order_master(Order::Drain { node, force: false })
            .await
        {
            assert!(
                cluster.plan.nodes <= 6,
                "a drain was refused although a node is spare: {why:?}"
            );
            return;
        }
        workload.edit().await;
        // Without a spare node a block must be sealed again, which is impossible once its chunk is deleted.
        let can_leave = |it: &Block| {
            it.deleted.is_none()
                || it
                    .layout
                    .as_ref()
                    .is_some_and(|it| it.shards.len() < cluster.plan.nodes)
        };
        let is_drained = |census: &Census| {
            let mut shards = census
                .blocks
                .iter()
                .filter(|(_, (_, block))| can_leave(block))
                .flat_map(|(chunk, (_, block))| block.owned(*chunk));
            shards
                .find(|it| it.1 == node)
                .map_or(Ok(()), |it| Err(format!("a draining node keeps {it:?}")))
        };
        self.observer.require(is_drained).await;
        self.observer.mark("holder drained");
        cluster.order_master(Order::Undrain { node }).await;
        cluster.stabilise().await;
        self.until_at_rest().await;
    }

    /// One holder loses its disk, or two if every group keeps its quorum. They return as new nodes.
    async fn lose_disks(&self, workload: &mut Workload<'_>) {
        let cluster = self.cluster;
        let count = if cluster.plan.nodes >= 5 {
            1 + cluster.below(2)
        } else {
            1
        };
        if count == 2 {
            cluster.set("replicas", 5).await;
            cluster.world.sleep(Duration::from_secs(3)).await;
            self.observer.mark("two disks lost");
        }
        cluster
            .until_healthy("all groups have their replicas")
            .await;
        self.until_at_rest().await;
        let lost: BTreeSet<usize> = self.holders()[..count].iter().map(|it| it.0).collect();
        cluster
            .until("the holders can be spared", |it| {
                atlas::keep_majorities(&lost, &it.shared)
            })
            .await;
        cluster.note(format!("nodes {lost:?} lose their disks"));
        lost.iter().for_each(|number| cluster.power_off(*number));
        workload.verify().await;
        workload.edit().await;
        cluster.shared.rotten.lock().extend(&lost);
        cluster.restart_stopped();
        self.until_at_rest().await;
        workload.verify().await;
    }

    async fn delete_all(&self, mut workload: Workload<'_>) {
        let fsck = self
            .driver
            .console()
            .run(|access| async move { audit(access.runtime(), access.clone()).await });
        assert_eq!(fsck.await, Vec::<String>::new(), "fsck");
        if self.cluster.below(2) == 0 {
            // The clone holds a snapshot.
            workload.purge_from(1).await;
            while workload.remove_snapshot().await {}
            self.until_no_block(|it| it.deleted.is_some()).await;
        }
        workload.purge_from(0).await;
        self.until_no_block(|_| true).await;
        self.until_at_rest().await;
    }

    async fn until_no_block(&self, is_garbage: fn(&Block) -> bool) {
        let check = |census: &Census| {
            let left = census
                .blocks
                .iter()
                .find(|(_, (_, block))| is_garbage(block));
            left.map_or(Ok(()), |it| Err(format!("leaked block {it:?}")))
        };
        self.observer.require(check).await;
    }

    fn delay_checkpoints(&self, delay: Duration) {
        for node in &self.cluster.machines.nodes {
            node.disk().set_delay(Lane::Checkpoint, delay..2 * delay);
        }
    }
}
