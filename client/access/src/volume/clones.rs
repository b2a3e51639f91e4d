//! The commands that clone and restore volumes.
//!
//! The master does the copying, so a command can be cancelled. Run again, it waits for the same copy.

use std::collections::BTreeMap;
use std::time::Duration;

use polyfs_net::runtime::Runtime;
use polyfs_schema::ids::VolumeId;
use polyfs_schema::master_rpc::{MasterReply, MasterRequest};
use polyfs_schema::place::Salt;
use polyfs_schema::pool::Policy;
use polyfs_schema::schedule::Schedule;
use polyfs_schema::snapshot::SnapshotError;
use polyfs_schema::volume::{
    CloneEntry, CloneRecord, MountTimeout, NewClone, Phase, Quota, Setting, SettingChoices,
    VolumeError, VolumeInfo, VolumeReply, VolumeRequest, VolumeSettings, check_name,
};
use thiserror::Error;

use super::{admin, history};
use crate::Access;
use crate::snapshot;

const POLL_INTERVAL: Duration = Duration::from_millis(100);
/// A command stops waiting after this long without progress.
const STALL_TIMEOUT: Duration = Duration::from_secs(60);
/// The same on a full cluster. It spans several usage reports, which are the measure of progress.
const FULL_STALL_TIMEOUT: Duration = Duration::from_secs(6);

/// Why a command failed. The strings are volume names.
#[derive(Clone, Debug, PartialEq, Eq, Error)]
pub enum CloneError {
    /// A volume is missing or in use, or the cluster is unavailable.
    #[error(transparent)]
    Volume(#[from] VolumeError),
    /// The same for a snapshot.
    #[error(transparent)]
    Snapshot(#[from] SnapshotError),
    /// The clone's name is in use.
    #[error(
        "volume {0} already exists; unless an interrupted run of this command created it, choose another name"
    )]
    Exists(String),
    /// A restore found sessions on these hosts.
    #[error("volume {0} or one of its snapshots is mounted on {hosts}; unmount it there first, or release a dead mount with `polyfs volume release {0}`", hosts = .1.join(", "))]
    Mounted(String, Vec<String>),
    /// The copy has not advanced for a minute, or for 6 s on a full cluster.
    #[error(
        "the copy to volume {0} is making no progress; `polyfs status` shows whether the cluster is full or unavailable. Run this command again to keep waiting, or cancel with `polyfs volume remove {0}`"
    )]
    Stalled(String),
}

/// How far a copy is, in inodes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Progress {
    /// Those copied so far.
    pub done: u64,
    /// An estimate: those that the source has now.
    pub total: u64,
}

/// The options in which a clone differs from its source.
#[derive(Clone, Debug, Default)]
pub struct Overrides {
    /// Its limits.
    pub quota: Option<Quota>,
    /// The settings to turn on or off.
    pub choices: Vec<(Setting, bool)>,
    /// Its schedule of snapshots. The source's is not inherited.
    pub schedule: Option<Schedule>,
    /// Its policy.
    pub policy: Option<Policy>,
    /// The timeout of its mounts.
    pub timeout: Option<MountTimeout>,
}

/// Clones a snapshot, or the volume as it is now, and waits until the clone can be mounted.
///
/// # Errors
/// When the source is missing, the name is taken, or the cluster is unavailable.
pub async fn create<R: Runtime>(
    access: &Access<R>,
    source: &str,
    snapshot: Option<&str>,
    name: &str,
    progress: &(dyn Fn(Progress) + Sync),
) -> Result<VolumeInfo, CloneError> {
    let source = admin::find(access, source).await?;
    create_with(
        access,
        (&source, snapshot),
        name,
        &Overrides::default(),
        progress,
    )
    .await
}

/// [`create`] with options.
///
/// # Errors
/// As [`create`].
pub async fn create_with<R: Runtime>(
    access: &Access<R>,
    (source, snapshot): (&VolumeInfo, Option<&str>),
    name: &str,
    overrides: &Overrides,
    progress: &(dyn Fn(Progress) + Sync),
) -> Result<VolumeInfo, CloneError> {
    check_name(name)?;
    let unfinished = match admin::find(access, name).await {
        Err(VolumeError::NotFound(_)) => None,
        Err(error) => return Err(error.into()),
        Ok(existing) if existing.record.phase == Phase::Creating => {
            records(access).await?.remove(&existing.id)
        }
        Ok(_) => return Err(CloneError::Exists(name.into())),
    };
    let origin = match (snapshot, unfinished) {
        (Some(snapshot), _) => history::find(access, source, snapshot).await?.snapshot.id,
        (None, Some(record)) if record.origin.volume == source.id => {
            // An unfinished clone of a named snapshot is not a clone of the current state.
            let named = history::own(access, source).await?;
            if named.iter().any(|it| it.snapshot.id == record.origin) {
                return Err(CloneError::Exists(name.into()));
            }
            record.origin
        }
        (None, _) => snapshot::create_temporary(access, source.id).await?.id,
    };
    let settings = admin::settings(access)
        .await?
        .remove(&source.id)
        .unwrap_or_default();
    let new = NewClone {
        name: name.into(),
        origin,
        replaces: None,
        quota: overrides.quota.unwrap_or(source.record.quota),
        settings: SettingChoices::new(&overrides.choices, overrides.timeout).over(settings),
        nonce: Salt(access.runtime().random()),
    };
    copy(access, new, overrides, source.usage.files, progress).await
}

/// Replaces an unmounted volume by a clone of its snapshot. The old volume gets the name that
/// [`replaced_name`](polyfs_master::volume::replaced_name) returns.
///
/// # Errors
/// As [`create`], and when the volume is mounted.
pub async fn restore<R: Runtime>(
    access: &Access<R>,
    name: &str,
    snapshot: &str,
    progress: &(dyn Fn(Progress) + Sync),
) -> Result<VolumeInfo, CloneError> {
    let old = admin::find(access, name).await?;
    let name = old.record.name.as_str();
    let origin = history::find(access, &old, snapshot).await?.snapshot.id;
    if !old.mounts.is_empty() {
        return Err(CloneError::Mounted(name.into(), old.mounts));
    }
    let new = NewClone {
        name: format!("{name:.200}.restoring-{}-{}", origin.volume.0, origin.era.0),
        origin,
        replaces: Some(old.id),
        quota: old.record.quota,
        settings: VolumeSettings::default(),
        nonce: Salt(access.runtime().random()),
    };
    let new = copy(
        access,
        new,
        &Overrides::default(),
        old.usage.files,
        progress,
    )
    .await?
    .id;
    propose(
        access,
        CloneEntry::Replace {
            old: old.id,
            revision: old.record.revision,
            new,
        },
    )
    .await
}

/// The records of all volumes that began as clones.
///
/// # Errors
/// When the cluster is unavailable.
pub async fn records<R: Runtime>(
    access: &Access<R>,
) -> Result<BTreeMap<VolumeId, CloneRecord>, CloneError> {
    match admin::request(access, VolumeRequest::Clones).await {
        Ok(VolumeReply::Clones(all)) => Ok(all),
        _ => Err(VolumeError::Unavailable.into()),
    }
}

async fn copy<R: Runtime>(
    access: &Access<R>,
    new: NewClone,
    overrides: &Overrides,
    total: u64,
    progress: &(dyn Fn(Progress) + Sync),
) -> Result<VolumeInfo, CloneError> {
    let now = || access.runtime().now().mono;
    let name = new.name.clone();
    let entry = match overrides.policy.clone() {
        Some(policy) => CloneEntry::CreateWithPolicy(new, policy),
        None => CloneEntry::Create(new),
    };
    let created = propose(access, entry).await?;
    // The copy may outlast this command.
    if let Some(schedule) = &overrides.schedule {
        super::schedule::set(access, &created, schedule).await?;
    }
    let id = created.id;
    let (mut done, mut advanced, mut space_checked) = (0, now(), now());
    while now().since(advanced) < STALL_TIMEOUT {
        let is_copied = records(access)
            .await?
            .get(&id)
            .is_some_and(|it| it.is_copied);
        let volume = admin::find(access, &name).await?;
        if volume.id != id {
            return Err(VolumeError::Conflict(name).into());
        } else if is_copied {
            return Ok(volume);
        } else if volume.usage.files != done {
            (done, advanced) = (volume.usage.files, now());
        } else if now().since(advanced.max(space_checked)) >= FULL_STALL_TIMEOUT {
            if is_full(access).await {
                break;
            }
            space_checked = now();
        }
        progress(Progress {
            done,
            total: total.max(done),
        });
        access.runtime().sleep(POLL_INTERVAL).await;
    }
    Err(CloneError::Stalled(name))
}

/// Whether at least half of the nodes are full.
async fn is_full<R: Runtime>(access: &Access<R>) -> bool {
    let Some(MasterReply::Status(status)) = access.ask_master(MasterRequest::Status).await else {
        return false;
    };
    2 * status
        .nodes
        .iter()
        .filter(|node| node.is_nearly_full())
        .count()
        >= status.nodes.len()
}

pub(super) async fn propose<R: Runtime>(
    access: &Access<R>,
    entry: CloneEntry,
) -> Result<VolumeInfo, CloneError> {
    match admin::request(access, VolumeRequest::Clone(entry)).await? {
        VolumeReply::Changed(Err(VolumeError::Exists(name))) => Err(CloneError::Exists(name)),
        VolumeReply::Changed(Err(VolumeError::Mounted { name, hosts })) => {
            Err(CloneError::Mounted(name, hosts))
        }
        VolumeReply::Changed(result) => Ok(result?),
        _ => Err(VolumeError::Unavailable.into()),
    }
}
