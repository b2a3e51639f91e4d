//! Compares the space that the master attributes to each volume with what its files and snapshots read.

use std::collections::BTreeSet;
use std::rc::Rc;
use std::time::Duration;

use polyfs_region::erasure::sealed;
use polyfs_region::snapshot::old_pages;
use polyfs_region::volume_of;
use polyfs_schema::ids::VolumeId;
use polyfs_schema::kv::{KvError, KvRead, Pair};
use polyfs_schema::place::Ino;
use polyfs_schema::records::key::{self, Kind};
use polyfs_schema::request::ChunkName;
use polyfs_schema::snapshot::Era;
use polyfs_schema::volume::space::SpaceStatus;

use super::cluster::Cluster;
use super::feature::Feature;
use super::model::Edit;
use super::scripted;
use super::workload::{INLINE, SEALABLE, Workload};

const PAGE: u32 = 4096;
/// Covers the expiry of temporary snapshots, their sweep, and a measurement.
const PATIENCE: Duration = Duration::from_secs(60);

/// Waits until the master's figures agree with the regions, and returns them.
pub(super) async fn check(cluster: &Cluster) -> SpaceStatus {
    let deadline = cluster.world().now() + PATIENCE;
    loop {
        let status = cluster.admin.space().await;
        match mismatch(cluster, &status).await {
            Some(_) if cluster.world().now() < deadline => cluster.sleep_ms(2_000).await,
            Some(what) => {
                cluster
                    .journal
                    .violation(format!("space is misattributed: {what}: {status:?}"));
                return status;
            }
            None => return status,
        }
    }
}

async fn mismatch(cluster: &Cluster, status: &SpaceStatus) -> Option<String> {
    if status.unmeasured_regions > 0 {
        return Some("regions are missing".into());
    }
    for (id, space) in &status.volumes {
        let snapshots = cluster.admin.snapshots(*id).await;
        let eras = Vec::from_iter(
            snapshots
                .iter()
                .filter(|it| !it.is_temporary)
                .map(|it| it.id.era),
        );
        let files: u64 = cluster.collect(|state| file_sizes(state, *id)).iter().sum();
        let old = cluster.collect(|state| old_sizes(state, *id, &eras));
        let least: u64 = old.iter().filter(|it| it.1).map(|it| it.0).sum();
        let bounds = least..=old.iter().map(|it| it.0).sum();
        if space.file_bytes != files || !bounds.contains(&space.snapshot_bytes) {
            return Some(format!(
                "{id:?} has {files} in files, and {bounds:?} in snapshots"
            ));
        }
    }
    None
}

fn records(state: &dyn KvRead, kind: Kind) -> Result<Vec<Pair>, KvError> {
    let (from, to) = key::all_of(kind);
    state.scan(&from, &to, usize::MAX)
}

fn chunks(state: &dyn KvRead, volume: VolumeId) -> Result<BTreeSet<ChunkName>, KvError> {
    let mut all = BTreeSet::new();
    for kind in [Kind::Chunk, Kind::OldChunk, Kind::Block] {
        all.extend(
            records(state, kind)?
                .iter()
                .filter_map(|it| key::chunk_name(&it.0)),
        );
    }
    all.retain(|it| it.volume() == volume);
    Ok(all)
}

fn file_sizes(state: &dyn KvRead, volume: VolumeId) -> Result<Vec<u64>, KvError> {
    let mut sizes = Vec::new();
    for chunk in chunks(state, volume)? {
        sizes.extend(
            state
                .stored_pages(&chunk)?
                .map(|it| u64::from(it.count() * PAGE)),
        );
        let block = sealed::block(state, &chunk)?.filter(|it| it.deleted.is_none());
        sizes.extend(
            block
                .and_then(|it| it.layout)
                .map(|it| u64::from(it.length)),
        );
    }
    for (key, value) in records(state, Kind::Inline)? {
        if volume_of(state, Ino(key::number(&key, 0).expect("it names an inode")))? == Some(volume)
        {
            sizes.push((key.len() + value.len()) as u64);
        }
    }
    Ok(sizes)
}

/// The size of each old item that these snapshots may read, and whether it must count. A page of zeros may be a hole.
fn old_sizes(
    state: &dyn KvRead,
    volume: VolumeId,
    eras: &[Era],
) -> Result<Vec<(u64, bool)>, KvError> {
    let metadata = state.scan(&[0x50], &[0x60], usize::MAX)?.into_iter();
    let mut sizes =
        Vec::from_iter(metadata.map(|(key, value)| ((key.len() + value.len()) as u64, false)));
    for chunk in chunks(state, volume)? {
        let (mut block, mut read) = (
            sealed::block(state, &chunk)?.unwrap_or_default(),
            BTreeSet::new(),
        );
        for era in eras {
            for (pages, old) in old_pages::locate(state, *era, &chunk)?.unwrap_or_default() {
                if let Some(old) = old {
                    read.extend(pages.map(|page| (old, page)));
                } else if block.deleted > Some(*era) {
                    sizes.extend(block.layout.take().map(|it| (u64::from(it.length), true)));
                }
            }
        }
        for (old, page) in read {
            let bytes = state.read_old_pages(&old, u32::from(page) * PAGE, PAGE)?;
            sizes.push((
                PAGE.into(),
                bytes.is_some_and(|it| it[..] != [0; PAGE as usize]),
            ));
        }
    }
    Ok(sizes)
}

/// Follows two sealed blocks from files to a snapshot, a clone and a removed volume.
async fn pass_blocks_on(workload: &mut Workload) {
    let cluster = Rc::clone(&workload.cluster);
    let blocks = async || {
        let status = check(&cluster).await;
        [
            status.file_bytes,
            status.snapshot_bytes,
            status.clone_origin_bytes,
            status.deleted_volume_bytes,
        ]
        .map(|bytes| bytes / SEALABLE.start as u64)
    };
    let (volume, mut files) = (
        workload.create_volume("data", false, false).await,
        Vec::new(),
    );
    for size in [SEALABLE, SEALABLE, INLINE] {
        let (file, edits) = workload.draw_file(volume, size);
        workload.save(volume, (file, edits)).await;
        files.push(file);
    }
    assert!(
        cluster
            .soon(30, || cluster.sealed_blocks().len() == 2)
            .await
    );
    cluster.admin.create_snapshot(volume, "s").await;
    cluster
        .admin
        .clone_volume("data", Some("s"), "copy", None)
        .await;
    assert_eq!(blocks().await, [2, 0, 0, 0]);

    let deleted = || {
        cluster
            .sealed_blocks()
            .iter()
            .filter(|it| it.1.deleted.is_some())
            .count()
    };
    workload.save(volume, (files[0], vec![Edit::Delete])).await;
    workload.unmount_all().await;
    assert!(cluster.soon(30, || deleted() == 1).await);
    assert_eq!(blocks().await, [1, 1, 0, 0]);
    cluster.admin.remove_volume("data").await;
    assert_eq!(blocks().await, [0, 0, 1, 1]);
    cluster.admin.purge(volume).await;
    assert!(cluster.soon(30, || deleted() == 2).await);
    cluster.sleep_ms(10_000).await;
    assert_eq!(blocks().await, [0, 0, 2, 0]);
    cluster.admin.remove_volume("copy").await;
    assert_eq!(blocks().await, [0, 0, 0, 2]);
}

#[test]
fn a_sealed_block_counts_once_for_whatever_keeps_it() {
    scripted::check(&[Feature::Sealing], 4, |workload| {
        Box::pin(pass_blocks_on(workload))
    });
}
