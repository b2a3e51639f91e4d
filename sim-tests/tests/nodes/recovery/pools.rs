//! Recovery and salvage of pools that are lost, dropped or unknown to the master.

use polyfs_access::volume::clones;
use polyfs_recovery::{Inventory, ReplicaSummary};
use polyfs_schema::ids::{GroupId, VolumeId};
use polyfs_schema::request::Space;

use super::*;
use crate::nodes::pool_life::{CONTENT, access, assert_intact, filled, purge};

fn inventory(cluster: &Cluster, node: u64) -> Inventory {
    let dir = data_dir(&cluster.dirs[&node]);
    let image = Image::open(&*dir, &store_config()).expect("it opens");
    image.inventory().expect("it is sound")
}

fn pool(replica: &ReplicaSummary) -> Option<VolumeId> {
    replica.region.as_ref()?.places.pool()
}

/// Recovers a stopped node from a part of what it holds, and returns the loss and the number of fsck's findings.
async fn recover_from(cluster: &mut Cluster, part: Inventory) -> (Loss, usize) {
    let node = part.node.0;
    let (plan, loss) = plan_of(&[part]).expect("a group is lost");
    apply(&dirs(cluster, &[node]), &plan).expect("it is applied");
    restart(cluster, &[node]).await;
    pause(10).await;
    assert_eq!(
        cluster.groups(),
        cluster.state(node).groups.into_keys().collect()
    );
    let report = fsck::run(access(cluster), &|_| {})
        .await
        .expect("it serves");
    (loss, report.findings.len())
}

#[test]
fn a_pool_without_a_replica_loses_only_its_own_files() {
    once(async || {
        let mut cluster = grown(1, 3).await;
        let lost = filled(&cluster, "lost", 1).await;
        let kept = filled(&cluster, "kept", 2).await;
        pause(1).await;
        kill_all(&mut cluster).await;
        let copied = salvage(&dirs(&cluster, &[2]));
        assert!(copied.files["/1"] == CONTENT && copied.missing.is_empty());
        let mut part = inventory(&cluster, 2);
        part.replicas.retain(|(it, _)| pool(it) != Some(lost));
        let (loss, findings) = recover_from(&mut cluster, part).await;
        assert_eq!((loss.repairs.incomplete.len(), findings), (1, 1));
        assert!(cluster.state(2).catalog.policy(kept).unwrap().is_local);
        assert_intact(&cluster, "kept", 2).await;
        let mount = cluster.mount_volume(2, "lost").await;
        mount.write(mount.root, "new", CONTENT).await;
    });
}

#[test]
fn a_lost_or_stale_master_learns_of_pools_from_the_regions() {
    each(0..2, async |case| {
        let mut cluster = grown(2, 1).await;
        let stale = cluster.state(1);
        let origin = filled(&cluster, "db", 2).await;
        let clone = clones::create(&access(&cluster), "db", None, "copy", &|_| ())
            .await
            .unwrap()
            .id;
        purge(&cluster, "db").await;
        pause(20).await;
        kill_all(&mut cluster).await;
        let mut part = inventory(&cluster, 1);
        assert_eq!(part.replicas[0].0.group, GroupId::MASTER);
        part.master = stale.pieces().collect();
        match case {
            0 => drop(part.replicas.remove(0)),
            _ => part.replicas[0].0.voters = vec![[polyfs_schema::ids::ReplicaId(999)].into()],
        }
        let (loss, findings) = recover_from(&mut cluster, part).await;
        assert_eq!((loss.repairs.incomplete.len(), findings), (0, 0));
        assert_eq!(cluster.state(1).pool_list().active, [origin, clone].into());
        assert_intact(&cluster, &format!("recovered-{}", clone.0), 2).await;
        assert!(filled(&cluster, "next", 1).await > clone);
    });
}

#[test]
fn stale_replicas_do_not_bring_a_dropped_pool_back() {
    once(async || {
        let mut cluster = grown(3, 3).await;
        let dropped = filled(&cluster, "dropped", 2).await;
        let kept = filled(&cluster, "kept", 1).await;
        pause(1).await;
        cluster.kill(3).await;
        pause(5).await;
        purge(&cluster, "dropped").await;
        pause(10).await;
        let newer = cluster.state(1);
        assert_eq!(newer.catalog.get(dropped), None);
        kill_all(&mut cluster).await;
        assert_eq!(plan(&dirs(&cluster, &[1, 3])), Err(PlanError::NothingLost));
        // Only the master group has seen the purge.
        let mut part = inventory(&cluster, 3);
        part.master = newer.pieces().collect();
        let (loss, findings) = recover_from(&mut cluster, part).await;
        let data = loss
            .groups
            .iter()
            .filter(|it| it.space == Some(Space::Data));
        assert_eq!(
            (data.count(), loss.repairs.incomplete.len(), findings),
            (3, 0, 0)
        );
        assert_eq!(cluster.state(3).pool_list().active, [kept].into());
        assert_eq!(cluster.state(3).catalog.get(dropped), None);
        assert_intact(&cluster, "kept", 1).await;
    });
}
