//! Most of the space that `df` offers can be written, however the disks differ.

use std::rc::Rc;

use polyfs_schema::error::FsError;

use super::actions::REGION_SIZE_NEVER;
use super::model::{CHUNK, Edit};
use super::scratch::Scratch;
use super::workload::Workload;

/// Writes can outrun the moves away from a full node, so ENOSPC may last this long.
const MOVE_SECONDS: usize = 60;

/// One disk is large, and the others have a few dozen MiB left.
pub(super) async fn fill(workload: &mut Workload) {
    let cluster = Rc::clone(&workload.cluster);
    let (scratch, machines) = (Scratch::create(&cluster).await, cluster.bed.machines());
    // Regions are small beside the disks, as in a real cluster.
    cluster.admin.set("region_size", 64 << 20).await;
    let large = cluster.within(0..machines.len());
    for (number, machine) in machines.iter().enumerate() {
        let free = if number == large {
            400
        } else {
            cluster.within(25..60)
        };
        tracing::info!("node {number} has {free} MiB left");
        machine.disk().leave_free((free as u64) << 20);
    }
    cluster.sleep_ms(5_000).await;
    cluster.may_lose_writes.set(true);
    let offered = scratch.mount.free_bytes().await;
    assert!(offered >= 10 << 20, "df offers only {offered} bytes");
    let (data, mut written, mut refusals) = (cluster.bytes(CHUNK..CHUNK + 1), 0, 0);
    while written + CHUNK as u64 <= offered / 10 * 9 {
        let path = format!("/{written}-{refusals}");
        let edits = [Edit::Create(path.clone()), Edit::Append(data.clone())];
        match scratch.mount.save(&path, 0, &edits).await {
            Ok(_) => (written, refusals) = (written + CHUNK as u64, 0),
            Err(FsError::NoSpace) if machines.len() > 3 && refusals < MOVE_SECONDS => {
                tracing::info!("ENOSPC after {written} of {offered} bytes");
                refusals += 1;
                cluster.sleep_ms(1_000).await;
            }
            Err(error) => {
                let status = cluster.status().await;
                panic!("df offered {offered} bytes, and {written} fit: {error:?}, {status:?}");
            }
        }
    }
    cluster.journal.mark("unequal disks filled");
    cluster.admin.set("region_size", REGION_SIZE_NEVER).await;
    scratch.remove(&cluster).await;
    machines
        .iter()
        .for_each(|it| it.disk().set_capacity(1 << 40));
    cluster.settle().await;
}

#[test]
fn what_df_offers_fits() {
    super::scripted::check(&[], 3, |workload| Box::pin(fill(workload)));
}
