//! Relates this node's mount points to its pods.

use std::path::{Path, PathBuf};

use anyhow::{Result, bail};
use polyfs_csi::{Verdict, Workloads};

use crate::api::{Api, Kind};
use crate::objects::Pod;

/// The pods of one node.
#[derive(Clone)]
pub(crate) struct LocalPods {
    pub(crate) api: Api,
    pub(crate) node_name: String,
    pub(crate) kubelet_dir: PathBuf,
}

impl LocalPods {
    pub(crate) async fn list(&self) -> Result<Vec<Pod>> {
        let selector = format!("spec.nodeName={}", self.node_name);
        Ok(self.api.list(Kind::POD, &selector).await?.items)
    }
}

impl Workloads for LocalPods {
    fn check_not_abandoned<'a>(&'a self, mount_points: &'a [PathBuf]) -> Verdict<'a> {
        Box::pin(async move {
            let pods = self.list().await?;
            let targets = mount_points.iter();
            let mut uids = targets.filter_map(|path| pod_uid(&self.kubelet_dir, path));
            match uids.find(|uid| is_abandoned(&pods, uid)) {
                Some(uid) => bail!(
                    "the pod with the UID {uid} was deleted by force, and still has the volume; waiting for kubelet to stop it"
                ),
                None => Ok(()),
            }
        })
    }
}

/// After a graceful deletion, a pod stays in the API until its volumes are unmounted.
fn is_abandoned(pods: &[Pod], uid: &str) -> bool {
    let pod = pods.iter().find(|pod| pod.metadata.uid == uid);
    pod.is_none_or(Pod::is_deleted_by_force)
}

/// The pod that a CSI target path belongs to.
pub(crate) fn pod_uid<'a>(kubelet_dir: &Path, target: &'a Path) -> Option<&'a str> {
    let relative = target.strip_prefix(kubelet_dir).ok()?.to_str()?;
    match relative.split('/').collect::<Vec<_>>()[..] {
        ["pods", uid, "volumes", "kubernetes.io~csi", _, "mount"] => Some(uid),
        _ => None,
    }
}

#[cfg(test)]
mod tests {
    use serde_json::{from_value, json};

    use super::*;

    #[test]
    fn only_a_csi_target_names_a_pod() {
        let uid = |path| pod_uid(Path::new("/k"), Path::new(path));
        assert_eq!(
            uid("/k/pods/u/volumes/kubernetes.io~csi/pv/mount"),
            Some("u")
        );
        assert_eq!(uid("/k/pods/u/volume-subpaths/host/main/0"), None);
        assert_eq!(uid("/state/mounts/f00d"), None);
    }

    #[test]
    fn a_pod_is_abandoned_by_a_forced_deletion_only() {
        let pods: Vec<Pod> = from_value(json!([
            {"metadata": {"uid": "running"}},
            {"metadata": {"uid": "terminating", "deletionGracePeriodSeconds": 30}},
            {"metadata": {"uid": "finalizing", "deletionGracePeriodSeconds": 0}},
        ]))
        .unwrap();
        let uids = ["running", "terminating", "finalizing", "gone"];
        let abandoned = uids.map(|uid| is_abandoned(&pods, uid));
        assert_eq!(abandoned, [false, false, true, true]);
    }
}
