//! Volumes with policies: their creation, changes while mounted, clones across pools, and the check of their placement.

use std::collections::BTreeSet;
use std::rc::Rc;

use polyfs_master::entry::Role;
use polyfs_master::state::{Group, MasterState};
use polyfs_schema::ids::{GroupId, NodeId, VolumeId};
use polyfs_schema::limits::FAST_RATE;
use polyfs_schema::placement::SSD;
use polyfs_schema::pool::{Policy, Replicas};
use polyfs_schema::request::Space;

use super::actions::VOLUMES_MAX;
use super::cluster::Cluster;
use super::feature::Feature;
use super::maintenance;
use super::model::Edit;
use super::scripted::{check, check_reaching};
use super::workload::{SEALABLE, SMALL, Workload};

/// Covers the moves of all regions, and unsealing.
const CONVERGENCE_SECONDS: u64 = 120;

/// The most replicas that a policy may ask for. A recovered cluster has three nodes.
pub(super) fn replicas_max(cluster: &Cluster) -> usize {
    let has_five = cluster.bed.machines().len() >= 5
        && !cluster.has(Feature::SharedMachines)
        && !cluster.has(Feature::Recover);
    if has_five { 5 } else { 3 }
}

/// Gives all nodes SSDs but the first, unless a clone could then demand too many. The first shares its machine if any does.
pub(super) fn tag_nodes(cluster: &Cluster) {
    let count = cluster.bed.machines().len();
    (usize::from(count > replicas_max(cluster))..count).for_each(|node| cluster.bed.tag(node, SSD));
}

/// A policy that survives the loss of any machine. [`super::lost_pool`] covers one replica.
pub(super) fn draw_policy(cluster: &Cluster) -> Policy {
    let (replicas, disks) = match cluster.within(0..6) {
        0 => (Replicas::All, None),
        1 => (Replicas::Default, Some(SSD.into())),
        2 | 3 if replicas_max(cluster) == 5 => (Replicas::Count(5), None),
        2 => (Replicas::Count(3), None),
        _ => (Replicas::Default, None),
    };
    Policy::new(replicas, disks, cluster.one_in(2))
}

/// The same for a volume or its clone. Data in the shared regions cannot get more replicas.
async fn draw_policy_for(cluster: &Cluster, volume: VolumeId) -> Policy {
    let sources = cluster.master_state().await.data_sources(volume);
    let mut policy = draw_policy(cluster);
    if sources.iter().any(|it| it.pool().is_none()) {
        policy.replicas = Replicas::Default;
    }
    policy
}

pub(super) async fn create(workload: &mut Workload) {
    if workload.volumes.len() < VOLUMES_MAX {
        let cluster = Rc::clone(&workload.cluster);
        let name = format!("p{}", workload.next_number());
        let is_exclusive = cluster.has(Feature::Exclusive);
        let volume = workload.create_volume(&name, false, is_exclusive).await;
        for size in [SMALL, SEALABLE] {
            let edits = workload.draw_file(volume, size);
            workload.save(volume, edits).await;
        }
    }
}

/// The long-lived mount keeps writing while the replicas move.
pub(super) async fn change_policy(workload: &mut Workload) {
    let cluster = Rc::clone(&workload.cluster);
    let pooled = workload.volumes.keys().filter(|it| it.pool().is_some());
    if let Some(volume) = cluster.pick(pooled.copied()) {
        set_policy(workload, volume, draw_policy_for(&cluster, volume).await).await;
    }
}

async fn set_policy(workload: &mut Workload, volume: VolumeId, policy: Policy) {
    let cluster = Rc::clone(&workload.cluster);
    let mount = workload.take_mount(volume).await;
    workload.volume(volume).mount = Some(mount);
    let unseals = cluster.has_sealed_blocks(volume) && !policy.allows_sealing();
    cluster
        .admin
        .set_policy(&workload.volumes[&volume].name, policy)
        .await;
    for _ in 0..3 {
        cluster.sleep_ms(cluster.within(0..1_500)).await;
        let edits = workload.draw_edit(volume);
        workload.save(volume, edits).await;
    }
    cluster.journal.mark("policy changed while mounted");
    cluster
        .journal
        .mark_if(unseals, "policy changed against sealed blocks");
}

pub(super) async fn clone_across(workload: &mut Workload) {
    if workload.volumes.len() >= VOLUMES_MAX {
        return;
    }
    let (cluster, source) = (Rc::clone(&workload.cluster), workload.pick_volume());
    let policy = draw_policy_for(&cluster, source).await;
    let snapshot = workload.snapshot(source).await;
    let clone = workload
        .clone_with_policy(source, Some(snapshot), Some(policy))
        .await;
    let edits = workload.draw_edit(clone);
    workload.save(clone, edits).await;
    cluster.journal.mark(match source.pool() {
        Some(_) => "clone across pools",
        None => "clone from the shared regions into a pool",
    });
}

/// The writer of a local volume moves to a machine with nodes, which must come to lead the pool.
pub(super) async fn move_writer(workload: &mut Workload) {
    let cluster = Rc::clone(&workload.cluster);
    let state = cluster.master_state().await;
    // After a restore, the old volume's pool follows the writer of the restored one.
    let policies = state.pool_policies();
    let is_local =
        |id: &VolumeId| (policies.get(id)).is_some_and(|it| it.is_local && it.volume == *id);
    let picked = cluster.pick(workload.volumes.keys().copied().filter(is_local));
    // Only then do the nodes have machine IDs, from 1 to 3.
    let Some(volume) = picked.filter(|_| cluster.has(Feature::SharedMachines)) else {
        return;
    };
    workload.unmount(volume).await;
    let (host, network) = (cluster.within(0..3), cluster.world().network());
    // Each attempt to mount an exclusive volume takes another guest.
    for guest in &*cluster.idle_guests.borrow() {
        network.set_machine_id(guest, host as u128 + 1);
    }
    let beside = maintenance::hosts(&cluster).swap_remove(host);
    let is_led_elsewhere = || {
        let others = cluster
            .bed
            .nodes()
            .into_iter()
            .filter(|it| !beside.contains(&it.0));
        others.flat_map(|it| it.1.groups()).any(|group| {
            let region = group.replica().state().descriptor();
            group.replica().is_leader()
                && region.is_some_and(|it| it.places.pool() == Some(volume))
                && !has_slow_uplink(&cluster, group.replica().group(), &beside)
        })
    };
    let (file, mut edits) = workload.draw_file(volume, SMALL);
    let (must_move, began) = (is_led_elsewhere(), cluster.world().now());
    while is_led_elsewhere() {
        let waited = cluster.world().now() - began;
        assert!(
            waited.as_secs() < 60,
            "the leaders of {volume:?} do not follow to {beside:?}"
        );
        workload.save(volume, (file, edits)).await;
        edits = vec![Edit::Append(cluster.bytes(1..2_000))];
        cluster.sleep_ms(2_000).await;
    }
    cluster
        .journal
        .mark_if(must_move, "leaders followed the writer");
}

/// Whether the group's replica on `host` has less than half the uplink of another, so that leaders avoid it.
/// A node's estimate outlasts the limit by up to an hour.
fn has_slow_uplink(cluster: &Cluster, group: GroupId, host: &[usize]) -> bool {
    let fastest = |is_on_host: bool| {
        let nodes = cluster.bed.nodes().into_iter();
        nodes
            .filter(|it| host.contains(&it.0) == is_on_host && it.1.replica(group).is_some())
            .map(|it| {
                it.1.links()
                    .uplink_rate()
                    .unwrap_or(FAST_RATE)
                    .min(FAST_RATE)
            })
            .max()
    };
    (fastest(true).zip(fastest(false))).is_some_and(|(own, other)| own < other / 2)
}

/// Waits until the nodes store every group as the policies demand.
pub(super) async fn check_placement(workload: &mut Workload) {
    let cluster = &*workload.cluster;
    cluster.settle().await;
    let deadline = cluster.world().now().as_secs() + CONVERGENCE_SECONDS;
    loop {
        let state = cluster.master_state().await;
        let mut groups = state.groups.iter();
        let misplaced = groups.find_map(|(id, it)| misplacement(cluster, &state, *id, it));
        match misplaced.or_else(|| forbidden_block(cluster, &state)) {
            None => return mark_policies(cluster, &state),
            Some(what) if cluster.world().now().as_secs() > deadline => {
                let why = cluster.status().await.why;
                return cluster
                    .journal
                    .violation(format!("a policy is not met: {what}; {why:?}"));
            }
            Some(_) => cluster.sleep_ms(1_000).await,
        }
    }
}

fn mark_policies(cluster: &Cluster, state: &MasterState) {
    let (journal, has_choice) = (&cluster.journal, cluster.bed.machines().len() > 3);
    for (id, _) in state.catalog.iter() {
        if let Some(policy) = state.catalog.policy(id) {
            journal.mark_if(
                has_choice && policy.replicas == Replicas::All,
                "pool on all nodes",
            );
            journal.mark_if(
                !cluster.bed.tagged().contains(&0) && policy.disks.is_some(),
                "pool on tagged nodes",
            );
            journal.mark_if(
                policy.replicas == Replicas::Count(5),
                "pool with five replicas",
            );
            journal.mark_if(cluster.has_sealed_blocks(id), "pool with sealed blocks");
        }
    }
}

/// The most voters that one of these volumes demands, and whether one demands a copy on every node.
fn demand(state: &MasterState, volumes: impl IntoIterator<Item = VolumeId>) -> (usize, bool) {
    let (mut voters, mut is_everywhere) = (0, false);
    for id in volumes {
        let replicas = state.catalog.policy(id).map(|it| it.replicas);
        is_everywhere |= replicas == Some(Replicas::All);
        voters = voters.max(match replicas {
            Some(Replicas::Count(count)) => count.into(),
            _ => state.chosen().replicas,
        });
    }
    (voters, is_everywhere)
}

/// Whether a pool is confined to tagged nodes. The truth checker tests which of its readers decides that.
fn needs_tag(state: &MasterState, pool: VolumeId) -> bool {
    state.pool_policy(pool).is_some_and(|it| it.disks.is_some())
}

/// Whether sealed blocks would keep the promises of the volumes that read this volume's chunks.
pub(super) fn may_seal(state: &MasterState, volume: VolumeId) -> bool {
    let (voters, is_everywhere) = demand(state, state.data_readers(volume));
    volume.pool().is_none() || voters == 3 && !is_everywhere && !needs_tag(state, volume)
}

fn forbidden_block(cluster: &Cluster, state: &MasterState) -> Option<String> {
    let mut chunks = cluster.sealed_blocks().into_iter().map(|it| it.0);
    let chunk = chunks.find(|it| !may_seal(state, it.volume()))?;
    Some(format!("{chunk:?} is sealed"))
}

fn misplacement(
    cluster: &Cluster,
    state: &MasterState,
    id: GroupId,
    group: &Group,
) -> Option<String> {
    let pool = match group.region {
        Some((Space::Data, places)) => Some(places.pool()?),
        Some((Space::Meta, _)) | None => None,
    };
    let live = state.catalog.iter().filter(|(_, it)| it.phase.is_live());
    let (wanted, is_everywhere) = match pool {
        Some(pool) => demand(state, state.data_readers(pool)),
        None => demand(state, live.map(|(id, _)| id)),
    };
    let tagged = cluster.bed.tagged();
    let is_confined = pool.is_some_and(|it| needs_tag(state, it));
    let (mut holders, mut allowed) = (BTreeSet::new(), BTreeSet::new());
    for (number, node) in cluster.bed.nodes() {
        let member = node.identity().node;
        holders.extend(node.replica(id).map(|_| member));
        allowed.extend((!is_confined || tagged.contains(&number)).then_some(member));
    }
    let voters = group.replicas.values().filter(|it| it.role == Role::Voter);
    let voters: BTreeSet<NodeId> = voters.map(|it| it.node).collect();
    let is_met = voters.is_subset(&(&holders & &allowed))
        && (voters.len() == wanted || pool.is_none() && voters.len() > wanted)
        && match is_everywhere {
            true => holders.is_superset(&allowed),
            false => holders == voters || pool.is_none(),
        };
    (!is_met).then(|| format!("{id} of {pool:?} is on {holders:?} with the voters {voters:?}"))
}

/// No region may outlive its volume and snapshots, and no replica its region.
pub(super) async fn check_dropped(cluster: &Cluster) {
    let deadline = cluster.world().now().as_secs() + CONVERGENCE_SECONDS;
    loop {
        let (state, mut left) = (cluster.master_state().await, cluster.bed.groups());
        let is_unused = |id| state.data_readers(id).is_empty();
        left.retain(|id| {
            let pool = state.groups.get(id).map(|it| it.region?.1.pool());
            pool.is_none_or(|it| it.is_some_and(is_unused))
        });
        if left.is_empty() {
            return;
        } else if cluster.world().now().as_secs() > deadline {
            return cluster
                .journal
                .violation(format!("leaked regions: {left:?}"));
        }
        cluster.sleep_ms(1_000).await;
    }
}

/// A node keeps only the newest tombstones of pools.
#[test]
fn nodes_restart_after_many_pools_were_dropped() {
    check(&[Feature::Volumes], 3, |workload| {
        Box::pin(async {
            let cluster = Rc::clone(&workload.cluster);
            for number in 0..40 {
                let (name, policy) = (
                    format!("p{number}"),
                    Policy::new(Replicas::All, None, false),
                );
                let volume = cluster.admin.create_with_policy(&name, policy).await;
                cluster.admin.purge(volume.id).await;
            }
            check_dropped(&cluster).await;
            cluster.bed.cut_power(&(0..3).collect()).await;
            cluster.bed.restart_stopped();
            cluster.settle().await;
        })
    });
}

#[test]
fn sealed_blocks_follow_the_policy_and_go_with_their_pool() {
    let marks = ["policy changed against sealed blocks", "pool on all nodes"];
    check_reaching(&[Feature::Sealing], 4, &marks, |workload| {
        Box::pin(async {
            let cluster = Rc::clone(&workload.cluster);
            cluster
                .admin
                .create_with_policy("data", Policy::default())
                .await;
            let volume = workload.create_volume("data", false, false).await;
            for _ in 0..4 {
                let edits = workload.draw_file(volume, SEALABLE);
                workload.save(volume, edits).await;
            }
            assert!(cluster.soon(30, || cluster.is_all_sealed()).await);
            workload.snapshot(volume).await;
            set_policy(workload, volume, Policy::new(Replicas::All, None, false)).await;
            check_placement(workload).await;
            workload.verify_all().await;
            cluster.admin.set_policy("data", Policy::default()).await;
            assert!(cluster.soon(30, || cluster.has_sealed_blocks(volume)).await);
            workload.unmount_all().await;
            cluster.admin.purge(volume).await;
            let is_empty = cluster.soon(60, || cluster.stored_data().is_empty()).await;
            assert!(is_empty, "leaked data: {:?}", cluster.stored_data());
        })
    });
}
