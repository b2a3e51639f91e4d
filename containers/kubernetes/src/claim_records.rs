//! Records each bound claim with its volume in the storage cluster, and builds the objects that bring it back.
//!
//! Backups include the record, so a new cluster needs nothing from the old API server.

use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, bail};
use polyfs_csi::NAME;
use polyfs_schema::volume::claim::{Claim as Record, DETAILS_BYTES_MAX};
use polyfs_supervisor::host_dir::HostDir;
use polyfs_supervisor::volumes;
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};

use crate::api::Kind;
use crate::cache::Cache;
use crate::objects::{Claim, Strings, Volume};
use crate::provisioner::plan::{self, FINALIZER, PROVISIONED_BY};
use crate::quantity;

const SCAN_INTERVAL: Duration = Duration::from_secs(2);
/// After an upgrade, a restore or a recovery, volumes lack their records although no claim has changed.
const REFRESH_INTERVAL: Duration = Duration::from_secs(30);
/// Helm adopts an existing object only if it has these annotations.
const HELM_PREFIX: &str = "meta.helm.sh/";

/// By the volume's name.
type Records = BTreeMap<String, Option<Record>>;

/// The JSON in a record. Backups store it, so fields may only be added.
#[derive(Default, Serialize, Deserialize)]
#[serde(default)]
struct Details {
    labels: Strings,
    annotations: Strings,
    class: String,
    access_modes: Vec<String>,
    request: String,
    selector: Option<Value>,
    source: Option<Value>,
    /// This and the following fields describe the PersistentVolume.
    volume: String,
    volume_access_modes: Vec<String>,
    capacity: String,
    reclaim_policy: String,
    mount_options: Vec<String>,
    attributes: Strings,
    is_provisioned: bool,
}

/// An ephemeral claim has no details, because its pod must create it.
pub(crate) fn record_of(claim: &Claim, volume: &Volume) -> Record {
    let (metadata, spec) = (&claim.metadata, &volume.spec);
    let name = format!("{}/{}", metadata.namespace, metadata.name);
    if metadata
        .controller()
        .is_some_and(|it| it.kind == Kind::POD.name)
    {
        return Record::new(name, String::new());
    }
    let (request, capacity) = (
        &claim.spec.resources.requests.storage,
        &spec.capacity.storage,
    );
    let mut details = Details {
        labels: metadata.labels.clone(),
        annotations: metadata.annotations.clone(),
        class: spec.storage_class_name.clone(),
        access_modes: claim.spec.access_modes.clone(),
        // A claim that waits for its expansion would not bind.
        request: std::cmp::min_by_key(request, capacity, |it| quantity::bytes(it)).clone(),
        selector: claim.spec.selector.clone(),
        source: plan::data_source(claim)
            .map(|it| json!({"apiGroup": it.api_group, "kind": it.kind, "name": it.name})),
        volume: volume.metadata.name.clone(),
        volume_access_modes: spec.access_modes.clone(),
        capacity: capacity.clone(),
        reclaim_policy: spec.persistent_volume_reclaim_policy.clone(),
        mount_options: spec.mount_options.clone(),
        attributes: spec.csi.volume_attributes.clone(),
        is_provisioned: plan::is_provisioned(volume),
    };
    details
        .annotations
        .retain(|key, _| key.starts_with(HELM_PREFIX));
    loop {
        let text = json!(details).to_string();
        if text.len() <= DETAILS_BYTES_MAX || details.labels.pop_last().is_none() {
            return Record::new(name, text);
        }
    }
}

/// A Kubernetes list with the namespaces, PersistentVolumes and claims of these volumes.
///
/// # Errors
/// If two volumes have the same claim, or a record is invalid.
pub fn restored_objects(records: &BTreeMap<String, Option<Record>>) -> Result<Value> {
    let (mut items, mut namespaces, mut owners) = (Vec::new(), BTreeSet::new(), BTreeMap::new());
    for (handle, record) in records {
        let Some(record) = record.as_ref().filter(|it| !it.details.is_empty()) else {
            continue;
        };
        if let Some(other) = owners.insert(&record.name, handle) {
            bail!(
                "the volumes {other} and {handle} both have the claim {}; remove the unwanted one, or run `polyfs kubernetes set-claim VOLUME none` for it",
                record.name
            );
        }
        let invalid = || format!("the claim of volume {handle} is invalid");
        let (namespace, name) = record.name.split_once('/').with_context(invalid)?;
        let details: Details = serde_json::from_str(&record.details).with_context(invalid)?;
        if namespaces.insert(namespace) {
            items.push(json!({"apiVersion": "v1", "kind": Kind::NAMESPACE.name, "metadata": {"name": namespace}}));
        }
        items.extend(details.objects(handle, namespace, name));
    }
    Ok(json!({"apiVersion": "v1", "kind": "List", "items": items}))
}

impl Details {
    /// Each names the other, so that no other claim gets the data and no empty volume is provisioned.
    fn objects(&self, handle: &str, namespace: &str, name: &str) -> [Value; 2] {
        let mut volume = json!({
            "apiVersion": "v1",
            "kind": Kind::VOLUME.name,
            "metadata": {"name": self.volume},
            "spec": {
                "accessModes": self.volume_access_modes,
                "capacity": {"storage": self.capacity},
                "claimRef": {"namespace": namespace, "name": name},
                "csi": {"driver": NAME, "volumeHandle": handle},
                "persistentVolumeReclaimPolicy": self.reclaim_policy,
                "storageClassName": self.class,
            },
        });
        if self.is_provisioned {
            volume["metadata"]["annotations"] = json!({PROVISIONED_BY: NAME});
            volume["metadata"]["finalizers"] = json!([FINALIZER]);
        }
        // To server-side apply, an empty value differs from an absent one.
        if !self.mount_options.is_empty() {
            volume["spec"]["mountOptions"] = json!(self.mount_options);
        }
        if !self.attributes.is_empty() {
            volume["spec"]["csi"]["volumeAttributes"] = json!(self.attributes);
        }
        let mut claim = json!({
            "apiVersion": "v1",
            "kind": Kind::CLAIM.name,
            "metadata": {"namespace": namespace, "name": name, "labels": self.labels, "annotations": self.annotations},
            "spec": {
                "accessModes": self.access_modes,
                "resources": {"requests": {"storage": self.request}},
                "storageClassName": self.class,
                "volumeName": self.volume,
            },
        });
        // These have no effect, but they are immutable, and the application's manifest has them.
        for (key, value) in [
            ("selector", &self.selector),
            ("dataSourceRef", &self.source),
        ] {
            if let Some(value) = value {
                claim["spec"][key] = value.clone();
            }
        }
        [volume, claim]
    }
}

/// Keeps the records current. Never returns.
pub(crate) async fn run(dir: &HostDir, claims: &Cache<Claim>, volumes: &Cache<Volume>) {
    let (mut last, mut checked, mut has_failed) = (Records::new(), Instant::now(), false);
    let mut written = Records::new();
    loop {
        tokio::time::sleep(SCAN_INTERVAL).await;
        let ours = volumes.filter(|it| it.handle().is_some());
        let wanted = wanted(ours, |namespace, name| claims.get(namespace, name));
        if wanted.is_empty() || (wanted == last && checked.elapsed() < REFRESH_INTERVAL) {
            continue;
        }
        let result = store(dir, &wanted, &mut written).await;
        if let (Err(error), false) = (&result, has_failed) {
            tracing::warn!("cannot record the claims with their volumes; retrying: {error:#}");
        }
        (last, checked, has_failed) = (wanted, Instant::now(), result.is_err());
    }
}

/// A volume with several claims records the one that it was provisioned for. A retained one loses its deleted claim.
fn wanted(mut volumes: Vec<Volume>, find: impl Fn(&str, &str) -> Option<Claim>) -> Records {
    let mut records = Records::new();
    volumes.sort_by_key(plan::is_provisioned);
    for volume in &volumes {
        let (spec, handle) = (&volume.spec, volume.spec.csi.volume_handle.clone());
        let claim = spec
            .claim_ref
            .as_ref()
            .and_then(|it| find(&it.namespace, &it.name));
        if let Some(claim) = claim.filter(|it| volume.is_bound_to(it)) {
            records.insert(handle, Some(record_of(&claim, volume)));
        } else if volume.status.phase == "Released"
            && spec.persistent_volume_reclaim_policy == "Retain"
        {
            records.entry(handle).or_default();
        }
    }
    records
}

async fn store(dir: &HostDir, wanted: &Records, written: &mut Records) -> Result<()> {
    written.retain(|volume, record| wanted.get(volume) == Some(&*record));
    let mut result = Ok(());
    for (volume, stored) in volumes::claims(dir).await? {
        // Two Kubernetes clusters that share a volume must not keep overwriting each other's record.
        let is_due = stored.is_none() || !written.contains_key(&volume);
        if let Some(record) = wanted.get(&volume).filter(|it| is_due && **it != stored) {
            match volumes::set_claim(dir, &volume, record.as_ref()).await {
                Ok(()) => drop(written.insert(volume, record.clone())),
                Err(error) => result = Err(error),
            }
        }
    }
    Ok(result?)
}

#[cfg(test)]
mod tests {
    use serde_json::from_value;

    use super::*;

    fn bound() -> (Claim, Volume) {
        let claim = json!({
            "metadata": {
                "namespace": "shop", "name": "db", "uid": "1", "labels": {"app": "db"},
                "annotations": {"meta.helm.sh/release-name": "db", "pv.kubernetes.io/bind-completed": "yes"},
            },
            "spec": {"accessModes": ["ReadWriteOnce"], "resources": {"requests": {"storage": "2Gi"}}},
        });
        let volume = json!({
            "metadata": {"name": "pvc-1", "annotations": {PROVISIONED_BY: NAME}},
            "spec": {
                "capacity": {"storage": "1Gi"},
                "claimRef": {"namespace": "shop", "name": "db", "uid": "1"},
                "csi": {"driver": NAME, "volumeHandle": "pvc-1", "volumeAttributes": {"exclusive": "false"}},
                "mountOptions": ["noexec"],
                "persistentVolumeReclaimPolicy": "Retain",
            },
        });
        (from_value(claim).unwrap(), from_value(volume).unwrap())
    }

    #[test]
    fn restored_objects_have_the_same_record() {
        let (claim, volume) = bound();
        let record = record_of(&claim, &volume);
        let mut records = Records::from([("pvc-1".into(), Some(record.clone()))]);
        let list = restored_objects(&records).unwrap();
        let volume: Volume = from_value(list["items"][1].clone()).unwrap();
        let claim: Claim = from_value(list["items"][2].clone()).unwrap();
        assert_eq!(record_of(&claim, &volume), record);
        assert_eq!(claim.spec.resources.requests.storage, "1Gi");
        assert_eq!(claim.metadata.annotations.len(), 1);
        records.insert("pvc-2".into(), Some(record));
        assert!(restored_objects(&records).is_err());
    }

    #[test]
    fn a_record_is_bounded_and_an_ephemeral_claim_is_not_restored() {
        let (mut claim, volume) = bound();
        claim.metadata.labels = (0..200)
            .map(|it| (it.to_string(), "x".repeat(63)))
            .collect();
        assert!(record_of(&claim, &volume).is_valid());
        claim.metadata.owner_references =
            from_value(json!([{"kind": "Pod", "controller": true}])).unwrap();
        let records = Records::from([("pvc-1".into(), Some(record_of(&claim, &volume)))]);
        assert_eq!(restored_objects(&records).unwrap()["items"], json!([]));
    }

    #[test]
    fn only_the_release_of_a_retained_volume_clears_its_record() {
        let (claim, mut volume) = bound();
        assert!(wanted(vec![volume.clone()], |_, _| Some(claim.clone()))["pvc-1"].is_some());
        assert!(
            wanted(vec![volume.clone()], |_, _| None).is_empty(),
            "the cache may lag"
        );
        volume.status.phase = "Released".into();
        assert!(wanted(vec![volume.clone()], |_, _| None)["pvc-1"].is_none());
        volume.spec.persistent_volume_reclaim_policy = "Delete".into();
        assert!(wanted(vec![volume], |_, _| None).is_empty());
    }
}
