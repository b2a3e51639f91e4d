//! A node becomes a witness, other features work beside it while a storage node is away or lost, and it stores data again (P25).

use std::rc::Rc;
use std::time::Duration;

use polyfs_access::status::ClusterView;
use polyfs_master::state::MasterState;
use polyfs_schema::ids::NodeId;
use polyfs_schema::placement::NodeRole;
use polyfs_schema::pool::Replicas;
use polyfs_schema::request::Space;

use super::actions;
use super::cluster::{Cluster, is_repaired};
use super::feature::Feature;
use super::model::{Edit, Tree};
use super::recovery::{self, CATCH_UP_MS};
use super::scripted::{check, check_reaching};
use super::workload::{LARGE_INLINE, SEALABLE, SMALL, Workload};

/// It has no tag unless all have.
const WITNESS: usize = 0;
/// Covers the replacement of all its replicas.
const CONVERGENCE: Duration = Duration::from_secs(120);
/// How many actions of the other features run in each phase.
const ACTIONS: usize = 5;

pub(super) async fn convert(workload: &mut Workload) {
    let cluster = Rc::clone(&workload.cluster);
    cluster.settle().await;
    if !can_spare_disk(&cluster, &cluster.master_state().await) {
        return;
    }
    change_role(workload, NodeRole::Witness).await;
    work(workload, false).await;
    if cluster.bed.machines().len() == 3 {
        cluster.journal.mark("witness beside two storage nodes");
        lose_storage_nodes(workload).await;
    } else {
        cluster.journal.mark("witness beside three storage nodes");
    }
    change_role(workload, NodeRole::Storage).await;
}

/// Whether the other nodes can meet every policy, and hold the shards.
fn can_spare_disk(cluster: &Cluster, state: &MasterState) -> bool {
    let storage = cluster.bed.machines().len() - 1;
    let mut policies = (state.catalog.iter()).filter_map(|(id, _)| state.catalog.policy(id));
    !cluster.has(Feature::SharedMachines)
        && (storage >= 4 || !cluster.has(Feature::Sealing))
        && !policies.any(|it| matches!(it.replicas, Replicas::Count(n) if usize::from(n) > storage))
}

/// One storage node misses some work. As soon as the status allows it, the other loses its disk.
async fn lose_storage_nodes(workload: &mut Workload) {
    let cluster = Rc::clone(&workload.cluster);
    let away = cluster.within(1..3);
    until_repaired(&cluster).await;
    tracing::info!("storage node {away} loses power");
    cluster.bed.power_off(away);
    work(workload, true).await;
    cluster.bed.restart_stopped();
    until_repaired(&cluster).await;
    tracing::info!("the other storage node loses its disk");
    cluster.bed.power_off(3 - away);
    cluster.bed.erase_disk(3 - away);
    workload.verify_all().await;
    edit(workload).await;
    cluster.bed.restart_stopped();
    cluster.settle().await;
    (cluster.journal).mark("storage node destroyed beside a witness");
}

/// The actions of pools are left out: they draw policies that need a disk on every node.
async fn work(workload: &mut Workload, is_node_down: bool) {
    let drawn = actions::draw(&workload.cluster, is_node_down).into_iter();
    let fit = drawn.filter(|it| it.tolerates_faults && it.feature != Some(Feature::Pools));
    for action in fit.take(ACTIONS) {
        tracing::info!("== {}, beside a witness", action.name);
        (action.run)(workload).await;
    }
}

async fn edit(workload: &mut Workload) {
    let volume = workload.pick_volume();
    let edits = workload.draw_edit(volume);
    workload.save(volume, edits).await;
}

/// Restarts the node, and edits files until it has only replicas of the right kind.
async fn change_role(workload: &mut Workload, role: NodeRole) {
    let cluster = Rc::clone(&workload.cluster);
    until_repaired(&cluster).await;
    tracing::info!(?role, "node {WITNESS} restarts");
    cluster.bed.power_off(WITNESS);
    cluster.bed.set_role(WITNESS, role);
    cluster.bed.restart_stopped();
    // A machine whose disk was rolled back earlier returns with an empty one, as a new node.
    let node = || Some(cluster.bed.nodes().get(&WITNESS)?.identity().node);
    let deadline = cluster.world().now() + CONVERGENCE;
    loop {
        edit(workload).await;
        let state = cluster.master_state().await;
        if node().is_some_and(|it| has_role(&state, it, role == NodeRole::Witness)) {
            break;
        }
        assert!(
            cluster.world().now() < deadline,
            "the node never takes the role {role:?}: {:?}",
            cluster.status().await
        );
        cluster.sleep_ms(2_000).await;
    }
    cluster.settle().await;
}

fn has_role(state: &MasterState, node: NodeId, is_witness: bool) -> bool {
    let regions = (state.groups.values()).filter(|it| matches!(it.region, Some((Space::Data, _))));
    let mut own = (regions.flat_map(|it| &it.replicas)).filter(|(_, it)| it.node == node);
    state.is_witness(node) == is_witness && own.all(|(id, _)| id.is_witness() == is_witness)
}

/// Unlike [`Cluster::settle`], this returns at the first such status.
async fn until_repaired(cluster: &Cluster) {
    let deadline = cluster.world().now() + CONVERGENCE;
    loop {
        let (view, _) = cluster.admin.status().await;
        if matches!(&view, ClusterView::Cluster(it) if is_repaired(it)) {
            return;
        }
        assert!(cluster.world().now() < deadline, "never repaired: {view:?}");
        cluster.sleep_ms(200).await;
    }
}

const FEATURES: &[Feature] = &[
    Feature::Snapshots,
    Feature::Clones,
    Feature::Splits,
    Feature::Appends,
    Feature::Databases,
    Feature::Replicated,
];

async fn populate(workload: &mut Workload) {
    let volume = workload.create_volume("data", false, false).await;
    for size in [SEALABLE, SMALL, LARGE_INLINE] {
        let edits = workload.draw_file(volume, size);
        workload.save(volume, edits).await;
    }
}

#[test]
fn snapshots_clones_and_databases_survive_either_storage_node() {
    let marks = ["storage node destroyed beside a witness"];
    check_reaching(FEATURES, 3, &marks, |workload| {
        Box::pin(async {
            populate(workload).await;
            convert(workload).await;
            workload.verify_all().await;
            workload.unmount_all().await;
        })
    });
}

/// The witness has the current metadata, and the surviving storage node old data.
#[test]
fn recover_names_the_files_that_only_the_lost_storage_node_had() {
    check(FEATURES, 3, |workload| {
        Box::pin(async {
            let (cluster, lagging) = (Rc::clone(&workload.cluster), 1);
            populate(workload).await;
            change_role(workload, NodeRole::Witness).await;
            cluster.sleep_ms(CATCH_UP_MS).await;
            workload.trees().for_each(Tree::forget_history);
            cluster.bed.power_off(lagging);
            workload.lagging = Some(lagging);
            for action in actions::draw(&cluster, true) {
                (action.run)(workload).await;
            }
            workload.lagging = None;
            assert!(recovery::recover_from(workload, vec![lagging, WITNESS]).await);
        })
    });
}

/// The survivor has caught up its metadata, and a rename has hidden the write. Only the witness's log shows what it lacks.
#[test]
fn an_append_that_only_the_witness_recorded_does_not_read_as_zeros() {
    check(&[], 3, |workload| {
        Box::pin(async {
            let (cluster, lagging, lost) = (Rc::clone(&workload.cluster), 1, 2);
            let volume = workload.create_volume("data", false, false).await;
            change_role(workload, NodeRole::Witness).await;
            // The random edits during that change could make the file inline.
            let (file, edits) = workload.draw_file(volume, SMALL);
            workload.save(volume, (file, edits)).await;
            cluster.sleep_ms(CATCH_UP_MS).await;
            workload.trees().for_each(Tree::forget_history);
            cluster.bed.power_off(lagging);
            for edit in [
                Edit::Append(cluster.bytes(SMALL)),
                Edit::Rename("/a/renamed".into()),
            ] {
                workload.save(volume, (file, vec![edit])).await;
            }
            workload.unmount_all().await;
            cluster.bed.power_off(lost);
            cluster.bed.machines()[lagging].restart();
            cluster.sleep_ms(10_000).await;
            workload.must_be_outdated.push("/a/renamed".into());
            assert!(recovery::recover_from(workload, vec![lagging, WITNESS]).await);
            assert!(workload.volume(volume).tree.file(file).is_damaged());
        })
    });
}
