//! An import that is killed while it writes. Its volume must never appear as a finished one.

use std::rc::Rc;

use polyfs_access::volume::staging::shown_phase;
use polyfs_schema::ids::VolumeId;
use polyfs_schema::volume::{Phase, VolumeInfo};

use super::actions::VOLUMES_MAX;
use super::feature::Feature;
use super::workload::{SEALABLE, Workload};

const NAME: &str = "imported";

/// The staged volume either stays, and takes part in all later actions, or a second import replaces it.
pub(super) async fn interrupt(workload: &mut Workload) {
    if workload.volumes.len() >= VOLUMES_MAX {
        return;
    }
    let cluster = Rc::clone(&workload.cluster);
    let abandoned = fill(workload).await.id;
    tracing::info!("the import into {abandoned:?} is killed");
    workload.volume(abandoned).mount = None;
    expect(workload, abandoned, Some(Phase::Creating), None).await;
    if cluster.one_in(2) {
        return cluster.journal.mark("interrupted import left");
    }
    let staged = fill(workload).await;
    workload.volumes.remove(&abandoned);
    cluster.admin.publish(&staged, NAME).await;
    // As the command does. The mount knows its volume by the staging name, so it could not open another session.
    workload.unmount(staged.id).await;
    workload.volume(staged.id).name = NAME.into();
    expect(workload, abandoned, None, Some(staged.id)).await;
    workload.verify(staged.id).await;
    cluster.journal.mark("interrupted import repeated");
}

/// Stages a volume, and writes to it through a mount that stays open.
async fn fill(workload: &mut Workload) -> VolumeInfo {
    let cluster = Rc::clone(&workload.cluster);
    let staged = cluster.admin.stage(NAME).await;
    let (is_deferred, is_exclusive) = (
        cluster.has(Feature::Deferred),
        cluster.has(Feature::Exclusive),
    );
    workload
        .create_volume(&staged.record.name, is_deferred, is_exclusive)
        .await;
    let edits = workload.draw_file(staged.id, SEALABLE);
    workload.save(staged.id, edits).await;
    staged
}

/// Checks the phase that the list shows for the abandoned volume, unless it is purged, and which volume has the name.
async fn expect(
    workload: &Workload,
    abandoned: VolumeId,
    phase: Option<Phase>,
    named: Option<VolumeId>,
) {
    let all = workload.cluster.admin.volumes().await;
    let shown = all
        .iter()
        .find(|it| it.id == abandoned)
        .map(|it| shown_phase(&it.record));
    let found = all.iter().find(|it| it.record.name == NAME).map(|it| it.id);
    if (shown.filter(|it| *it != Phase::Purging), found) != (phase, named) {
        (workload.cluster.journal).violation(format!("wrong volumes after an import: {all:?}"));
    }
}
