//! Reads a volume's options for a backup or a copy, and applies them to the new volume.

use polyfs_access::volume::erasure::{self, ErasureError};
use polyfs_access::volume::{self, space};
use polyfs_backup::{Extras, VolumeOptions};
use polyfs_cli_support::output;
use polyfs_schema::level::Level;
use polyfs_schema::pool::Policy;
use polyfs_schema::volume::{Setting, SettingChoices, VolumeError, VolumeInfo};

use crate::cluster::ClusterAccess;

/// The settings that a new volume gets from its original.
const SETTINGS: [Setting; 7] = [
    Setting::Notify,
    Setting::NoNotify,
    Setting::DeferredMetadata,
    Setting::ReplicatedMetadata,
    Setting::Exclusive,
    Setting::SnapshotDir,
    Setting::RootSnapshotDir,
];

pub(crate) async fn read(
    access: &ClusterAccess,
    volume: &VolumeInfo,
) -> anyhow::Result<(VolumeOptions, Extras)> {
    let (id, root) = (&volume.id, volume.record.root);
    let mut options = VolumeOptions {
        quota: volume.record.quota,
        schedule: (volume::schedule::list(access).await?.remove(id)).unwrap_or_default(),
        settings: (volume::settings(access).await?.remove(id)).unwrap_or_default(),
        ..VolumeOptions::default()
    };
    let is_chosen = options.settings.has(Setting::SnapshotDir) && has_closed_snapshot_dirs(access);
    options.settings = options.settings.with(Setting::ChosenSnapshotDir, is_chosen);
    options.erasure_after = erasure::policies(access).await?.remove(id);
    let mut extras = Extras::default();
    let space = space::status(access).await?;
    extras.snapshot_limit = space.volumes.get(id).and_then(|it| it.snapshot_limit);
    (extras.uid, extras.gid, extras.mode) = (root.uid, root.gid, root.mode);
    extras.policy = volume::policy::get(access, *id).await?;
    let is_encrypted = extras.policy.as_ref().is_some_and(Policy::is_encrypted);
    options.settings = options
        .settings
        .with(Setting::HadEncryptedDisks, is_encrypted);
    extras.claim = volume::claims::of(access, *id).await?;
    Ok((options, extras))
}

fn has_closed_snapshot_dirs(access: &ClusterAccess) -> bool {
    access.links().gate().level() >= Some(Level::CLOSED_SNAPSHOT_DIRS)
}

/// An option of the volume `original` that this cluster cannot provide is a warning.
pub(crate) async fn apply(
    access: &ClusterAccess,
    restored: &VolumeInfo,
    original: &str,
    options: &VolumeOptions,
    extras: &Extras,
) -> anyhow::Result<()> {
    let name = &restored.record.name;
    match erasure::set(access, name, options.erasure_after).await {
        Err(error @ ErasureError::TooFewNodes(_)) => {
            output::notice(&format!(
                "warning: volume {original} had --erasure-after, but {error}"
            ));
        }
        result => drop(result?),
    }
    let mut current = volume::find(access, name).await?;
    if current.id != restored.id {
        return Err(VolumeError::Conflict(name.clone()).into());
    }
    let settings = match has_closed_snapshot_dirs(access)
        && !options.settings.has(Setting::ChosenSnapshotDir)
    {
        true => options.settings.with_snapshot_dir_closed(),
        false => options.settings,
    };
    let choices = SETTINGS.map(|setting| (setting, settings.has(setting)));
    let choices = SettingChoices::new(&choices, Some(options.settings.timeout()));
    current = volume::change_settings(access, &current, &choices).await?;
    if options.quota.is_limited() {
        current = volume::set_quota(access, &current, options.quota).await?;
    }
    if extras.snapshot_limit.is_some() {
        current = space::set_snapshot_limit(access, &current, extras.snapshot_limit).await?;
    }
    if !options.schedule.0.is_empty() {
        volume::schedule::set(access, &current, &options.schedule).await?;
    }
    Ok(())
}
