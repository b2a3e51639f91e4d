//! `rm -r` of a tree that the mount has not cached. On a deferred volume it leases directories ahead.

use std::collections::BTreeMap;
use std::rc::Rc;

use polyfs_schema::error::FsError;
use polyfs_schema::ids::VolumeId;

use super::model::{Edit, FileId};
use super::mount::Mount;
use super::workload::{SMALL, Workload};

const TOP: &str = "/tree";
const DIRS: usize = 8;

pub(super) async fn remove_tree(workload: &mut Workload) {
    let cluster = Rc::clone(&workload.cluster);
    let deferred = workload.volumes.iter().filter(|(_, it)| it.is_deferred);
    let volume = cluster.pick(deferred.map(|(id, _)| *id));
    let volume = volume.unwrap_or_else(|| workload.pick_volume());
    let files = build(workload, volume).await;
    workload.unmount(volume).await;
    let mount = workload.take_mount(volume).await;
    // Until then the mount may not know that it can defer.
    cluster.sleep_ms(2_100).await;
    let removed = remove(workload, &mount, volume, &files).await;
    removed.expect("rm -r failed although a quorum exists");

    let (model, journal) = (workload.volume(volume), &cluster.journal);
    if mount.client.deferred_stats().leases_ahead > 0 {
        journal.mark("leases ahead granted");
        journal.mark_if(model.token.is_some(), "leases ahead granted to a token");
        journal.mark_if(model.origin.is_some(), "leases ahead granted in a clone");
    }
    model.mount = Some(mount);
    // Its fsync makes the removals durable.
    let edits = workload.draw_file(volume, SMALL);
    workload.save(volume, edits).await;
    workload.verify(volume).await;
}

/// Returns the files by path, one in each directory.
async fn build(workload: &mut Workload, volume: VolumeId) -> BTreeMap<String, FileId> {
    let (mount, mut files) = (workload.take_mount(volume).await, BTreeMap::new());
    let dirs = Vec::from_iter((0..DIRS).map(|number| format!("{TOP}/d{number}")));
    for dir in [TOP].into_iter().chain(dirs.iter().map(String::as_str)) {
        mount.make_dir(dir).await.expect("mkdir succeeds");
        workload.volume(volume).tree.dirs.insert(dir.into());
    }
    workload.volume(volume).mount = Some(mount);
    for dir in dirs {
        let (id, mut edits) = workload.draw_file(volume, 1..2_000);
        let path = format!("{dir}/f{id}");
        edits[0] = Edit::Create(path.clone());
        workload.save(volume, (id, edits)).await;
        files.insert(path, id);
    }
    files
}

/// Sometimes another mount reads the volume halfway, which recalls the leases and must show every removal so far.
async fn remove(
    workload: &mut Workload,
    mount: &Mount,
    volume: VolumeId,
    files: &BTreeMap<String, FileId>,
) -> Result<(), FsError> {
    let overtaken_at = workload.cluster.within(DIRS / 2..DIRS * 3 / 2);
    for (number, dir) in mount.children(TOP).await?.into_iter().enumerate() {
        if number == overtaken_at {
            workload.verify(volume).await;
            workload.cluster.journal.mark("walk overtaken by a reader");
        }
        let tree = &mut workload.volume(volume).tree;
        for path in mount.children(&dir).await? {
            mount.unlink(&path).await?;
            tree.apply(files[&path], &Edit::Delete);
        }
        mount.remove_dir(&dir).await?;
        tree.dirs.remove(&dir);
    }
    workload.volume(volume).tree.dirs.remove(TOP);
    mount.remove_dir(TOP).await
}
