//! The volume commands, for the command line and the Docker plugin.
//!
//! Each retries through a failover and is safe to cancel. A change first resolves the name to an ID and a revision,
//! so that a retry cannot hit a newer volume of the same name.

use std::collections::BTreeMap;
use std::time::Duration;

use polyfs_master::operator::{Answer, Request};
use polyfs_master::settings::{DEFAULT_METADATA, DEFERRED, REPLICATED};
use polyfs_master::volume::VOLUMES_MAX;
use polyfs_net::runtime::Runtime;
use polyfs_schema::ids::VolumeId;
use polyfs_schema::level::Level;
use polyfs_schema::limits::SESSION_RENEWAL;
use polyfs_schema::master_rpc::{MasterReply, MasterRequest};
use polyfs_schema::place::Salt;
use polyfs_schema::pool::{Policy, PolicyError};
use polyfs_schema::volume::claim::is_claim_name;
use polyfs_schema::volume::{
    Phase, Quota, Setting, SettingChoices, VolumeChange, VolumeEntry, VolumeError, VolumeInfo,
    VolumeOptions, VolumeReply, VolumeRequest, VolumeSettings, check_name,
};

use super::{IDLE_REPORT_INTERVAL, REPORT_INTERVAL};
use crate::Access;

/// Covers an election, and the new master's wait for usage reports.
const TIMEOUT: Duration = Duration::from_secs(12);
/// How long the creation of an encrypted volume waits for the metadata to leave the plain nodes.
const METADATA_MOVE_TIMEOUT: Duration = Duration::from_secs(120);
const METADATA_MOVE_POLL: Duration = Duration::from_millis(500);

/// Lists all volumes, removed ones included, oldest first.
///
/// # Errors
/// When the cluster is unavailable.
pub async fn list<R: Runtime>(access: &Access<R>) -> Result<Vec<VolumeInfo>, VolumeError> {
    list_with(|next| request(access, next)).await
}

/// A full list may omit removed volumes, so it is read again in pages.
async fn list_with<F: Future<Output = Result<VolumeReply, VolumeError>>>(
    mut ask: impl FnMut(VolumeRequest) -> F,
) -> Result<Vec<VolumeInfo>, VolumeError> {
    let listed = volumes_in(ask(VolumeRequest::List).await?)?;
    if listed.len() < VOLUMES_MAX {
        return Ok(listed);
    }
    let mut all: Vec<VolumeInfo> = Vec::new();
    loop {
        let after = all.last().map_or(VolumeId(0), |it| it.id);
        let page = volumes_in(ask(VolumeRequest::Page(after)).await?)?;
        if page.is_empty() {
            return Ok(all);
        }
        all.extend(page);
    }
}

/// Looks up the volume that holds a name, or the claim `NAMESPACE/CLAIM`.
///
/// # Errors
/// As [`list`], and when there is none.
pub async fn find<R: Runtime>(access: &Access<R>, name: &str) -> Result<VolumeInfo, VolumeError> {
    let found = named(access, name)
        .await?
        .into_iter()
        .find(VolumeInfo::is_live);
    found.ok_or_else(|| VolumeError::NotFound(name.into()))
}

/// As [`find`], but a label finds a removed volume that still has its data and snapshots.
///
/// # Errors
/// As [`find`].
pub async fn find_retained<R: Runtime>(
    access: &Access<R>,
    name: &str,
) -> Result<VolumeInfo, VolumeError> {
    let mut all = named(access, name).await?.into_iter();
    let found = all.find(|it| it.is_live() || name.contains("+removed-"));
    found.ok_or_else(|| VolumeError::NotFound(name.into()))
}

/// Creates a volume unless it exists, and waits until it can be mounted.
///
/// # Errors
/// As [`list`], and when the name is invalid or an existing volume contradicts the options.
pub async fn create<R: Runtime>(
    access: &Access<R>,
    name: &str,
    options: &VolumeOptions,
) -> Result<VolumeInfo, VolumeError> {
    create_with(access, name, options, &[]).await
}

/// [`create`] with settings turned on or off. Unless they choose a metadata mode, a new exclusive volume defers metadata, and
/// any other follows the cluster's `default_metadata`. An existing
/// volume keeps its settings.
///
/// # Errors
/// As [`create`].
pub async fn create_with<R: Runtime>(
    access: &Access<R>,
    name: &str,
    options: &VolumeOptions,
    choices: &[(Setting, bool)],
) -> Result<VolumeInfo, VolumeError> {
    let choices = SettingChoices::new(choices, None);
    create_any(access, name, options, &choices, None).await
}

pub(super) async fn create_any<R: Runtime>(
    access: &Access<R>,
    name: &str,
    options: &VolumeOptions,
    choices: &SettingChoices,
    policy: Option<&Policy>,
) -> Result<VolumeInfo, VolumeError> {
    check_name(name)?;
    let (quota, root) = (
        options.quota(),
        options.root(Salt(access.runtime().random())),
    );
    let entry = |settings: VolumeSettings| match policy.cloned() {
        Some(policy) => VolumeEntry::CreateWithPolicy {
            name: name.into(),
            quota,
            root,
            settings,
            policy,
        },
        None if settings == VolumeSettings::default() => VolumeEntry::Create {
            name: name.into(),
            quota,
            root,
        },
        None => VolumeEntry::CreateWith {
            name: name.into(),
            quota,
            root,
            settings,
        },
    };
    let settings = initial_settings(access, choices).await?;
    let deadline = access.runtime().now().mono + METADATA_MOVE_TIMEOUT;
    let volume = loop {
        match propose(access, entry(settings)).await {
            Err(VolumeError::Policy(PolicyError::MetadataMoving))
                if access.runtime().now().mono < deadline =>
            {
                access.runtime().sleep(METADATA_MOVE_POLL).await
            }
            created => break created?,
        }
    };
    if !volume.is_live() {
        return Err(VolumeError::Conflict(name.into()));
    }
    if !options.matches(&volume.record)
        || changed_settings(access, volume.id, choices)
            .await?
            .is_some()
    {
        return Err(VolumeError::Exists(name.into()));
    }
    Ok(volume)
}

async fn initial_settings<R: Runtime>(
    access: &Access<R>,
    choices: &SettingChoices,
) -> Result<VolumeSettings, VolumeError> {
    let chosen = choices.over(VolumeSettings::default());
    if choices
        .switches
        .iter()
        .any(|(setting, _)| *setting == Setting::DeferredMetadata)
    {
        return Ok(chosen);
    }
    let mode = match chosen.has(Setting::Exclusive) {
        true => Some(Setting::DeferredMetadata),
        false => default_mode(access).await?,
    };
    Ok(mode.map_or(chosen, |it| chosen.with(it, true)))
}

/// The setting for the cluster's `default_metadata`, unless that is durable.
async fn default_mode<R: Runtime>(access: &Access<R>) -> Result<Option<Setting>, VolumeError> {
    let now = || access.runtime().now().mono;
    let deadline = now() + TIMEOUT;
    while now() < deadline {
        match access
            .ask_master(MasterRequest::Operator(Request::Settings))
            .await
        {
            Some(MasterReply::Operator(Answer::Settings(lines))) => {
                let line = lines.iter().find(|it| it.name == DEFAULT_METADATA);
                return Ok(match line.map(|it| it.value.as_str()) {
                    Some(DEFERRED) => Some(Setting::DeferredMetadata),
                    Some(REPLICATED) => Some(Setting::ReplicatedMetadata),
                    Some(_) | None => None,
                });
            }
            Some(_) => break,
            None => {}
        }
    }
    Err(VolumeError::Unavailable)
}

/// The settings of all volumes. A missing volume has the defaults.
///
/// # Errors
/// When the cluster is unavailable.
pub async fn settings<R: Runtime>(
    access: &Access<R>,
) -> Result<BTreeMap<VolumeId, VolumeSettings>, VolumeError> {
    match request(access, VolumeRequest::Settings(None)).await {
        Ok(VolumeReply::Settings(all)) => Ok(all),
        _ => Err(VolumeError::Unavailable),
    }
}

/// The host of the writable mount of each exclusive volume that has one.
///
/// # Errors
/// When the cluster is unavailable.
pub async fn writers<R: Runtime>(
    access: &Access<R>,
) -> Result<BTreeMap<VolumeId, String>, VolumeError> {
    match request(access, VolumeRequest::Writers).await {
        Ok(VolumeReply::Writers(all)) => Ok(all),
        _ => Err(VolumeError::Unavailable),
    }
}

/// When the last mount of each volume ended. Below feature level 11, that is unknown.
///
/// # Errors
/// When the cluster is unavailable.
pub async fn last_uses<R: Runtime>(
    access: &Access<R>,
) -> Result<BTreeMap<VolumeId, polyfs_schema::time::Timestamp>, VolumeError> {
    if access.links().gate().level() < Some(VolumeRequest::LastUses.level()) {
        return Ok(BTreeMap::new());
    }
    match request(access, VolumeRequest::LastUses).await {
        Ok(VolumeReply::LastUses(all)) => Ok(all),
        _ => Err(VolumeError::Unavailable),
    }
}

/// A volume's settings after these choices, if they change anything.
async fn changed_settings<R: Runtime>(
    access: &Access<R>,
    id: VolumeId,
    choices: &SettingChoices,
) -> Result<Option<VolumeSettings>, VolumeError> {
    if *choices == SettingChoices::default() {
        return Ok(None);
    }
    let old = settings(access).await?.remove(&id).unwrap_or_default();
    Ok(Some(choices.over(old)).filter(|new| *new != old))
}

/// Turns settings on or off, and waits as long as healthy mounts need to follow.
///
/// # Errors
/// As [`set_quota`], and when a volume with several writable mounts is made exclusive.
pub async fn configure<R: Runtime>(
    access: &Access<R>,
    volume: &VolumeInfo,
    choices: &[(Setting, bool)],
) -> Result<VolumeInfo, VolumeError> {
    change_settings(access, volume, &SettingChoices::new(choices, None)).await
}

/// [`configure`], which can also change the timeout.
///
/// # Errors
/// As [`configure`].
pub async fn change_settings<R: Runtime>(
    access: &Access<R>,
    volume: &VolumeInfo,
    choices: &SettingChoices,
) -> Result<VolumeInfo, VolumeError> {
    let Some(new) = changed_settings(access, volume.id, choices).await? else {
        return Ok(volume.clone());
    };
    let changed = change(access, volume, VolumeChange::Configure(new)).await?;
    if !changed.mounts.is_empty() {
        access.runtime().sleep(SESSION_RENEWAL * 3 / 2).await;
    }
    Ok(changed)
}

/// Replaces a volume's quota, and waits as long as healthy nodes need to receive it.
///
/// # Errors
/// As [`list`], and when the volume has changed since it was read.
pub async fn set_quota<R: Runtime>(
    access: &Access<R>,
    volume: &VolumeInfo,
    quota: Quota,
) -> Result<VolumeInfo, VolumeError> {
    let changed = change(access, volume, VolumeChange::SetQuota(quota)).await?;
    let interval = match volume.record.quota.is_limited() {
        true => REPORT_INTERVAL,
        false => IDLE_REPORT_INTERVAL,
    };
    access.runtime().sleep(interval + REPORT_INTERVAL).await;
    Ok(changed)
}

/// Removes a volume; `now` purges it without the retention period. If no volume holds the name, the command applies to
/// the last one that held it. Older ones are named by their labels.
///
/// # Errors
/// As [`find`], and when the volume is mounted or is `default`.
pub async fn remove<R: Runtime>(
    access: &Access<R>,
    name: &str,
    now: bool,
) -> Result<VolumeInfo, VolumeError> {
    let all = named(access, name).await?;
    // The volumes of a claim's earlier lives have other names, so none of them is marked as superseded.
    if now && all.len() > 1 && is_claim_name(name) {
        return Err(ambiguous(name, all.iter()));
    }
    let volume = all.into_iter().max_by_key(|it| {
        (
            it.is_live(),
            !it.record.is_superseded,
            it.record.phase.purge_at(),
        )
    });
    let mut volume = volume.ok_or_else(|| VolumeError::NotFound(name.into()))?;
    // Repeating the purge of a newer volume must not destroy an older one.
    if now
        && volume.record.is_superseded
        && volume.record.name == name
        && volume.record.phase != Phase::Purging
    {
        return Err(VolumeError::Superseded(volume.record.label(volume.id)));
    }
    let wanted = if now {
        VolumeChange::Purge
    } else {
        VolumeChange::Remove
    };
    match change(access, &volume, wanted).await {
        // The purge finished before the retry arrived.
        Err(VolumeError::NotFound(_)) => {
            volume.record.phase = Phase::Purging;
            Ok(volume)
        }
        result => result,
    }
}

/// Restores the last volume removed under `name`, as `new_name`. If that is a claim, the volume keeps its name.
///
/// # Errors
/// As [`find`], and when the new name is taken or the purge has begun.
pub async fn restore<R: Runtime>(
    access: &Access<R>,
    name: &str,
    new_name: &str,
) -> Result<VolumeInfo, VolumeError> {
    let all = named(access, name).await?.into_iter();
    // A live volume counts, so that the command can be repeated, but it is never renamed.
    let candidates = all.filter(|it| !it.is_live() || name == new_name);
    let volume = candidates.max_by_key(|it| {
        // The last holder of the name comes first, whatever the clock said at each removal.
        let removal = it
            .record
            .phase
            .purge_at()
            .map(|at| (!it.record.is_superseded, at));
        (removal, !it.is_live())
    });
    let volume = volume.ok_or_else(|| VolumeError::NotFound(format!("{name} to restore")))?;
    let new_name = match is_claim_name(new_name) {
        true => volume.record.name.as_str(),
        false => new_name,
    };
    change(access, &volume, VolumeChange::Restore(new_name.into())).await
}

/// Renames an unmounted volume.
///
/// # Errors
/// As [`set_quota`], and when the volume is mounted or is `default`, or the name is taken.
pub async fn rename<R: Runtime>(
    access: &Access<R>,
    volume: &VolumeInfo,
    name: &str,
) -> Result<VolumeInfo, VolumeError> {
    change(access, volume, VolumeChange::Restore(name.into())).await
}

async fn named<R: Runtime>(access: &Access<R>, name: &str) -> Result<Vec<VolumeInfo>, VolumeError> {
    if name.contains('+') {
        let mut all = list(access).await?;
        all.retain(|it| it.record.label(it.id) == name);
        return Ok(all);
    }
    if !is_claim_name(name) {
        check_name(name)?;
    }
    let all = volumes_in(request(access, VolumeRequest::Find(name.into())).await?)?;
    let live = all.iter().filter(|it| it.is_live());
    if live.clone().count() > 1 {
        return Err(ambiguous(name, live));
    }
    Ok(all)
}

fn ambiguous<'a>(claim: &str, volumes: impl Iterator<Item = &'a VolumeInfo>) -> VolumeError {
    let labels = volumes.map(|it| it.record.label(it.id));
    VolumeError::AmbiguousClaim(claim.into(), labels.collect())
}

fn volumes_in(reply: VolumeReply) -> Result<Vec<VolumeInfo>, VolumeError> {
    match reply {
        VolumeReply::Volumes(volumes) => Ok(volumes),
        _ => Err(VolumeError::Unavailable),
    }
}

pub(super) async fn change<R: Runtime>(
    access: &Access<R>,
    volume: &VolumeInfo,
    change: VolumeChange,
) -> Result<VolumeInfo, VolumeError> {
    let (id, revision) = (volume.id, volume.record.revision);
    propose(
        access,
        VolumeEntry::Change {
            id,
            revision,
            change,
        },
    )
    .await
}

async fn propose<R: Runtime>(
    access: &Access<R>,
    entry: VolumeEntry,
) -> Result<VolumeInfo, VolumeError> {
    match request(access, VolumeRequest::Propose(entry)).await? {
        VolumeReply::Changed(result) => result,
        _ => Err(VolumeError::Unavailable),
    }
}

pub(super) async fn request<R: Runtime>(
    access: &Access<R>,
    request: VolumeRequest,
) -> Result<VolumeReply, VolumeError> {
    let now = || access.runtime().now().mono;
    let deadline = now() + TIMEOUT;
    // An older master cannot decode the request, and the level known here may be out of date.
    let mut is_supported = access.links().gate().level().unwrap_or(Level::BASE) >= request.level();
    while now() < deadline {
        let next = match is_supported {
            true => MasterRequest::Operator(Request::Volume(request.clone())),
            false => MasterRequest::Status,
        };
        match access.ask_master(next).await {
            Some(MasterReply::Operator(Answer::Volume(reply))) => return Ok(reply),
            Some(MasterReply::Status(status)) if status.level.current < request.level() => {
                return Err(match request {
                    VolumeRequest::Release(..) => VolumeError::ReleaseUnsupported,
                    _ => VolumeError::Unsupported,
                });
            }
            Some(MasterReply::Status(_)) => is_supported = true,
            Some(_) => break,
            None => {}
        }
    }
    Err(VolumeError::Unavailable)
}

#[cfg(test)]
mod tests {
    use futures::FutureExt as _;
    use polyfs_master::volume::{Catalog, listing};
    use polyfs_schema::time::Timestamp;
    use polyfs_schema::volume::{Usage, VolumeRecord};

    use super::*;

    /// Lists `default` and the `removed` volumes. Returns the numbers of volumes and of requests.
    fn count(
        removed: usize,
        page_error: Option<&VolumeError>,
    ) -> Result<(usize, usize), VolumeError> {
        let (mut catalog, mut requests) = (Catalog::default(), 0);
        let mut record = VolumeRecord::plain("db".into());
        record.phase = Phase::Removed {
            purge_at: Timestamp::default(),
        };
        for id in (2..).take(removed) {
            catalog.insert(VolumeId(id), record.clone());
        }
        let ask = |next: VolumeRequest| {
            requests += 1;
            let rows = match (next, page_error) {
                (VolumeRequest::Page(_), Some(error)) => {
                    return std::future::ready(Err(error.clone()));
                }
                (VolumeRequest::Page(after), None) => listing::page(&catalog, after),
                _ => listing::matching(&catalog, None),
            };
            let rows = rows.into_iter().map(|(id, record)| VolumeInfo {
                id,
                record: record.clone(),
                usage: Usage::default(),
                mounts: Vec::new(),
            });
            std::future::ready(Ok(VolumeReply::Volumes(rows.collect())))
        };
        let all = list_with(ask).now_or_never().unwrap()?;
        assert!(all.is_sorted_by(|a, b| a.id < b.id));
        Ok((all.len(), requests))
    }

    #[test]
    fn only_a_full_list_is_read_in_pages() {
        assert_eq!(count(VOLUMES_MAX - 2, None), Ok((VOLUMES_MAX - 1, 1)));
        assert_eq!(count(VOLUMES_MAX - 1, None), Ok((VOLUMES_MAX, 18)));
        assert_eq!(count(VOLUMES_MAX, None), Ok((VOLUMES_MAX + 1, 19)));
        let down = VolumeError::Unavailable;
        assert_eq!(count(VOLUMES_MAX, Some(&down)), Err(down));
    }
}
