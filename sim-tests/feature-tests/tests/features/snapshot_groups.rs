//! Snapshots of several volumes at one instant, while a program saves a file to each in turn.
//!
//! The invariant (P13): a write that followed another's fsync is never in a group's snapshot without it.

use std::collections::BTreeMap;
use std::rc::Rc;

use futures::future::join;
use polyfs_access::snapshot;
use polyfs_schema::ids::VolumeId;
use polyfs_schema::snapshot::{SnapshotError, VolumeEra};

use super::admin::Admin;
use super::feature::Feature;
use super::model::Edit;
use super::scripted::check_reaching;
use super::workload::{INLINE, SMALL, Workload};

const MARK: &str = "group taken between two writes";

pub(super) async fn take(workload: &mut Workload) {
    let delay_ms = workload.cluster.within(0..200);
    take_after(workload, delay_ms).await;
}

async fn take_after(workload: &mut Workload, delay_ms: usize) {
    let cluster = Rc::clone(&workload.cluster);
    let mut volumes = Vec::from_iter(workload.volumes.keys().copied());
    cluster.shuffle(&mut volumes);
    volumes.truncate(3);
    let (name, mut trees, mut mounts) =
        (workload.snapshot_name(), BTreeMap::new(), BTreeMap::new());
    for volume in &volumes {
        mounts.insert(*volume, workload.take_mount(*volume).await);
        trees.insert(*volume, workload.volumes[volume].tree.clone());
    }
    let (mut saves, mut sizes) = (Vec::new(), Vec::new());
    for volume in volumes.iter().chain(&volumes).copied() {
        let size = if cluster.one_in(2) { INLINE } else { SMALL };
        let (file, edits) = workload.draw_file(volume, size);
        for edit in &edits {
            let tree = trees.get_mut(&volume).expect("each volume has one");
            tree.apply_perhaps(file, edit);
            if let Edit::Write(_, bytes) = edit {
                sizes.push((volume, file, bytes.len()));
            }
        }
        saves.push((volume, (file, edits)));
    }
    let save = async {
        for (volume, edits) in saves {
            let saved = workload.try_save(&mounts[&volume], volume, edits).await;
            saved.expect("an edit failed during the snapshots of a group");
        }
    };
    let create = async {
        cluster.sleep_ms(delay_ms).await;
        create(&cluster.admin, &volumes, &name).await
    };
    let ((), taken) = join(save, create).await;
    for (volume, mount) in mounts {
        workload.volume(volume).mount = Some(mount);
    }
    let mut listings = BTreeMap::new();
    for id in taken {
        let tree = trees.remove(&id.volume).expect("each volume has one");
        workload.add_snapshot(id, name.clone(), tree);
        listings.insert(id.volume, workload.verify_snapshot(id).await);
    }
    // For each file in the order of the saves: `None` if it is absent, and else whether it is whole.
    let found = Vec::from_iter(sizes.iter().map(|(volume, file, size)| {
        let found = listings[volume].files.get(file);
        found.map(|it| it.size == *size)
    }));
    let whole = found.iter().take_while(|it| **it == Some(true)).count();
    if found.iter().skip(whole + 1).any(Option::is_some) {
        let what = format!("the snapshots {name} of {volumes:?} are not of one instant: {found:?}");
        cluster.journal.violation(what);
    }
    let is_between = volumes.len() > 1 && (1..found.len()).contains(&whole);
    cluster.journal.mark_if(is_between, MARK);
}

async fn create(admin: &Admin, volumes: &[VolumeId], name: &str) -> Vec<VolumeEra> {
    let create = |access, (volumes, name): (Vec<VolumeId>, String)| async move {
        let names = volumes.iter().map(|id| (*id, name.clone())).collect();
        // An earlier attempt, whose response was lost, has taken all of them or none.
        if let Err(failure) = snapshot::create_group(&access, names).await
            && !matches!(failure.error, SnapshotError::Exists(_))
        {
            return Err(failure.error);
        }
        let mut all = Vec::new();
        for volume in volumes {
            all.push(snapshot::find(&access, volume, &name).await?.id);
        }
        Ok(all)
    };
    let arguments = (volumes.to_vec(), name.to_owned());
    admin.retry("snapshot create", arguments, create).await
}

#[test]
fn a_group_of_durable_deferred_and_exclusive_volumes_is_one_instant() {
    check_reaching(&[Feature::Tokens], 3, &[MARK], |workload| {
        Box::pin(async {
            for (name, is_deferred, is_exclusive) in
                [("a", false, false), ("b", true, false), ("c", false, true)]
            {
                workload
                    .create_volume(name, is_deferred, is_exclusive)
                    .await;
            }
            for delay_ms in [0, 10, 25, 60] {
                take_after(workload, delay_ms).await;
            }
            workload.unmount_all().await;
        })
    });
}
