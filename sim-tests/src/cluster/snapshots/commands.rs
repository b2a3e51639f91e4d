//! The workload's admin commands, repeated as an operator would while the cluster is unavailable.

use std::time::Duration;

use polyfs_access::Access;
use polyfs_access::snapshot as admin;
use polyfs_access::volume;
use polyfs_access::volume::clones::{self, CloneError};
use polyfs_model::snapshots::Command;
use polyfs_net::Runtime as _;
use polyfs_runtime_sim::SimRuntime;
use polyfs_schema::snapshot::SnapshotError;
use polyfs_schema::volume::{ReleaseScope, Setting, VolumeError, VolumeOptions};

use crate::cluster::POLL_INTERVAL;

/// Usually enough for a sweep.
const SWEEP: Duration = Duration::from_secs(2);

pub(super) async fn execute(
    access: Access<SimRuntime>,
    name: String,
    command: Command,
    is_deferred: bool,
) {
    let (mut is_retry, removes) = (
        false,
        matches!(command, Command::Remove(_) | Command::Purge),
    );
    while let Err(error) = attempt(&access, &name, &command, is_deferred).await {
        match error {
            CloneError::Volume(VolumeError::Unavailable | VolumeError::Mounted { .. })
            | CloneError::Snapshot(
                SnapshotError::Unavailable
                | SnapshotError::Unresponsive(_)
                | SnapshotError::InUse { .. },
            )
            | CloneError::Mounted(..)
            | CloneError::Stalled(_) => is_retry = true,
            CloneError::Exists(_) | CloneError::Snapshot(SnapshotError::Exists(_)) if is_retry => {
                return;
            }
            CloneError::Volume(VolumeError::NotFound(_))
            | CloneError::Snapshot(SnapshotError::NotFound(_))
                if is_retry && removes =>
            {
                return;
            }
            _ => panic!("{command:?} of {name} failed: {error}"),
        }
        access.runtime().sleep(POLL_INTERVAL).await;
    }
}

async fn attempt(
    access: &Access<SimRuntime>,
    name: &str,
    command: &Command,
    is_deferred: bool,
) -> Result<(), CloneError> {
    match command {
        Command::Create => {
            volume::create_with(
                access,
                name,
                &VolumeOptions::default(),
                &[(Setting::DeferredMetadata, is_deferred)],
            )
            .await?;
        }
        Command::Snapshot(snapshot) => {
            drop(admin::create(access, volume::find(access, name).await?.id, snapshot).await?)
        }
        Command::Remove(snapshot) => {
            let found = admin::find(access, volume::find(access, name).await?.id, snapshot).await?;
            admin::remove(access, found.id).await?;
            access.runtime().sleep(SWEEP).await;
        }
        Command::Clone { snapshot, new } => {
            drop(clones::create(access, name, Some(snapshot), new, &|_| ()).await?)
        }
        Command::Purge => {
            // A mount that crashed keeps the volume in use.
            if let Ok(found) = volume::find(access, name).await {
                let scope = ReleaseScope::AllHosts;
                drop(volume::occupants::release_expired(access, found.id, scope).await);
            }
            let id = volume::remove(access, name, true).await?.id;
            while volume::list(access).await?.iter().any(|it| it.id == id) {
                access.runtime().sleep(POLL_INTERVAL).await;
            }
        }
    }
    Ok(())
}
