//! `polyfs volume release`, and the release that an agent's host makes by itself.

use polyfs_access::volume::{self, occupants};
use polyfs_schema::volume::{ReleaseScope, VolumeError};
use polyfs_supervisor::local_host::LocalHost;
use serde_json::{Value, json};

use super::{Settings, to_row};
use crate::cluster::ClusterAccess;
use crate::terminal::outcome::failure;

/// Returns the result as JSON and as text.
pub(super) async fn run(access: &ClusterAccess, name: &str) -> anyhow::Result<(Value, String)> {
    let found = volume::find(access, name).await?;
    let (released, after) = occupants::release(access, &found).await?;
    let (name, released) = (&found.record.name, Vec::from_iter(released));
    let (hosts, others) = (released.join(", "), after.mounts.join(", "));
    let text = match (released.is_empty(), after.mounts.is_empty()) {
        (true, true) => format!("volume {name} is not mounted"),
        (true, false) => {
            let text = format!(
                "nothing was released: the mounts of volume {name} on {others} are alive; unmount it there, and stop any mirror of it"
            );
            return Err(failure("mounted", text));
        }
        (false, true) => format!("released the mounts of volume {name} on {hosts}"),
        (false, false) => format!(
            "released the dead mounts of volume {name} on {hosts}; it is still mounted on {others}"
        ),
    };
    let row = to_row(&after, &Settings::fetch(access).await?);
    let json = json!({ "done": true, "volume": row, "released": released });
    Ok((json, text))
}

/// Releases absent mounts if this host has an agent, because agents replace mounts without an operator.
pub(super) async fn on_agent_host(
    access: &ClusterAccess,
    name: &str,
    scope: ReleaseScope,
) -> Result<(), VolumeError> {
    if LocalHost::detect().is_none() {
        return Ok(());
    }
    let id = match volume::find(access, name).await {
        Ok(found) if !found.mounts.is_empty() => found.id,
        Ok(_) | Err(VolumeError::NotFound(_)) => return Ok(()),
        Err(error) => return Err(error),
    };
    match occupants::release_expired(access, id, scope).await {
        Ok(_) | Err(VolumeError::ReleaseUnsupported) => Ok(()),
        Err(error) => Err(error),
    }
}
