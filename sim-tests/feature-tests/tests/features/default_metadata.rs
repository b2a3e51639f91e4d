//! The cluster's `default_metadata` decides the mode of new volumes, and of no others.

use std::rc::Rc;

use polyfs_master::settings::{DEFAULT_METADATA, DEFERRED};
use polyfs_schema::volume::Setting;

use super::actions::VOLUMES_MAX;
use super::workload::{SMALL, Workload};

const NAME: &str = "by-default";

/// The setting stays, so later clones and restores are made under it.
pub(super) async fn set(workload: &mut Workload) {
    let cluster = Rc::clone(&workload.cluster);
    let (admin, journal) = (&cluster.admin, &cluster.journal);
    admin.set(DEFAULT_METADATA, DEFERRED).await;
    admin.create_plain_volume("default").await;
    for (id, volume) in &workload.volumes {
        if admin.has_setting(*id, Setting::DeferredMetadata).await != volume.is_deferred {
            journal.violation(format!("wrong metadata mode: in {}", volume.name));
        }
    }
    if workload.volumes.len() >= VOLUMES_MAX {
        return;
    }
    let id = admin.create_plain_volume(NAME).await.id;
    match admin.has_setting(id, Setting::DeferredMetadata).await {
        true => journal.mark("volume deferred by default"),
        false => journal.violation("a new volume ignores default_metadata".into()),
    }
    workload.create_volume(NAME, true, false).await;
    let edits = workload.draw_file(id, SMALL);
    workload.save(id, edits).await;
}
