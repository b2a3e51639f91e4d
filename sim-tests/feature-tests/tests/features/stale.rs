//! Stale mounts of volumes at rest, on one node without a quorum: the right content, or EIO.

use polyfs_schema::error::FsError;

use super::mount::Mount;
use super::workload::Workload;

pub(super) async fn read_from_one_node(workload: &Workload) {
    let cluster = &workload.cluster;
    cluster.sleep_ms(10_000).await;
    let nodes = 0..cluster.bed.machines().len();
    let survivor = cluster.within(nodes.clone());
    tracing::info!(survivor, "all other nodes lose power");
    let others = nodes.filter(|it| *it != survivor).collect();
    cluster.bed.cut_power(&others).await;
    for volume in workload.volumes.values() {
        let Some(mount) = Mount::open_stale(cluster, &volume.name).await else {
            continue;
        };
        let mut listing = mount.list().await;
        for found in listing.files.values_mut() {
            cluster
                .journal
                .mark_if(found.failed.is_empty(), "file read without a quorum");
            found.failed.clear();
        }
        let errors = listing.errors.iter().filter(|it| it.1 != FsError::Io);
        let errors = errors.map(|it| format!("failed call: {it:?}"));
        for what in errors.chain(volume.tree.check_readable(&listing)) {
            cluster
                .journal
                .violation(format!("{what} in a stale mount of {}", volume.name));
        }
    }
    cluster.bed.restart_stopped();
    cluster.settle().await;
}
