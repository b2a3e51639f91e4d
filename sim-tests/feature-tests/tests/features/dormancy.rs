//! A mount becomes dormant, misses snapshots, faults and other mounts' changes, and is then used again.

use std::rc::Rc;

use super::model::Edit;
use super::workload::{SMALL, Workload};
use super::{exclusive, outage};

/// Longer than the leases of closed files and the life of views together.
const DORMANT_SECONDS: u64 = 90;
/// Longer than the session of a mount that an earlier action crashed.
const RECLAIM_SECONDS: u64 = 30;

pub(super) async fn wake(workload: &mut Workload) {
    let (cluster, volume) = (Rc::clone(&workload.cluster), workload.pick_volume());
    let journal = &cluster.journal;
    // A new mount has few views, and so becomes dormant soon.
    workload.unmount(volume).await;
    let [changed, deleted] = [(); 2].map(|()| workload.draw_file(volume, SMALL));
    let (changed_id, deleted_id) = (changed.0, deleted.0);
    workload.save(volume, changed).await;
    workload.save(volume, deleted).await;
    let mount = workload.take_mount(volume).await;
    if !(cluster.soon(DORMANT_SECONDS, || mount.client.is_dormant())).await {
        journal.violation("an unused mount does not become dormant".into());
    }

    let is_exclusive = workload.volumes[&volume].is_exclusive;
    if is_exclusive {
        // Longer than a session.
        cluster.sleep_ms(11_000).await;
        exclusive::expect_held(workload, volume).await;
        journal.mark("dormant writer kept its volume");
    }
    let snapshot = outage::maybe_snapshot(workload, volume).await;
    journal.mark_if(snapshot.is_some(), "snapshot of a dormant mount");
    if cluster.one_in(2) {
        cluster.bed.fault_round().await;
        cluster.settle().await;
        journal.mark("fault beside a dormant mount");
    }
    if !is_exclusive {
        let ino = workload.volume(volume).tree.file(deleted_id).ino;
        let ino = ino.expect("it was saved");
        let write = Edit::Write(0, cluster.bytes(1..3_000));
        workload.save(volume, (changed_id, vec![write])).await;
        workload
            .save(volume, (deleted_id, vec![Edit::Delete]))
            .await;
        workload.unmount(volume).await;
        if !(cluster.soon(RECLAIM_SECONDS, || !cluster.is_orphan(ino))).await {
            journal.violation(format!("a deleted file is kept: {ino:?}"));
        }
    }

    workload.verify_through(&mount, volume).await;
    workload.volume(volume).mount = Some(mount);
    let edits = workload.draw_edit(volume);
    workload.save(volume, edits).await;
    if let Some(snapshot) = snapshot {
        workload.verify_snapshot(snapshot).await;
    }
    journal.mark("dormant mount woken");
}
