//! Deletes pods on unreachable nodes once they have lost their exclusive volumes, so that their controllers replace them.
//!
//! Kubernetes waits five minutes, and never replaces the pod of a StatefulSet, because the old one may still be writing.
//! Here the cluster has ended the old mount's session, and fences that mount when the successor starts.
//!
//! That protects only the volumes. So a pod that has other storage, or a controller with unknown rules, must opt in.

use std::time::Duration;

use anyhow::Result;
use polyfs_supervisor::host_dir::HostDir;
use polyfs_supervisor::volumes::{self, VolumeInfo};

use crate::api::{Api, Kind};
use crate::cache::Caches;
use crate::events;
use crate::objects::{Node, Pod};

const INTERVAL: Duration = Duration::from_secs(3);
/// With the value `true`, a pod opts in. With any other, it is left to Kubernetes.
const ANNOTATION: &str = "polyfs/failover";
const UNREACHABLE_TAINT: &str = "node.kubernetes.io/unreachable";
/// Kubernetes gives every pod this toleration. A longer one is the user's choice.
const DEFAULT_TOLERATION_SECONDS: i64 = 300;
/// The types of volumes that hold no state of their own beyond a pod's life.
const STATELESS_SOURCES: [&str; 7] = [
    "configMap",
    "downwardAPI",
    "emptyDir",
    "ephemeral",
    "image",
    "projected",
    "secret",
];
/// The controllers whose pods need not opt in. An operator may have a failover of its own.
const PLAIN_CONTROLLERS: [&str; 2] = ["ReplicaSet", "StatefulSet"];

/// Why a pod may be deleted by force.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Consent {
    /// It holds only if fencing covers all storage that the pod writes to.
    Implied,
    /// The user accepts that the old instance may still write to other storage.
    Annotated,
}

/// What a claim is bound to.
enum Backing {
    PolyFs { volume: String, is_read_only: bool },
    OtherDriver,
}

pub(crate) struct Failover<'a> {
    api: &'a Api,
    dir: &'a HostDir,
    caches: &'a Caches,
    /// Whether pods without the annotation are considered.
    is_default: bool,
}

impl<'a> Failover<'a> {
    pub(crate) const fn new(
        api: &'a Api,
        dir: &'a HostDir,
        caches: &'a Caches,
        is_default: bool,
    ) -> Self {
        Self {
            api,
            dir,
            caches,
            is_default,
        }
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
        for node in self.caches.nodes.filter(is_unreachable) {
            let node = &node.metadata.name;
            let selector = format!("spec.nodeName={node}");
            let pods = self.api.list::<Pod>(Kind::POD, &selector).await?.items;
            let candidates = Vec::from_iter(pods.iter().filter_map(|pod| {
                let consent = consent(pod, self.is_default)?;
                let backing = |claim: &str| self.backing(&pod.metadata.namespace, claim);
                Some((pod, consent, written_volumes(pod, consent, backing)?))
            }));
            if candidates.is_empty() {
                continue;
            }
            let volumes = volumes::list(self.dir).await?;
            // A broken watch can leave the cache minutes behind.
            let current = self.api.get::<Node>(Kind::NODE, "", node).await?;
            if !current.is_some_and(|it| is_unreachable(&it)) {
                continue;
            }
            for (pod, consent, names) in candidates {
                if are_released(&volumes, &names, consent) {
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

    /// `None` if the caches do not know.
    fn backing(&self, namespace: &str, claim: &str) -> Option<Backing> {
        let claim = self.caches.claims.get(namespace, claim)?;
        let volume = self.caches.volumes.get("", &claim.spec.volume_name)?;
        Some(
            volume
                .handle()
                .map_or(Backing::OtherDriver, |name| Backing::PolyFs {
                    volume: name.into(),
                    is_read_only: volume.spec.access_modes == ["ReadOnlyMany"],
                }),
        )
    }
}

fn is_unreachable(node: &Node) -> bool {
    node.readiness() == Some("Unknown")
}

/// `None` if the pod is to stay.
fn consent(pod: &Pod, is_default: bool) -> Option<Consent> {
    let wants_to_stay = pod.spec.tolerations.iter().any(|it| {
        ["", UNREACHABLE_TAINT].contains(&it.key.as_str())
            && ["", "NoExecute"].contains(&it.effect.as_str())
            && it
                .toleration_seconds
                .is_none_or(|it| it > DEFAULT_TOLERATION_SECONDS)
    });
    // A template that names the node puts each replacement there, and only kubelet gives those the condition.
    let is_scheduled = pod
        .status
        .conditions
        .iter()
        .any(|it| it.r#type == "PodScheduled");
    let may_move = is_scheduled
        && !pod.has_finished()
        && !pod.is_deleted_by_force()
        && (pod.metadata.is_deleted() || !wants_to_stay);
    let controller = pod.metadata.controller().filter(|_| may_move)?;
    let is_plain = controller.api_version == "apps/v1"
        && PLAIN_CONTROLLERS.contains(&controller.kind.as_str());
    match pod.metadata.annotation(ANNOTATION) {
        Some("true") => Some(Consent::Annotated),
        None if is_default && is_plain => Some(Consent::Implied),
        _ => None,
    }
}

/// The PolyFS volumes that the pod may write to. `None` if there is none, or the consent does not cover its other storage.
fn written_volumes(
    pod: &Pod,
    consent: Consent,
    backing: impl Fn(&str) -> Option<Backing>,
) -> Option<Vec<String>> {
    let (mut names, mut has_other_storage) = (Vec::new(), false);
    for volume in &pod.spec.volumes {
        let is_stateless = |kind: &String| STATELESS_SOURCES.contains(&kind.as_str());
        has_other_storage |= !volume.other.keys().all(is_stateless);
        // An inline CSI volume may be a share that outlives the pod.
        has_other_storage |= volume.csi.as_ref().is_some_and(|it| !it.read_only);
        let Some(source) = &volume.persistent_volume_claim else {
            continue;
        };
        match backing(&source.claim_name)? {
            Backing::PolyFs {
                volume,
                is_read_only,
            } => {
                names.extend((!is_read_only && !source.read_only).then_some(volume));
            }
            Backing::OtherDriver => has_other_storage = true,
        }
    }
    let is_covered = consent == Consent::Annotated || !has_other_storage;
    (is_covered && !names.is_empty()).then_some(names)
}

/// Whether some of the named volumes are exclusive, no session holds any of those, and the consent covers the others.
fn are_released(volumes: &[VolumeInfo], names: &[String], consent: Consent) -> bool {
    let find = |name: &String| volumes.iter().find(|volume| volume.name == *name);
    let Some(named) = names.iter().map(find).collect::<Option<Vec<_>>>() else {
        return false;
    };
    named.iter().any(|volume| volume.exclusive)
        && named.iter().all(|volume| match volume.exclusive {
            true => volume.writer.is_none(),
            false => consent == Consent::Annotated,
        })
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, from_value, json};

    use super::Consent::{Annotated, Implied};
    use super::*;

    fn pod(spec: Value) -> Pod {
        let owner = json!({"apiVersion": "apps/v1", "kind": "StatefulSet", "controller": true});
        let status = json!({"conditions": [{"type": "PodScheduled"}]});
        let pod = json!({"metadata": {"ownerReferences": [owner]}, "spec": spec, "status": status});
        from_value(pod).unwrap()
    }

    fn annotated(mut pod: Pod, value: &str) -> Pod {
        pod.metadata.annotations = [(ANNOTATION.into(), value.into())].into();
        pod
    }

    #[test]
    fn a_pod_stays_if_its_user_says_so_or_nothing_would_move_it() {
        let may_move = |pod: &Pod| consent(pod, true).is_some();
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
        for value in ["false", "no", ""] {
            assert!(!may_move(&annotated(patient.clone(), value)));
        }
        let (mut bare, mut pinned) = (pod(json!({})), pod(json!({})));
        bare.metadata.owner_references.clear();
        pinned.status.conditions.clear();
        assert!(!may_move(&annotated(bare, "true")) && !may_move(&pinned));
    }

    #[test]
    fn only_a_plain_workload_moves_without_opting_in() {
        let plain = pod(json!({}));
        assert_eq!(consent(&plain, true), Some(Implied));
        assert_eq!(consent(&plain, false), None);
        for (version, kind) in [("batch/v1", "Job"), ("db.test/v1", "StatefulSet")] {
            let mut other = plain.clone();
            let owner = &mut other.metadata.owner_references[0];
            (owner.api_version, owner.kind) = (version.into(), kind.into());
            assert_eq!(consent(&other, true), None);
            assert_eq!(consent(&annotated(other, "true"), false), Some(Annotated));
        }
    }

    #[test]
    fn a_pod_with_other_storage_must_opt_in() {
        let claim = |name: &str, read_only: bool| json!({"persistentVolumeClaim": {"claimName": name, "readOnly": read_only}});
        let backing = |name: &str| match name {
            "unknown" => None,
            "foreign" => Some(Backing::OtherDriver),
            _ => Some(Backing::PolyFs {
                volume: name.into(),
                is_read_only: name == "many-readers",
            }),
        };
        let written = |other: Value| {
            let pod = pod(json!({"volumes": [claim("db", false), other]}));
            [Implied, Annotated].map(|consent| {
                let names = written_volumes(&pod, consent, backing);
                names.unwrap_or_default().join(",")
            })
        };
        for harmless in [
            claim("assets", true),
            json!({"name": "scratch", "ephemeral": {}}),
            json!({"csi": {"driver": "secrets", "readOnly": true}}),
            claim("many-readers", false),
            json!({"name": "token", "projected": {}}),
        ] {
            assert_eq!(written(harmless), ["db", "db"]);
        }
        for other in [
            claim("foreign", true),
            json!({"nfs": {}}),
            json!({"hostPath": {}}),
            json!({"csi": {"driver": "smb"}}),
        ] {
            assert_eq!(written(other), ["", "db"]);
        }
        assert_eq!(written(claim("unknown", false)), ["", ""]);
        assert_eq!(written_volumes(&pod(json!({})), Annotated, backing), None);
    }

    #[test]
    fn only_an_exclusive_volume_without_a_writer_is_released() {
        let volumes: Vec<VolumeInfo> = from_value(json!([
            {"name": "free", "exclusive": true, "writer": null},
            {"name": "held", "exclusive": true, "writer": "node2"},
            {"name": "shared", "exclusive": false},
        ]))
        .unwrap();
        for (names, expected) in [
            ("free", [true, true]),
            ("free shared", [false, true]),
            ("free held", [false, false]),
            ("free unknown", [false, false]),
            ("shared", [false, false]),
        ] {
            let names = Vec::from_iter(names.split(' ').map(String::from));
            let found = [Implied, Annotated].map(|it| are_released(&volumes, &names, it));
            assert_eq!(found, expected, "{names:?}");
        }
    }
}
