//! A node that has missed a split keeps its old files at every step of its catch-up, and frees their space in the end (P5).

use std::collections::BTreeSet;
use std::time::Duration;

use polyfs_access::{Access, volume};
use polyfs_schema::ids::{Epoch, GroupId, NodeId};
use polyfs_schema::place::Places;
use polyfs_schema::pool::{Policy, Replicas};
use polyfs_schema::records::key::{self, Kind};
use polyfs_schema::volume::{VolumeInfo, VolumeOptions};

use crate::nodes::catch_up::{purge, set, until};
use crate::nodes::digests::compare;
use crate::nodes::recovery::{recover, salvaged_files};
use crate::nodes::rollback::wait;
use crate::nodes::stale::{grown, kill_all_but, look_up, mount_stale, read};
use crate::nodes::support::cluster::{Cluster, leave_free, name};
use crate::nodes::support::mount::Mount;
use crate::nodes::support::{each, once, time};

const FILES: u8 = 24;
const FILE_BYTES: usize = 256 << 10;
const LARGE_FILES: usize = 12;
const HEADROOM: u64 = 4 << 20;
const ALL_BYTES: u64 = FILES as u64 * FILE_BYTES as u64;

/// Ends in zeros, which a stale mount returns only from a replica that is known to have the file's writes.
fn content(file: u8) -> Vec<u8> {
    let mut bytes = vec![file + 1; FILE_BYTES - 5000];
    bytes.resize(FILE_BYTES, 0);
    bytes
}

/// A cluster whose last node is off, and has missed the split of a `--replicas all` volume's only region.
struct Scene {
    cluster: Cluster,
    node: u64,
    volume: VolumeInfo,
    parent: GroupId,
}

impl Scene {
    async fn new(seed: u64) -> Self {
        Self::with_large_files(seed, 4, 0).await
    }

    async fn with_large_files(seed: u64, node: u64, large_mib: usize) -> Self {
        let mut cluster = grown(seed, 3).await;
        let access = Access::inside(cluster.nodes[&1].clone());
        let (options, policy) = (
            VolumeOptions::default(),
            Policy::new(Replicas::All, None, false),
        );
        let volume = volume::policy::create(&access, "v", &options, &[], Some(&policy)).await;
        let volume = volume.expect("three nodes can hold it");
        if node > 3 {
            cluster.join().await;
        }
        wait(20).await;
        let mount = cluster.mount_volume(1, "v").await;
        for file in 0..FILES {
            mount
                .write(mount.root, &file.to_string(), &content(file))
                .await;
        }
        for file in (0..LARGE_FILES).map(|it| format!("large{it}")) {
            let content = vec![1; (large_mib << 20) / LARGE_FILES];
            mount.write(mount.root, &file, &content).await;
        }
        mount.client.unmount(Box::new(|| {}));
        wait(30).await;
        let parent = regions(&cluster, &volume)[0];
        set(
            &cluster,
            "region_size",
            &format!("{}MiB", 3 + large_mib / 2),
        )
        .await;
        cluster.kill(node).await;
        until("the region splits", &|| {
            regions(&cluster, &volume).len() > 1
        })
        .await;
        set(&cluster, "region_size", "1GiB").await;
        Self {
            cluster,
            node,
            volume,
            parent,
        }
    }

    /// Changes a file in each of several regions, so that the children take seconds to catch up.
    async fn write_more(&self) {
        let mount = self.cluster.mount_volume(1, "v").await;
        for file in 0..12 {
            mount
                .write(mount.root, &format!("new{file}"), &content(100 + file))
                .await;
        }
        mount.client.unmount(Box::new(|| {}));
        set(&self.cluster, "move_rate", "256KiB").await;
    }

    fn has_split(&self) -> bool {
        let parent = self.cluster.nodes[&self.node].replica(self.parent);
        let region = parent.and_then(|it| it.state().descriptor());
        region.is_some_and(|it| it.epoch > Epoch(1))
    }

    /// Starts the node, until its parent has caught up by difference and no child has.
    async fn catch_up_parent(&mut self) {
        purge(&self.cluster).await;
        self.cluster.start(self.node).await;
        until("the parent catches up", &|| self.has_split()).await;
        assert_eq!(self.filled_regions(), 1, "a child came from the log");
    }

    fn filled_regions(&self) -> usize {
        let groups = self.cluster.nodes[&self.node].groups();
        let regions = groups
            .iter()
            .filter_map(|it| it.replica().state().descriptor());
        regions
            .filter(|it| it.places.pool() == Some(self.volume.id))
            .count()
    }

    fn used_bytes(&self) -> u64 {
        let room = self.cluster.nodes[&self.node].room();
        room.total - room.free
    }

    async fn start_all(&mut self) {
        for node in 1..=self.node {
            if !self.cluster.nodes.contains_key(&node) {
                self.cluster.start(node).await;
            }
        }
    }

    async fn assert_stale_reads(&self, when: &str) {
        let (mount, staleness) = mount_stale(&self.cluster, "v").await;
        assert_old_files(&mount, when).await;
        assert!(
            staleness.is_complete && staleness.horizon.is_some(),
            "{when}: {staleness:?}"
        );
        mount.client.unmount(Box::new(|| {}));
    }

    fn assert_salvageable(&self, when: &str) {
        let files = salvaged_files(&self.cluster, self.node);
        let is_lost = |file: &u8| files.get(&format!("/{file}")) != Some(&content(*file));
        let lost = Vec::from_iter((0..FILES).filter(is_lost));
        assert!(lost.is_empty(), "{when}: old files are lost: {lost:?}");
    }

    async fn await_children(&self) {
        let (count, start) = (
            regions(&self.cluster, &self.volume).len(),
            time::Instant::now(),
        );
        while self.filled_regions() < count {
            assert!(
                start.elapsed() < Duration::from_secs(180),
                "a child never catches up: {:?}",
                self.cluster.nodes[&self.node].room()
            );
            wait(1).await;
        }
    }

    /// The node ends with the state of its peers, and with nothing else.
    async fn assert_converges(&self) {
        self.await_children().await;
        self.cluster.until_ok(self.cluster.nodes.len()).await;
        let found = compare(&self.cluster).await;
        assert!(found.is_clean(), "the replicas differ: {found:?}");
        wait(20).await;
        purge(&self.cluster).await;
        let used = |node| {
            let room = self.cluster.nodes[node].room();
            room.total - room.free
        };
        let (own, peers) = (used(&self.node), used(&1));
        assert!(
            own < peers + FILE_BYTES as u64,
            "{own} bytes, and a peer has {peers}"
        );
        assert_eq!(
            self.cluster.nodes[&self.node].unused_lineages().ok(),
            Some(BTreeSet::new())
        );
    }
}

fn regions(cluster: &Cluster, volume: &VolumeInfo) -> Vec<GroupId> {
    let in_pool = |places: Places| places.pool() == Some(volume.id);
    let mut groups = cluster.state(1).groups;
    groups.retain(|_, it| it.region.is_some_and(|(_, places)| in_pool(places)));
    groups.into_keys().collect()
}

async fn assert_old_files(mount: &Mount, when: &str) {
    let mut lost = Vec::new();
    for file in 0..FILES {
        if read(mount, &file.to_string()).await != Ok(content(file)) {
            lost.push(file);
        }
    }
    assert!(lost.is_empty(), "{when}: old files are lost: {lost:?}");
}

#[test]
fn stale_mounts_read_the_old_files_until_they_are_replaced() {
    once(async || {
        let mut scene = Scene::new(1).await;
        scene.write_more().await;
        scene.catch_up_parent().await;
        kill_all_but(&mut scene.cluster, &[4]).await;
        wait(90).await;
        scene.assert_stale_reads("after the parent").await;
        scene.cluster.kill(4).await;
        scene.cluster.start(4).await;
        wait(30).await;
        scene.assert_stale_reads("after a restart").await;

        let sent = |cluster: &Cluster| {
            (1..=3)
                .map(|it| cluster.fabric.bytes_sent(&name(it)))
                .sum::<u64>()
        };
        let before = sent(&scene.cluster);
        scene.start_all().await;
        let is_receiving = || {
            let groups = scene.cluster.nodes[&4].groups();
            groups.iter().any(|it| it.replica().received_bytes() > 1)
        };
        until("a child receives its difference", &is_receiving).await;
        kill_all_but(&mut scene.cluster, &[4]).await;
        wait(2).await;
        scene.assert_stale_reads("during a child's catch-up").await;
        scene.start_all().await;
        scene.await_children().await;
        let bytes = sent(&scene.cluster) - before;
        assert!(bytes < ALL_BYTES, "too much was sent: {bytes}");
        scene.assert_converges().await;
    });
}

#[test]
fn salvage_finds_the_old_files_after_every_power_cut() {
    each(1..3, async |seed| {
        let mut scene = Scene::new(seed).await;
        scene.write_more().await;
        purge(&scene.cluster).await;
        let (count, mut seen) = (
            regions(&scene.cluster, &scene.volume).len(),
            BTreeSet::new(),
        );
        for cut in 0..60 {
            scene.cluster.start(4).await;
            let progress = |scene: &Scene| (scene.has_split(), scene.filled_regions());
            let (before, start) = (progress(&scene), time::Instant::now());
            seen.insert(before);
            // The power fails during a transfer, or at some moment around an installation's checkpoint.
            while progress(&scene) == before
                && start.elapsed() < Duration::from_millis(1500 + cut * 300)
            {
                time::sleep(Duration::from_millis(1)).await;
            }
            time::sleep(Duration::from_millis(
                [0, 1, 3, 10, 100][usize::try_from((cut + seed) % 5).unwrap()],
            ))
            .await;
            scene.cluster.kill(4).await;
            scene.assert_salvageable(&format!("cut {cut}"));
            if before.1 == count {
                break;
            }
        }
        assert!(
            seen.contains(&(true, 1)) && seen.contains(&(true, count)),
            "{seen:?}"
        );
        scene.cluster.start(4).await;
        scene.assert_converges().await;
    });
}

#[test]
fn a_recovery_keeps_the_old_files() {
    once(async || {
        let mut scene = Scene::new(1).await;
        scene.catch_up_parent().await;
        kill_all_but(&mut scene.cluster, &[4]).await;
        wait(2).await;
        scene.cluster.kill(4).await;
        recover(&mut scene.cluster, &[4]).await;
        wait(40).await;
        let mount = scene.cluster.mount_volume(4, "v").await;
        assert_old_files(&mount, "after a recovery").await;
        let access = Access::inside(scene.cluster.nodes[&4].clone());
        let report = polyfs_access::fsck::run(access, &|_| {})
            .await
            .expect("it serves");
        assert_eq!(report.findings, []);
    });
}

/// The master may create a replica of the child before the parent has applied the split from its log.
#[test]
fn a_split_keeps_the_range_of_a_child_that_exists_and_is_empty() {
    once(async || {
        let mut scene = Scene::new(1).await;
        let (state, all) = (
            scene.cluster.state(1),
            regions(&scene.cluster, &scene.volume),
        );
        // The children then need a difference, which takes seconds.
        scene.write_more().await;
        wait(2).await;
        for peer in 1..=3 {
            let node = &scene.cluster.nodes[&peer];
            node.checkpoint().await.expect("the disk works");
            for child in all[1..].iter().filter_map(|it| node.replica(*it)) {
                child.rouse().await;
                child.raft().trigger().snapshot().await.expect("it runs");
                time::sleep(Duration::from_millis(50)).await;
                let purged = child.raft().trigger().purge_log(u64::MAX - 1).await;
                purged.expect("it runs");
            }
            scene.cluster.fabric.cut(&name(peer), &name(4), true);
        }
        scene.cluster.start(4).await;
        for child in &all[1..] {
            let mut replicas = state.groups[child].replicas.iter();
            let seat = replicas.find(|(_, it)| it.node == NodeId(4));
            let (id, _) = seat.expect("it has a seat");
            let created = scene.cluster.nodes[&4].create_replica(*child, *id, |_| Ok(()));
            created.await.expect("it is new");
        }
        for peer in 1..=3 {
            scene.cluster.fabric.heal(&name(peer), &name(4));
        }
        until("the parent applies the split", &|| scene.has_split()).await;
        kill_all_but(&mut scene.cluster, &[4]).await;
        wait(10).await;
        assert!(scene.filled_regions() < all.len(), "no child is empty");
        scene.assert_stale_reads("after the split").await;
        scene.start_all().await;
        set(&scene.cluster, "move_rate", "10MiB").await;
        scene.assert_converges().await;
    });
}

#[test]
fn a_remnant_is_deleted_when_the_node_loses_its_copy_or_the_volume_is_purged() {
    each([0, 1], async |is_purged| {
        let mut scene = Scene::new(1).await;
        scene.catch_up_parent().await;
        scene.cluster.nodes[&4].checkpoint().await.unwrap();
        assert!(scene.used_bytes() >= ALL_BYTES);
        scene.cluster.kill(4).await;
        let access = Access::inside(scene.cluster.nodes[&1].clone());
        for node in scene.cluster.nodes.values() {
            node.report_tags(["server".into()].into());
        }
        wait(5).await;
        let policy = Policy::new(Replicas::Count(3), Some("server".into()), false);
        let current = volume::find(&access, "v").await.expect("it exists");
        let changed = match is_purged {
            1 => volume::remove(&access, "v", true).await,
            _ => volume::policy::set(&access, &current, policy).await,
        };
        changed.expect("the master has a quorum");
        wait(30).await;
        scene.cluster.start(4).await;
        until("the space is freed", &|| {
            scene.used_bytes() < FILE_BYTES as u64
        })
        .await;
    });
}

/// A replica whose difference does not fit is rebuilt, in the space of its base.
#[test]
fn a_missed_child_converges_on_a_nearly_full_disk() {
    once(async || {
        let mut scene = Scene::with_large_files(1, 3, 24).await;
        scene.catch_up_parent().await;
        scene.cluster.nodes[&3].checkpoint().await.unwrap();
        scene.cluster.kill(3).await;
        let mount = scene.cluster.mount_volume(1, "v").await;
        let (from, to) = key::all_of(Kind::Chunk);
        let chunks_of = |child: &GroupId| {
            let replica = scene.cluster.nodes[&1].replica(*child).expect("it votes");
            let chunks = replica.state().read(|it| it.scan(&from, &to, usize::MAX));
            chunks.expect("it is readable")
        };
        let children = regions(&scene.cluster, &scene.volume).split_off(1);
        let child = children.into_iter().max_by_key(|it| chunks_of(it).len());
        let child = child.expect("the region has split");
        let (chunks, mut changed) = (chunks_of(&child), 0);
        for file in (0..LARGE_FILES).map(|it| format!("large{it}")) {
            let ino = look_up(&mount, &file).await.expect("it exists").ino;
            if chunks.iter().any(|it| key::number(&it.0, 0) == Some(ino.0)) {
                mount.overwrite(&file, 0, &vec![2; 2 << 20]).await;
                changed += 1;
            }
        }
        assert!(changed >= 2, "the difference would fit");
        purge(&scene.cluster).await;
        scene.cluster.start(3).await;
        let (node, dir) = (&scene.cluster.nodes[&3], &scene.cluster.dirs[&3]);
        leave_free(dir, 2 * HEADROOM);
        dir.set_headroom(HEADROOM);
        leave_free(dir, 2 * HEADROOM + (1 << 20) - node.room().free);
        until("the child is created", &|| node.replica(child).is_some()).await;
        let used = scene.used_bytes();
        until("the child is removed", &|| node.replica(child).is_none()).await;
        wait(2).await;
        assert!(
            scene.used_bytes() + HEADROOM < used,
            "the base outlives its replica"
        );
        scene.await_children().await;
        // Status rightly warns of so full a disk.
        leave_free(dir, 1 << 30);
        scene.assert_converges().await;
    });
}
