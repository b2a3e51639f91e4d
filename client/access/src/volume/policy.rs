//! The commands that give volumes a policy, and change or list policies.

use std::collections::BTreeMap;

use polyfs_net::runtime::Runtime;
use polyfs_schema::ids::VolumeId;
use polyfs_schema::pool::{Policy, PoolList};
use polyfs_schema::volume::{
    Setting, SettingChoices, VolumeChange, VolumeError, VolumeInfo, VolumeOptions, VolumeReply,
    VolumeRequest,
};

use super::admin;
use crate::Access;

/// [`super::create_with`] with a policy, or with `None` for the master's choice. An existing volume keeps its own.
///
/// The shared regions meet the default policy, so a volume with that uses them if it cannot have a pool.
///
/// # Errors
/// As [`super::create_with`], and when the cluster cannot meet the policy.
pub async fn create<R: Runtime>(
    access: &Access<R>,
    name: &str,
    options: &VolumeOptions,
    choices: &[(Setting, bool)],
    policy: Option<&Policy>,
) -> Result<VolumeInfo, VolumeError> {
    let choices = SettingChoices::new(choices, None);
    create_with(access, name, options, &choices, policy).await
}

/// [`create`], which can also choose the timeout.
///
/// # Errors
/// As [`create`].
pub async fn create_with<R: Runtime>(
    access: &Access<R>,
    name: &str,
    options: &VolumeOptions,
    choices: &SettingChoices,
    policy: Option<&Policy>,
) -> Result<VolumeInfo, VolumeError> {
    match admin::create_any(access, name, options, choices, policy).await {
        Err(VolumeError::TooManyPools) if policy == Some(&Policy::default()) => {
            admin::create_any(access, name, options, choices, None).await
        }
        result => result,
    }
}

/// Replaces a volume's policy. Its data moves in the background.
///
/// # Errors
/// When the volume has no policy or has changed since it was read, or the cluster cannot meet the new one.
pub async fn set<R: Runtime>(
    access: &Access<R>,
    volume: &VolumeInfo,
    policy: Policy,
) -> Result<VolumeInfo, VolumeError> {
    admin::change(access, volume, VolumeChange::SetPolicy(policy)).await
}

/// The policies of all volumes that have one.
///
/// # Errors
/// When the cluster is unavailable.
pub async fn list<R: Runtime>(
    access: &Access<R>,
) -> Result<BTreeMap<VolumeId, Policy>, VolumeError> {
    match admin::request(access, VolumeRequest::Policies).await {
        Ok(VolumeReply::Policies(all)) => Ok(all),
        _ => Err(VolumeError::Unavailable),
    }
}

/// One volume's policy.
///
/// # Errors
/// As [`list`].
pub async fn get<R: Runtime>(
    access: &Access<R>,
    id: VolumeId,
) -> Result<Option<Policy>, VolumeError> {
    match id.pool() {
        Some(_) => Ok(list(access).await?.remove(&id)),
        None => Ok(None),
    }
}

/// The pools that exist.
///
/// # Errors
/// As [`list`].
pub async fn pools<R: Runtime>(access: &Access<R>) -> Result<PoolList, VolumeError> {
    match admin::request(access, VolumeRequest::Pools).await {
        Ok(VolumeReply::Pools(list)) => Ok(list),
        _ => Err(VolumeError::Unavailable),
    }
}
