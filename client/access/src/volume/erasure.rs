//! The commands that turn erasure coding on and off for a volume, and report on it.

use std::collections::BTreeMap;
use std::time::Duration;

use polyfs_master::erasure::NODES_MIN;
use polyfs_master::status::NodeState;
use polyfs_net::runtime::Runtime;
use polyfs_schema::ids::VolumeId;
use polyfs_schema::shard_health::ErasureStatus;
use polyfs_schema::volume::{VolumeChange, VolumeError, VolumeInfo, VolumeReply, VolumeRequest};
use thiserror::Error;

use super::admin;
use crate::Access;
use crate::status::{ClusterView, look};

/// Why a volume's erasure policy cannot be set.
#[derive(Clone, Debug, PartialEq, Eq, Error)]
pub enum ErasureError {
    /// Holds the number of nodes that are neither dead nor draining.
    #[error(
        "erasure coding needs at least {min} nodes, and this cluster has {0} that are neither dead nor draining; add nodes first", min = NODES_MIN
    )]
    TooFewNodes(usize),
    /// Holds the number of storage nodes.
    #[error(
        "erasure coding needs at least {min} storage nodes, and this cluster has {0}: a witness holds no file data; add storage nodes first",
        min = NODES_MIN
    )]
    TooFewBesideWitness(usize),
    /// The volume is missing or has changed, or the cluster is unavailable.
    #[error(transparent)]
    Volume(#[from] VolumeError),
}

/// For each volume with erasure coding: how long a chunk must go without a write before it is sealed.
///
/// # Errors
/// When the cluster is unavailable.
pub async fn policies<R: Runtime>(
    access: &Access<R>,
) -> Result<BTreeMap<VolumeId, Duration>, VolumeError> {
    match admin::request(access, VolumeRequest::ErasurePolicies).await {
        Ok(VolumeReply::ErasurePolicies(all)) => Ok(all),
        _ => Err(VolumeError::Unavailable),
    }
}

/// The summary of all sealed blocks; `None` if no volume has ever had erasure coding.
///
/// # Errors
/// When the cluster is unavailable.
pub async fn status<R: Runtime>(access: &Access<R>) -> Result<Option<ErasureStatus>, VolumeError> {
    match admin::request(access, VolumeRequest::ErasureStatus).await {
        Ok(VolumeReply::ErasureStatus(status)) => Ok(status),
        _ => Err(VolumeError::Unavailable),
    }
}

/// Checks that the cluster can seal.
///
/// # Errors
/// As [`ErasureError`].
pub async fn check_cluster<R: Runtime>(access: &Access<R>) -> Result<(), ErasureError> {
    let ClusterView::Cluster(status) = look(access).await else {
        return Err(VolumeError::Unavailable.into());
    };
    let copy_only = crate::placement::copy_only_nodes(access).await;
    let copy_only = copy_only.ok_or(VolumeError::Unavailable)?;
    let witnesses = crate::placement::witnesses(access, status.level.current).await;
    let witnesses = witnesses.ok_or(VolumeError::Unavailable)?;
    let usable = status
        .nodes
        .iter()
        .filter(|it| !copy_only.contains(&it.id) && !witnesses.contains(&it.id))
        .filter(|it| !matches!(it.state, NodeState::Dead | NodeState::Draining));
    match usable.count() {
        count @ ..NODES_MIN if !witnesses.is_empty() => {
            Err(ErasureError::TooFewBesideWitness(count))
        }
        count @ ..NODES_MIN => Err(ErasureError::TooFewNodes(count)),
        _ => Ok(()),
    }
}

/// Sets a volume's policy; `None` stops sealing.
///
/// # Errors
/// As [`ErasureError`].
pub async fn set<R: Runtime>(
    access: &Access<R>,
    name: &str,
    after: Option<Duration>,
) -> Result<VolumeInfo, ErasureError> {
    let volume = admin::find(access, name).await?;
    if policies(access).await?.remove(&volume.id) == after {
        return Ok(volume);
    }
    if after.is_some() {
        check_cluster(access).await?;
    }
    Ok(admin::change(access, &volume, VolumeChange::ErasureAfter(after)).await?)
}
