//! `--snapshot-limit`: checks and sets it, and warns of volumes that reach it.

use std::fmt;

use polyfs_access::volume::{self, space};
use polyfs_cli_support::format::bytes;
use polyfs_command_line::volume_options::Limit;
use polyfs_schema::volume::space::VolumeSpace;
use polyfs_schema::volume::{Phase, VolumeError, VolumeInfo};

use super::status::doubled_size;
use crate::advice::{Remedy, shell_word};
use crate::cluster::ClusterAccess;

/// Refuses a limit before the volume is created. A repeated command may add a missing one.
pub(crate) async fn check(
    access: &ClusterAccess,
    name: &str,
    limit: Option<Limit>,
) -> Result<(), VolumeError> {
    let Some(Limit(wanted)) = limit else {
        return Ok(());
    };
    let status = space::status(access).await?;
    let existing = match volume::find(access, name).await {
        Ok(found) if found.record.phase == Phase::Ready => status.volumes.get(&found.id),
        Ok(_) | Err(VolumeError::NotFound(_)) => None,
        Err(error) => return Err(error),
    };
    match existing.and_then(|it| it.snapshot_limit) {
        Some(current) if Some(current) != wanted => Err(VolumeError::Exists(name.into())),
        _ => Ok(()),
    }
}

pub(crate) async fn set(
    access: &ClusterAccess,
    volume: VolumeInfo,
    limit: Option<Limit>,
) -> Result<VolumeInfo, VolumeError> {
    match limit {
        Some(Limit(bytes)) => space::set_snapshot_limit(access, &volume, bytes).await,
        None => Ok(volume),
    }
}

/// A volume whose snapshots use 90% of their limit, or have lately been removed for it.
#[derive(Clone)]
pub(crate) struct LimitWarning {
    pub(crate) volume: String,
    used: u64,
    limit: u64,
    has_trimmed: bool,
}

impl LimitWarning {
    pub(crate) fn of(volume: &str, space: &VolumeSpace) -> Option<Self> {
        let (used, limit) = (space.snapshot_bytes, space.snapshot_limit?);
        (space.has_trimmed || used >= limit - limit / 10).then(|| Self {
            volume: volume.into(),
            used,
            limit,
            has_trimmed: space.has_trimmed,
        })
    }

    pub(crate) fn remedy(&self) -> Remedy {
        let (volume, limit) = (
            shell_word(&self.volume, "VOLUME"),
            doubled_size(self.limit, self.used),
        );
        let command = format!("polyfs volume set {volume} --snapshot-limit {limit}");
        Remedy::Fixed(
            "Remove snapshots, keep fewer, or raise the limit.".into(),
            command,
        )
    }
}

impl fmt::Display for LimitWarning {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let (volume, used, limit) = (&self.volume, bytes(self.used), bytes(self.limit));
        let relation = if self.used > self.limit {
            ", above"
        } else {
            " of"
        };
        write!(
            f,
            "the snapshots of volume {volume} use {used}{relation} their limit of {limit}"
        )?;
        if self.has_trimmed {
            f.write_str(", which has removed scheduled snapshots in the last 24 hours")?;
        }
        Ok(())
    }
}
