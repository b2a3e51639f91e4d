//! A node becomes copy-only under a writer, is switched off, and returns as an ordinary one.

use std::rc::Rc;

use futures::future::join;
use polyfs_master::entry::Role;
use polyfs_master::state::MasterState;
use polyfs_schema::ids::{GroupId, NodeId};
use polyfs_schema::messages::HealthReason;
use polyfs_schema::placement::NodeRole;
use polyfs_schema::pool::{Policy, Replicas};
use polyfs_schema::request::Space;
use polyfs_sim_tests::cluster::Fault;

use super::cluster::Cluster;
use super::feature::Feature;
use super::pools::replicas_max;
use super::scripted::check_reaching;
use super::voters::Voters;
use super::workload::{SMALL, Workload};

/// It has no tag, so no policy depends on it.
const MACHINE: usize = 0;
/// Covers the moves of all its replicas.
const CONVERGENCE_SECONDS: u64 = 120;
/// By then the master would have replaced the replicas of a failed disk.
const REPLACEMENT_MS: usize = 45_000;

pub(super) async fn convert(workload: &mut Workload) {
    let cluster = Rc::clone(&workload.cluster);
    let needed = replicas_max(&cluster).max(3 + usize::from(cluster.has(Feature::Sealing)));
    if cluster.bed.machines().len() <= needed || cluster.has(Feature::SharedMachines) {
        return;
    }
    cluster.settle().await;
    restart(&cluster, true);
    // A machine whose disk was rolled back earlier returns with an empty one, as a new node.
    let node = || Some(cluster.bed.nodes().get(&MACHINE)?.identity().node);
    let deadline = cluster.world().now().as_secs() + CONVERGENCE_SECONDS;
    while let Some(what) = misplacement(&cluster.master_state().await, node()) {
        if cluster.world().now().as_secs() > deadline {
            cluster.journal.violation(what);
            break;
        }
        edit(workload).await;
        cluster.sleep_ms(3_000).await;
    }
    cluster.settle().await;
    let has_copies = !cluster.bed.nodes()[&MACHINE].groups().is_empty();
    (cluster.journal).mark_if(has_copies, "copy-only node held copies");

    cluster.bed.power_off(MACHINE);
    edit(workload).await;
    cluster.sleep_ms(8_000).await;
    let status = cluster.status().await;
    let is_missed = |it: &HealthReason| matches!(it, HealthReason::NodeUnreachable { .. });
    if status.regions.under_replicated > 0 || status.reasons().iter().any(is_missed) {
        let what = format!("a copy-only node is missed: {:?}", status.why);
        cluster.journal.violation(what);
    }
    cluster.journal.mark("copy-only node absent");
    restart(&cluster, false);
    cluster.settle().await;
}

/// A copy-only node keeps its votes where no other node can take them, also after its disk has failed a sync.
pub(super) async fn fail_voter(workload: &mut Workload) {
    let cluster = Rc::clone(&workload.cluster);
    if cluster.bed.machines().len() > 3 || cluster.has(Feature::SharedMachines) {
        return;
    }
    cluster.settle().await;
    let voters = Voters::count(&cluster);
    restart(&cluster, true);
    cluster.sleep_ms(5_000).await;
    join(
        cluster.bed.inject(Fault::SyncFails, MACHINE),
        edit(workload),
    )
    .await;
    cluster.sleep_ms(REPLACEMENT_MS).await;
    voters.check(&cluster);
    edit(workload).await;
    restart(&cluster, false);
    cluster.settle().await;
    cluster.journal.mark("copy-only voter failed");
}

fn restart(cluster: &Cluster, is_copy_only: bool) {
    tracing::info!(is_copy_only, "node {MACHINE} restarts");
    if cluster.bed.machines()[MACHINE].is_running() {
        cluster.bed.power_off(MACHINE);
    }
    let role = if is_copy_only {
        NodeRole::CopyOnly
    } else {
        NodeRole::Storage
    };
    cluster.bed.set_role(MACHINE, role);
    cluster.bed.restart_stopped();
}

async fn edit(workload: &mut Workload) {
    let volume = workload.pick_volume();
    let edits = workload.draw_edit(volume);
    workload.save(volume, edits).await;
}

/// A copy-only node has no vote, and no data but that of the volumes with a copy on every node.
fn misplacement(state: &MasterState, node: Option<NodeId>) -> Option<String> {
    let Some(node) = node.filter(|it| state.is_copy_only(*it)) else {
        return Some("the node is not copy-only".into());
    };
    let is_everywhere =
        |id| (state.catalog.policy(id)).is_some_and(|it| it.replicas == Replicas::All);
    let is_wanted = |id: &GroupId| match state.groups[id].region {
        Some((Space::Data, places)) => (places.pool())
            .is_some_and(|pool| state.data_readers(pool).into_iter().any(is_everywhere)),
        Some((Space::Meta, _)) | None => state.catalog.iter().any(|(id, _)| is_everywhere(id)),
    };
    state.groups.iter().find_map(|(id, group)| {
        let held = group.replicas.values().find(|it| it.node == node)?;
        let is_right = held.role != Role::Voter && is_wanted(id);
        (!is_right).then(|| format!("a copy-only node has a {:?} of {id}", held.role))
    })
}

#[test]
fn a_copy_only_node_keeps_only_copies_and_a_copy_takes_over_a_name() {
    let marks = [
        "copy-only node held copies",
        "copy-only node absent",
        "volume replaced by a copy",
        "volume renamed",
    ];
    check_reaching(&[Feature::Tokens], 4, &marks, |workload| {
        Box::pin(async {
            let everywhere = Policy::new(Replicas::All, None, false);
            (workload
                .cluster
                .admin
                .create_with_policy("data", everywhere))
            .await;
            let volume = workload.create_volume("data", false, false).await;
            let edits = workload.draw_file(volume, SMALL);
            workload.save(volume, edits).await;
            convert(workload).await;
            super::copies::replace(workload).await;
            super::copies::rename(workload).await;
            workload.verify_all().await;
            workload.unmount_all().await;
        })
    });
}

#[test]
fn a_failed_sync_on_a_copy_only_node_lowers_no_number_of_voters() {
    check_reaching(&[], 3, &["copy-only voter failed"], |workload| {
        Box::pin(async {
            workload.create_volume("data", false, false).await;
            fail_voter(workload).await;
            workload.verify_all().await;
            workload.unmount_all().await;
        })
    });
}
