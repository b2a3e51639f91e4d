//! Deletes pods on unreachable nodes once they have lost their exclusive volumes, so that their controllers replace them.
//!
//! Kubernetes waits five minutes, and never replaces the pod of a StatefulSet, because the old one may still be writing.
//! Here the cluster has ended the old mount's session, and fences that mount when the successor starts.

use std::time::Duration;

use anyhow::Result;
use polyfs_supervisor::host_dir::HostDir;
use polyfs_supervisor::volumes::{self, VolumeInfo};

use crate::api::{Api, Kind};
use crate::events;
use crate::leader::Caches;
use crate::objects::Pod;

const INTERVAL: Duration = Duration::from_secs(3);
/// With the value `false`, a pod is left to Kubernetes.
const ANNOTATION: &str = "polyfs/failover";
const UNREACHABLE_TAINT: &str = "node.kubernetes.io/unreachable";
/// Kubernetes gives every pod this toleration. A longer one is the user's choice.
const DEFAULT_TOLERATION_SECONDS: i64 = 300;
/// The types of volumes through which two instances of a pod on different nodes share nothing writable.
const PRIVATE_SOURCES: [&str; 8] = [
    "configMap",
    "downwardAPI",
    "emptyDir",
    "ephemeral",
    "hostPath",
    "image",
    "projected",
    "secret",
];

pub(crate) struct Failover<'a> {
    api: &'a Api,
    dir: &'a HostDir,
    caches: &'a Caches,
}

impl<'a> Failover<'a> {
    pub(crate) const fn new(api: &'a Api, dir: &'a HostDir, caches: &'a Caches) -> Self {
        Self { api, dir, caches }
    }

    /// Never returns.
    pub(crate) async fn run(&self) {
        let mut has_failed = false;
        loop {
            tokio::time::sleep(INTERVAL).await;
            let result = self.round().await;
            if let (Err(error), false) = (&result, has_failed) {
                tracing::warn!("cannot check the pods of unreachable nodes; retrying: {error:#}");
            }
            has_failed = result.is_err();
        }
    }

    async fn round(&self) -> Result<()> {
        for node in self
            .caches
            .nodes
            .filter(|it| it.readiness() == Some("Unknown"))
        {
            let node = &node.metadata.name;
            let selector = format!("spec.nodeName={node}");
            let pods = self.api.list::<Pod>(Kind::POD, &selector).await?.items;
            let candidates = pods.iter().filter(|pod| may_move(pod));
            let candidates: Vec<_> = candidates
                .filter_map(|pod| Some((pod, self.written_volumes(pod)?)))
                .collect();
            if candidates.is_empty() {
                continue;
            }
            let volumes = volumes::list(self.dir).await?;
            for (pod, names) in candidates {
                if names.iter().all(|name| is_free(&volumes, name)) {
                    self.api.delete(Kind::POD, &pod.metadata, Some(0)).await?;
                    let message = format!(
                        "deleted the pod: its node {node} is unreachable, and no longer holds its exclusive volumes"
                    );
                    events::warning(self.api, Kind::POD, &pod.metadata, "Failover", &message).await;
                }
            }
        }
        Ok(())
    }

    /// The PolyFS volumes that the pod may write to. `None` if there is none, or it may write to other shared storage.
    fn written_volumes(&self, pod: &Pod) -> Option<Vec<String>> {
        let handle = |name: String| {
            let claim = self.caches.claims.get(&pod.metadata.namespace, &name)?;
            let volume = self.caches.volumes.get("", &claim.spec.volume_name)?;
            volume.handle().map(String::from)
        };
        let claims = written_claims(pod).filter(|claims| !claims.is_empty())?;
        claims.into_iter().map(handle).collect()
    }
}

fn may_move(pod: &Pod) -> bool {
    let wants_to_stay = pod.spec.tolerations.iter().any(|it| {
        ["", UNREACHABLE_TAINT].contains(&it.key.as_str())
            && ["", "NoExecute"].contains(&it.effect.as_str())
            && it
                .toleration_seconds
                .is_none_or(|it| it > DEFAULT_TOLERATION_SECONDS)
    });
    pod.metadata.has_controller()
        && !pod.has_finished()
        && pod.metadata.annotation(ANNOTATION) != Some("false")
        && (pod.metadata.is_deleted() || !wants_to_stay)
        // An earlier forced deletion is waiting for a finalizer.
        && pod.metadata.deletion_grace_period_seconds != Some(0)
}

/// `None` if the pod has shared storage that is not a claim.
fn written_claims(pod: &Pod) -> Option<Vec<String>> {
    let mut claims = Vec::new();
    for volume in &pod.spec.volumes {
        let is_private = |kind: &String| PRIVATE_SOURCES.contains(&kind.as_str());
        if !volume.other.keys().all(is_private) {
            return None;
        }
        let source = volume.persistent_volume_claim.as_ref();
        claims.extend(
            source
                .filter(|it| !it.read_only)
                .map(|it| it.claim_name.clone()),
        );
    }
    Some(claims)
}

/// Whether the volume is exclusive, and no session holds it.
fn is_free(volumes: &[VolumeInfo], name: &str) -> bool {
    let volume = volumes.iter().find(|volume| volume.name == name);
    volume.is_some_and(|volume| volume.exclusive && volume.writer.is_none())
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, from_value, json};

    use super::*;

    fn pod(spec: Value) -> Pod {
        let metadata = json!({"ownerReferences": [{"controller": true}]});
        from_value(json!({"metadata": metadata, "spec": spec})).unwrap()
    }

    #[test]
    fn a_pod_stays_if_its_user_says_so_or_nothing_would_replace_it() {
        let tolerating = |seconds: Option<i64>| {
            let toleration = json!({"key": UNREACHABLE_TAINT, "effect": "NoExecute", "tolerationSeconds": seconds});
            pod(json!({"tolerations": [toleration]}))
        };
        assert!(may_move(&tolerating(Some(300))));
        assert!(!may_move(&tolerating(None)));
        let mut patient = tolerating(Some(3600));
        assert!(!may_move(&patient));
        patient.metadata.deletion_timestamp = Some(String::new());
        assert!(may_move(&patient));
        patient
            .metadata
            .annotations
            .insert(ANNOTATION.into(), "false".into());
        assert!(!may_move(&patient));
        assert!(!may_move(&Pod::default()));
    }

    #[test]
    fn a_pod_with_other_shared_storage_is_not_moved() {
        let mut volumes = vec![
            json!({"name": "a", "persistentVolumeClaim": {"claimName": "db"}}),
            json!({"name": "b", "persistentVolumeClaim": {"claimName": "assets", "readOnly": true}}),
            json!({"name": "c", "projected": {"sources": []}}),
        ];
        assert_eq!(
            written_claims(&pod(json!({"volumes": volumes}))).unwrap(),
            ["db"]
        );
        volumes.push(json!({"name": "d", "nfs": {}}));
        assert_eq!(written_claims(&pod(json!({"volumes": volumes}))), None);
    }

    #[test]
    fn only_an_exclusive_volume_without_a_writer_is_free() {
        let volumes: Vec<VolumeInfo> = from_value(json!([
            {"name": "free", "exclusive": true, "writer": null},
            {"name": "held", "exclusive": true, "writer": "node2"},
            {"name": "shared", "exclusive": false},
        ]))
        .unwrap();
        let free = ["free", "held", "shared", "unknown"].map(|name| is_free(&volumes, name));
        assert_eq!(free, [true, false, false, false]);
    }
}
