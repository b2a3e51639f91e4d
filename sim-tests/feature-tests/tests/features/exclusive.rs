//! A new writer takes an exclusive volume from one that is disconnected and has unsynced changes (P16).
//!
//! The successor's first operation reads the whole volume, which leaves the model with one state. A change of the earlier
//! epoch that is applied afterwards therefore fails a later read.

use std::rc::Rc;

use futures::future::join;
use polyfs_driver::OpenClientError;
use polyfs_schema::error::FsError;
use polyfs_schema::ids::VolumeId;
use polyfs_schema::snapshot::VolumeEra;
use polyfs_schema::volume::Setting;

use super::feature::Feature;
use super::model::{Edit, FileId, Listing};
use super::mount::{Mode, Mount};
use super::outage::{self, OVERWRITE_OFFSET, Unsynced};
use super::workload::{SMALL, Workload};

/// A mount that can reach the master again learns within this time that it is fenced.
const NOTICE_SECONDS: u64 = 30;

pub(super) async fn take_over(workload: &mut Workload) {
    let cluster = Rc::clone(&workload.cluster);
    let exclusive = workload.volumes.iter().filter(|(_, it)| it.is_exclusive);
    let Some(volume) = cluster.pick(exclusive.map(|(id, _)| *id)) else {
        return;
    };
    let (file, edits) = workload.draw_file(volume, SMALL);
    workload.save(volume, (file, edits)).await;
    let old = workload.take_mount(volume).await;
    expect_held(workload, volume).await;
    // Until then the mount may not know that it can defer, and a recalled directory is not leased.
    cluster.sleep_ms(2_100).await;
    let unsynced = outage::change(workload, &old, volume, [file, file]).await;
    cluster.may_lose_writes.set(true);
    cluster.has_fenced.set(true);

    // The model never learns of this file, so no read may find it.
    let (late, late_edits) = workload.draw_file(volume, SMALL);
    let delay_ms = [0, 0, 1, 3, 10][cluster.within(0..5)];
    let old_program = async {
        let synced = old.fsync(unsynced.overwritten.1).await;
        cluster.sleep_ms(delay_ms + 1).await;
        let Edit::Create(path) = &late_edits[0] else {
            unreachable!("a new file is created first");
        };
        (synced, old.save(path, late, &late_edits).await)
    };
    let succession = async {
        cluster.sleep_ms(delay_ms).await;
        replace(workload, &old, volume, file).await
    };
    let ((synced, saved), (first_sight, snapshots)) = join(old_program, succession).await;

    tracing::info!("the old writer's fsync: {synced:?}; its new file: {saved:?}");
    if saved.is_ok() || synced.is_ok() && !has_overwrite(&first_sight, &unsynced) {
        let what = format!("a fenced writer's change was acknowledged: {synced:?}, {saved:?}");
        cluster.journal.violation(what);
    }
    unsynced.check_order(&cluster, &first_sight);
    expect_fenced(workload, old, volume, file).await;
    workload.verify(volume).await;
    for snapshot in snapshots {
        workload.verify_snapshot(snapshot).await;
    }
    let (model, journal) = (&workload.volumes[&volume], &cluster.journal);
    journal.mark_if(model.token.is_some(), "writer with a token fenced");
    journal.mark_if(model.origin.is_some(), "writer of a clone fenced");
    journal.mark_if(
        model.mount.is_none(),
        "writer fenced after its successor left",
    );
}

pub(super) async fn expect_held(workload: &mut Workload, volume: VolumeId) {
    let (cluster, principal) = (
        Rc::clone(&workload.cluster),
        workload.principal(volume).await,
    );
    let name = &workload.volumes[&volume].name;
    match Mount::open(&cluster, principal, name, Mode::Write)
        .await
        .err()
    {
        Some(OpenClientError::Held { .. }) => cluster.journal.mark("second writer refused"),
        error => {
            (cluster.journal).violation(format!("second writer not refused: {error:?} in {name}"))
        }
    }
}

/// Disconnects the old writer until a successor has read the volume and changed `file`. Returns what the successor first
/// saw, and the snapshots from before and after its mount.
async fn replace(
    workload: &mut Workload,
    old: &Mount,
    volume: VolumeId,
    file: FileId,
) -> (Listing, Vec<VolumeEra>) {
    let cluster = Rc::clone(&workload.cluster);
    let (is_paused, stats) = (cluster.one_in(2), old.client.deferred_stats());
    tracing::info!(
        "{} is disconnected; paused: {is_paused}; {stats:?}",
        old.machine.name()
    );
    match is_paused {
        true => old.machine.pause(),
        false => cluster.world().network().isolate(&old.machine),
    }
    (cluster.journal).mark_if(stats.queued > 0, "writer fenced with deferred changes");
    let mut snapshots = Vec::from_iter(outage::maybe_snapshot(workload, volume).await);
    let successor = workload.new_mount(volume, Mode::Write).await;
    super::session_ends::probe(&cluster).await;
    let first_sight = workload.verify_through(&successor, volume).await;
    workload.volume(volume).mount = Some(successor);
    let edits = vec![Edit::Write(OVERWRITE_OFFSET, cluster.bytes(1..3_000))];
    workload.save(volume, (file, edits)).await;
    snapshots.extend(outage::maybe_snapshot(workload, volume).await);
    (cluster.journal).mark_if(!snapshots.is_empty(), "snapshot during a takeover");
    // The fence must outlast the successor.
    if cluster.one_in(3) {
        workload.unmount(volume).await;
    }
    tracing::info!("the old writer is connected again");
    old.machine.resume();
    cluster.world().network().heal();
    (first_sight, snapshots)
}

fn has_overwrite(listing: &Listing, unsynced: &Unsynced) -> bool {
    let found = listing.files.get(&unsynced.overwritten.0);
    let rest = found.and_then(|it| it.parts.first()?.1.get(OVERWRITE_OFFSET..));
    rest.is_some_and(|it| it.starts_with(&unsynced.overwrite))
}

async fn expect_fenced(workload: &mut Workload, old: Mount, volume: VolumeId, file: FileId) {
    let cluster = Rc::clone(&workload.cluster);
    let is_fenced = cluster
        .soon(NOTICE_SECONDS, || old.client.is_fenced())
        .await;
    let path = workload.volume(volume).tree.file(file).path();
    let saved = old.save(path, file, &[Edit::Truncate(0)]).await;
    match (is_fenced, saved) {
        (true, Err(FsError::Access)) => cluster.journal.mark("writer fenced"),
        other => (cluster.journal).violation(format!("the old writer is not fenced: {other:?}")),
    }
    old.unmount().await;
}

/// `recover` keeps the option of each volume that the surviving master knows, and a takeover works as before.
pub(super) async fn after_recover(workload: &mut Workload, lacks_master: bool) {
    let cluster = Rc::clone(&workload.cluster);
    if !cluster.has(Feature::Exclusive) {
        return;
    }
    for (id, volume) in &mut workload.volumes {
        let is_exclusive = cluster.admin.has_setting(*id, Setting::Exclusive).await;
        if is_exclusive != volume.is_exclusive && !(lacks_master || volume.tree.is_young) {
            (cluster.journal).violation(format!("recover changed an option: {}", volume.name));
        }
        volume.is_exclusive = is_exclusive;
    }
    take_over(workload).await;
    let has_any = workload.volumes.values().any(|it| it.is_exclusive);
    cluster.journal.mark_if(has_any, "takeover after recover");
}
