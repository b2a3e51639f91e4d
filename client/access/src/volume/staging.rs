//! Fills a new volume under a temporary name, and gives it its real name once it is complete.
//!
//! A volume in the phase `Creating` admits no session, so a staged volume is an ordinary one that is known by its name.
//! The writer's session protects it from [`discard_abandoned`], and must stay open until [`publish`] has returned.

use std::time::Duration;

use polyfs_master::volume::staged::{INFIX, staged_for};
use polyfs_net::runtime::Runtime;
use polyfs_schema::limits::SESSION_TERM;
use polyfs_schema::volume::{
    Phase, Setting, VolumeChange, VolumeError, VolumeInfo, VolumeOptions, VolumeRecord, check_name,
};

use super::admin;
use crate::Access;

/// The session of a killed writer ends within this time.
const EXPIRY_TIMEOUT: Duration = SESSION_TERM.saturating_mul(2);
const POLL_INTERVAL: Duration = Duration::from_millis(500);

/// As much of a name as leaves space for a suffix.
fn stem(name: &str) -> String {
    format!("{name:.200}")
}

/// The phase to show to users, for whom a staged volume is still being created.
#[must_use]
pub fn shown_phase(record: &VolumeRecord) -> Phase {
    staged_for(record).map_or(record.phase, |_| Phase::Creating)
}

/// The name of a staged volume for `name`. A writer that can resume derives `nonce` from its source.
#[must_use]
pub fn staged_name(name: &str, nonce: u64) -> String {
    format!("{}{INFIX}{nonce:016x}", stem(name))
}

/// Creates a staged volume for `name`.
///
/// # Errors
/// As [`super::create_with`].
pub async fn create<R: Runtime>(
    access: &Access<R>,
    name: &str,
    options: &VolumeOptions,
    choices: &[(Setting, bool)],
) -> Result<VolumeInfo, VolumeError> {
    check_name(name)?;
    let staged = staged_name(name, access.runtime().random());
    admin::create_with(access, &staged, options, choices).await
}

/// Purges the staged volumes that earlier writers of `name` have left. Calls `on_wait` if one still has a session.
///
/// # Errors
/// [`VolumeError::Exists`] if `name` is in use, and [`VolumeError::Mounted`] if another writer is running.
pub async fn discard_abandoned<R: Runtime>(
    access: &Access<R>,
    name: &str,
    on_wait: &(dyn Fn(&VolumeInfo) + Sync),
) -> Result<(), VolumeError> {
    discard_others(access, name, None, on_wait).await
}

/// [`discard_abandoned`], which spares the staged volume named `kept`.
///
/// # Errors
/// As [`discard_abandoned`].
pub async fn discard_others<R: Runtime>(
    access: &Access<R>,
    name: &str,
    kept: Option<&str>,
    on_wait: &(dyn Fn(&VolumeInfo) + Sync),
) -> Result<(), VolumeError> {
    let stem = stem(name);
    for volume in admin::list(access).await? {
        if staged_for(&volume.record) == Some(&stem) && kept != Some(&volume.record.name) {
            if !volume.mounts.is_empty() {
                on_wait(&volume);
            }
            discard(access, &volume).await?;
        }
    }
    match admin::find(access, name).await {
        Ok(_) => Err(VolumeError::Exists(name.into())),
        Err(VolumeError::NotFound(_)) => Ok(()),
        Err(error) => Err(error),
    }
}

/// Purges a staged volume once its session has ended, unless it has been published.
///
/// # Errors
/// When the cluster is unavailable, or the session stays open.
pub async fn discard<R: Runtime>(
    access: &Access<R>,
    staged: &VolumeInfo,
) -> Result<(), VolumeError> {
    let now = || access.runtime().now().mono;
    let deadline = now() + EXPIRY_TIMEOUT;
    loop {
        match admin::remove(access, &staged.record.name, true).await {
            Ok(_) | Err(VolumeError::NotFound(_)) => return Ok(()),
            Err(VolumeError::Mounted { .. } | VolumeError::Conflict(_)) if now() < deadline => {}
            Err(error) => return Err(error),
        }
        access.runtime().sleep(POLL_INTERVAL).await;
    }
}

/// Renames a staged volume, in one step.
///
/// # Errors
/// [`VolumeError::NameTaken`] if `name` is in use; otherwise as [`super::find`].
pub async fn publish<R: Runtime>(
    access: &Access<R>,
    staged: &VolumeInfo,
    name: &str,
) -> Result<VolumeInfo, VolumeError> {
    let current = admin::find(access, &staged.record.name).await?;
    if current.id != staged.id {
        return Err(VolumeError::Conflict(current.record.name));
    }
    // Restoring a volume that was never removed only changes its name.
    admin::change(access, &current, VolumeChange::Restore(name.into())).await
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_live_volumes_with_a_generated_name_are_staged() {
        let mut record = VolumeRecord::plain("db.importing-0123456789abcdef".into());
        assert_eq!(staged_for(&record), Some("db"));
        assert_eq!(shown_phase(&record), Phase::Creating);
        record.phase = Phase::Purging;
        assert_eq!(shown_phase(&record), Phase::Purging);
        for name in ["db", "db.importing-1", "db.importing-yesterday-backup"] {
            assert_eq!(staged_for(&VolumeRecord::plain(name.into())), None);
        }
    }
}
