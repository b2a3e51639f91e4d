//! Keeps `.snapshots` open on the volumes whose StorageClass asks for that. The raise to feature level 11 restricts it on
//! all others, and the master knows nothing of classes.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use anyhow::Result;
use polyfs_schema::volume::declaration::opens_snapshot_dir;
use polyfs_supervisor::host_dir::HostDir;
use polyfs_supervisor::volumes;

use crate::api::{Api, Kind};
use crate::cache::Cache;
use crate::objects::{StorageClass, Volume};

const SCAN_INTERVAL: Duration = Duration::from_secs(1);
const RETRY_PAUSE: Duration = Duration::from_secs(10);

/// Handles each PersistentVolume once. Never returns.
pub(crate) async fn run(api: &Api, dir: &HostDir, all: &Cache<Volume>) {
    let mut done = BTreeSet::new();
    loop {
        tokio::time::sleep(SCAN_INTERVAL).await;
        let (mut classes, mut has_failed) = (BTreeMap::new(), false);
        for volume in all.filter(|it| it.handle().is_some() && !done.contains(&it.metadata.name)) {
            match keep(api, dir, &volume, &mut classes).await {
                Ok(()) => drop(done.insert(volume.metadata.name)),
                Err(error) => {
                    tracing::info!(volume = volume.metadata.name, %error, "cannot apply the class's snapshot-dir yet");
                    has_failed = true;
                }
            }
        }
        if has_failed {
            tokio::time::sleep(RETRY_PAUSE).await;
        }
    }
}

/// `classes` caches whether each class opens the directory.
async fn keep(
    api: &Api,
    dir: &HostDir,
    volume: &Volume,
    classes: &mut BTreeMap<String, bool>,
) -> Result<()> {
    let name = &volume.spec.storage_class_name;
    if !name.is_empty() && !classes.contains_key(name) {
        let class = api.get::<StorageClass>(Kind::CLASS, "", name).await?;
        classes.insert(
            name.clone(),
            class.is_some_and(|it| opens_snapshot_dir(&it.parameters)),
        );
    }
    if classes.get(name) == Some(&true) {
        volumes::keep_snapshot_dir(dir, &volume.spec.csi.volume_handle).await?;
    }
    Ok(())
}
