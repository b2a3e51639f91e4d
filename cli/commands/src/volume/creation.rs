//! Turns the flags of `polyfs volume create` and `clone` into requests.

use std::os::unix::fs::MetadataExt as _;

use polyfs_access::volume::clones::{self, CloneError, Overrides};
use polyfs_access::volume::{self, policy};
use polyfs_command_line::volume_options::{CloneVolume, Create};
use polyfs_schema::volume::{Setting, VolumeError, VolumeInfo, VolumeOptions};

use super::progress_bar;
use crate::cluster::ClusterAccess;

/// A new root belongs to the caller, as a new directory would.
pub(crate) fn owned_by_caller(mut options: VolumeOptions) -> VolumeOptions {
    let caller = std::fs::metadata("/proc/self").ok();
    options.uid = options.uid.or(caller.as_ref().map(|it| it.uid()));
    options.gid = options.gid.or(caller.as_ref().map(|it| it.gid()));
    options
}

pub(super) async fn create(
    access: &ClusterAccess,
    create: &Create,
) -> Result<VolumeInfo, CloneError> {
    let (name, mut options) = (&create.target.name, create.options());
    let flags = &create.policy;
    let mut initial = create.initial_policy();
    match volume::find(access, name).await {
        Ok(_) => initial = None,
        Err(VolumeError::NotFound(_)) => options = owned_by_caller(options),
        Err(error) => return Err(error.into()),
    }
    let choices = create.modes.choices(create.snapshots);
    let creation = async {
        let created =
            policy::create_with(access, name, &options, &choices, initial.as_ref()).await?;
        crate::volume::policy::warn(access, initial.as_ref()).await;
        match flags.is_empty()
            || flags
                .change(policy::get(access, created.id).await?)
                .is_none()
        {
            true => Ok(created),
            false => Err(VolumeError::Exists(name.clone())),
        }
    };
    let Some(wanted) = &create.modes.schedule else {
        return Ok(creation.await?);
    };
    // A cluster without schedules must refuse before the volume exists. A repeated command adds a missing one.
    let schedules = volume::schedule::list(access).await?;
    let created = creation.await?;
    if schedules.get(&created.id).is_some_and(|it| it != wanted) {
        return Err(VolumeError::Exists(name.clone()).into());
    }
    volume::schedule::set(access, &created, wanted).await
}

pub(super) async fn clone(
    access: &ClusterAccess,
    options: &CloneVolume,
) -> Result<VolumeInfo, CloneError> {
    let source = volume::find_retained(access, &options.source.0).await?;
    let snapshot = options.source.1.as_deref().or(options.snapshot.as_deref());
    let mut overrides = Overrides {
        quota: Some(options.limits.over(source.record.quota)),
        ..Overrides::default()
    };
    let choices = options.modes.choices(options.snapshots);
    (overrides.choices, overrides.timeout) = (choices.switches, choices.timeout);
    let flags = options.modes.policy(&options.policy);
    if !flags.is_empty() {
        let settings = volume::settings(access)
            .await?
            .remove(&source.id)
            .unwrap_or_default();
        overrides.policy = match policy::get(access, source.id).await? {
            Some(inherited) => Some(flags.over(inherited)),
            None => flags.for_new(
                settings
                    .with_all(&overrides.choices)
                    .has(Setting::Exclusive),
            ),
        };
    }
    overrides.schedule.clone_from(&options.modes.schedule);
    let created = clones::create_with(
        access,
        (&source, snapshot),
        &options.name,
        &overrides,
        &progress_bar(&options.common),
    )
    .await?;
    crate::volume::policy::warn(access, overrides.policy.as_ref()).await;
    Ok(created)
}
