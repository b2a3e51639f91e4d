//! Deletes this node's pods whose mount has died or was fenced, or that were fenced themselves. They would otherwise keep running and fail every call.
//!
//! Restarting their containers would not help, because kubelet publishes a volume once for each pod.

use std::collections::BTreeSet;
use std::path::Path;
use std::time::Duration;

use anyhow::Result;
use polyfs_host::mount_table::MountTable;
use polyfs_supervisor::host_dir::HostDir;
use polyfs_supervisor::mount_service;

use crate::api::Kind;
use crate::events;
use crate::pods::{LocalPods, pod_uid};

const INTERVAL: Duration = Duration::from_secs(2);

/// Never returns.
pub(crate) async fn watch(pods: &LocalPods, dir: &HostDir) {
    let (mut handled, mut has_failed) = (BTreeSet::new(), false);
    loop {
        tokio::time::sleep(INTERVAL).await;
        // While the supervisor is down, a new pod could not start either.
        let Ok(affected) = affected_pods(dir, &pods.kubelet_dir).await else {
            continue;
        };
        handled.retain(|uid| affected.contains(uid));
        if handled == affected {
            continue;
        }
        let result = replace(pods, &(&affected - &handled)).await;
        match &result {
            Ok(()) => handled = affected,
            Err(error) if !has_failed => {
                tracing::warn!("cannot delete pods with dead mounts; retrying: {error:#}");
            }
            Err(_) => {}
        }
        has_failed = result.is_err();
    }
}

/// The UIDs of the pods with a mount that the supervisor does not serve, or with a fenced container.
async fn affected_pods(dir: &HostDir, kubelet_dir: &Path) -> Result<BTreeSet<String>> {
    let published = || -> Result<BTreeSet<(String, String)>> {
        let table = MountTable::read()?;
        let entries = table.entries().iter().filter(|entry| entry.is_polyfs());
        let pods = entries.filter_map(|entry| {
            Some((
                pod_uid(kubelet_dir, &entry.point)?.into(),
                entry.device.clone(),
            ))
        });
        Ok(pods.collect())
    };
    // Only a mount that was published both before and after the response must be in it.
    let mut suspects = published()?;
    if !suspects.is_empty() {
        let state = mount_service::state(dir).await?;
        suspects.retain(|(uid, device)| {
            state.mounts.iter().all(|mount| mount.device != *device)
                || state.fenced_cgroups.iter().any(|it| is_in_pod(it, uid))
        });
    }
    if !suspects.is_empty() {
        suspects = &suspects & &published()?;
    }
    Ok(suspects.into_iter().map(|(uid, _)| uid).collect())
}

/// systemd's names have underscores in place of hyphens.
fn is_in_pod(cgroups: &str, uid: &str) -> bool {
    cgroups.replace('_', "-").contains(&format!("pod{uid}"))
}

async fn replace(pods: &LocalPods, uids: &BTreeSet<String>) -> Result<()> {
    let api = &pods.api;
    for pod in pods.list().await? {
        let metadata = &pod.metadata;
        if !uids.contains(&metadata.uid) || metadata.is_deleted() || pod.has_finished() {
            continue;
        }
        let message = if metadata.controller().is_some() {
            api.delete(Kind::POD, metadata, None).await?;
            "deleted the pod: the mount of a PolyFS volume has ended or was fenced"
        } else {
            "the mount of a PolyFS volume has ended or was fenced; delete this pod and create it again"
        };
        events::warning(api, Kind::POD, metadata, "VolumeDisconnected", message).await;
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn both_cgroup_drivers_name_the_pod() {
        for cgroups in [
            "0::/kubepods/burstable/pod12-ab/77",
            "0::/kubepods.slice/kubepods-pod12_ab.slice/cri-containerd-77.scope",
        ] {
            assert!(is_in_pod(cgroups, "12-ab") && !is_in_pod(cgroups, "12-ac"));
        }
    }
}
