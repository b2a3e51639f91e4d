//! Volumes that change their names: by `volume rename`, and when `volume copy` replaces one.

use std::rc::Rc;

use polyfs_access::volume::staging::staged_name;
use polyfs_master::volume::original_name;
use polyfs_master::volume::staged::INFIX;
use polyfs_schema::pool::Policy;

use super::actions::{VOLUMES_MAX, pick_removable};
use super::feature::Feature;
use super::workload::{SEALABLE, SMALL, Workload};

/// The volume keeps its content, snapshots and token.
pub(super) async fn rename(workload: &mut Workload) {
    let Some(id) = pick_removable(workload) else {
        return;
    };
    let name = format!("renamed{}", workload.next_number());
    workload.unmount(id).await;
    workload.cluster.admin.rename(id, &name).await;
    workload.volume(id).name = name;
    workload.verify(id).await;
    workload.cluster.journal.mark("volume renamed");
}

/// A staged volume is filled beside a writer of the original, and takes over its name and token. It gets files of its own,
/// which tell the two apart. The acceptance tests cover the passes that copy a tree.
pub(super) async fn replace(workload: &mut Workload) {
    let (cluster, old) = (Rc::clone(&workload.cluster), workload.pick_volume());
    let original = &workload.volumes[&old];
    let (name, is_deferred, is_exclusive) = (
        original.name.clone(),
        original.is_deferred,
        original.is_exclusive,
    );
    if workload.volumes.len() >= VOLUMES_MAX || name.contains(INFIX) {
        return;
    }
    let staged = staged_name(&name, workload.next_number().into());
    if !cluster.has(Feature::Pools) {
        (cluster.admin.create_with_policy(&staged, Policy::default())).await;
    }
    let new = (workload.create_volume(&staged, is_deferred, is_exclusive)).await;
    for size in [SMALL, SEALABLE] {
        let edits = workload.draw_file(new, size);
        workload.save(new, edits).await;
        let edits = workload.draw_edit(old);
        workload.save(old, edits).await;
    }
    workload.unmount(old).await;
    workload.unmount(new).await;
    cluster.admin.replace_by_copy(old, new).await;
    workload.volume(old).name = original_name(&name, old);
    workload.volume(new).name = name;
    workload.volume(new).token = workload.volume(old).token.take();
    workload.verify(new).await;
    workload.verify(old).await;
    cluster.journal.mark("volume replaced by a copy");
}
