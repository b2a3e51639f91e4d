//! The data sources of claims: finds their volume or snapshot, and keeps a claim while a clone waits for it.
//!
//! A finalizer keeps the claim. If that is deleted before it gets one, the deletion of its volume waits instead. The snapshot
//! controller protects a VolumeSnapshot.

use std::collections::BTreeSet;
use std::time::Duration;

use anyhow::{Context as _, Result, bail, ensure};
use polyfs_csi::NAME;
use polyfs_csi::messages::VolumeContentSource;
use serde_json::json;

use super::plan::{self, PROVISIONER, VolumeAction};
use crate::api::{Api, Kind};
use crate::cache::Cache;
use crate::objects::{Claim, Metadata, Reference, Snapshot, SnapshotContent, Volume};
use crate::quantity;

const FINALIZER: &str = "polyfs/clone-source";
const SCAN_INTERVAL: Duration = Duration::from_millis(500);
const RETRY_INTERVAL: Duration = Duration::from_secs(5);

pub(super) async fn find(
    api: &Api,
    volumes: &Cache<Volume>,
    claim: &Claim,
    source: &Reference,
) -> Result<VolumeContentSource> {
    let (namespace, name) = (&claim.metadata.namespace, &source.name);
    ensure!(
        source.namespace.is_empty() || source.namespace == *namespace,
        "the data source must be in the namespace {namespace}"
    );
    if source.kind == Kind::SNAPSHOT.name {
        let found = find_snapshot(api, claim, name).await;
        let id = found.with_context(|| format!("cannot restore the VolumeSnapshot {name}"))?;
        return Ok(VolumeContentSource::snapshot_of(id));
    }
    ensure!(
        source.kind == Kind::CLAIM.name,
        "a {} cannot be the data source; name a claim or a VolumeSnapshot",
        source.kind
    );
    let volume = match api.get::<Claim>(Kind::CLAIM, namespace, name).await? {
        Some(origin) => {
            let volume = match origin.status.phase.as_str() {
                "Bound" => {
                    api.get::<Volume>(Kind::VOLUME, "", &origin.spec.volume_name)
                        .await?
                }
                _ => None,
            };
            // Any claim can name a volume. Only the volume's own reference proves that it belongs to this namespace.
            let volume = volume.filter(|it| it.is_bound_to(&origin));
            volume.with_context(|| format!("the data source {name} is not bound yet"))?
        }
        None => {
            let mut released = volumes.filter(|it| is_kept_for(it, claim));
            let only = released.pop().filter(|_| released.is_empty());
            only.with_context(|| format!("the data source {name} does not exist"))?
        }
    };
    let handle = volume.handle();
    let handle =
        handle.with_context(|| format!("the data source {name} is not a PolyFS volume"))?;
    Ok(VolumeContentSource::clone_of(handle.into()))
}

/// One that is being deleted still serves, because its deletion waits for this claim.
async fn find_snapshot(api: &Api, claim: &Claim, name: &str) -> Result<String> {
    let snapshot = api.get::<Snapshot>(Kind::SNAPSHOT, &claim.metadata.namespace, name);
    let snapshot = snapshot.await?.context("it does not exist")?;
    let content = &snapshot.status.bound_volume_snapshot_content_name;
    ensure!(
        snapshot.status.ready_to_use && !content.is_empty(),
        "it is not ready yet"
    );
    let content = api.get::<SnapshotContent>(Kind::SNAPSHOT_CONTENT, "", content);
    let content = content
        .await?
        .context("its VolumeSnapshotContent does not exist")?;
    snapshot_id(claim, &snapshot, content)
}

fn snapshot_id(claim: &Claim, snapshot: &Snapshot, content: SnapshotContent) -> Result<String> {
    let SnapshotContent { spec, status, .. } = content;
    ensure!(
        spec.volume_snapshot_ref.uid == snapshot.metadata.uid,
        "its VolumeSnapshotContent belongs to another VolumeSnapshot"
    );
    ensure!(
        spec.driver == NAME,
        "it belongs to the driver {}",
        spec.driver
    );
    let (requested, needed) = (&claim.spec.resources.requests.storage, status.restore_size);
    ensure!(
        quantity::bytes(requested) >= Some(needed),
        "it needs {needed} bytes, more than the {requested} requested"
    );
    Ok(status.snapshot_handle)
}

/// The namespace and name of the claim that this one waits to be cloned from.
fn awaited(claim: &Claim) -> Option<(&str, &str)> {
    let (metadata, source) = (&claim.metadata, plan::data_source(claim)?);
    // A claim that waits for its first pod has no provisioner yet.
    let is_pending = claim.spec.volume_name.is_empty()
        && !metadata.is_deleted()
        && metadata.annotation(PROVISIONER).is_none_or(|it| it == NAME)
        && source.kind == Kind::CLAIM.name
        && (source.namespace.is_empty() || source.namespace == metadata.namespace);
    is_pending.then_some((metadata.namespace.as_str(), source.name.as_str()))
}

/// Whether the volume of a deleted claim waits for this clone. A retained one is the administrator's to hand out.
fn is_kept_for(volume: &Volume, clone: &Claim) -> bool {
    let owner = volume.spec.claim_ref.as_ref();
    plan::for_volume(volume) == Some(VolumeAction::Delete)
        && owner.is_some_and(|it| awaited(clone) == Some((it.namespace.as_str(), it.name.as_str())))
}

/// Fails while a clone waits for a released volume.
pub(super) async fn check_not_awaited(api: &Api, volume: &Volume) -> Result<()> {
    let Some(owner) = &volume.spec.claim_ref else {
        return Ok(());
    };
    let claims = api
        .list_in::<Claim>(Kind::CLAIM, &owner.namespace, "")
        .await?;
    match claims.items.iter().find(|it| is_kept_for(volume, it)) {
        Some(clone) => bail!(
            "the pending claim {} is a clone of this volume; waiting until it is bound or deleted",
            clone.metadata.name
        ),
        None => Ok(()),
    }
}

/// Adds and removes the finalizers. It needs no storage cluster, and never returns.
pub(crate) async fn protect(api: &Api, claims: &Cache<Claim>, volumes: &Cache<Volume>) {
    loop {
        let mut pause = SCAN_INTERVAL;
        let clones = claims.filter(|it| awaited(it).is_some());
        let sources = BTreeSet::from_iter(clones.iter().filter_map(awaited));
        let is_outdated = |claim: &Claim| {
            let metadata = &claim.metadata;
            let is_source =
                sources.contains(&(metadata.namespace.as_str(), metadata.name.as_str()));
            let is_ours = || {
                volumes
                    .get("", &claim.spec.volume_name)
                    .is_some_and(|it| it.handle().is_some())
            };
            match is_protected(metadata) {
                true => !is_source,
                false => is_source && !metadata.is_deleted() && is_ours(),
            }
        };
        for Claim { metadata, .. } in claims.filter(is_outdated) {
            let mut finalizers = metadata.finalizers.clone();
            match is_protected(&metadata) {
                true => finalizers.retain(|it| it != FINALIZER),
                false => finalizers.push(FINALIZER.into()),
            }
            let patch = json!({"metadata": {"finalizers": finalizers}});
            if let Err(error) = api.patch(Kind::CLAIM, &metadata, patch).await {
                tracing::warn!(
                    metadata.namespace,
                    metadata.name,
                    "cannot change the finalizer of a clone's source: {error:#}"
                );
                pause = RETRY_INTERVAL;
            }
        }
        tokio::time::sleep(pause).await;
    }
}

fn is_protected(claim: &Metadata) -> bool {
    claim.finalizers.iter().any(|it| it == FINALIZER)
}

#[cfg(test)]
mod tests {
    use serde_json::from_value;

    use super::*;

    fn clone() -> Claim {
        let spec = json!({"dataSource": {"kind": Kind::CLAIM.name, "name": "db"}, "resources": {"requests": {"storage": "1Ki"}}});
        from_value(json!({"metadata": {"namespace": "shop"}, "spec": spec})).unwrap()
    }

    #[test]
    fn a_released_volume_waits_only_for_a_pending_clone_in_its_namespace() {
        let mut volume: Volume = from_value(json!({
            "metadata": {"name": "pvc-1", "annotations": {"pv.kubernetes.io/provisioned-by": NAME}},
            "spec": {
                "csi": {"driver": NAME, "volumeHandle": "pvc-1"},
                "claimRef": {"namespace": "shop", "name": "db", "uid": "1"},
                "persistentVolumeReclaimPolicy": "Delete",
            },
            "status": {"phase": "Released"},
        }))
        .unwrap();
        assert!(is_kept_for(&volume, &clone()));
        let changes: [fn(&mut Claim); 4] = [
            |it| it.metadata.namespace = "other".into(),
            |it| it.metadata.deletion_timestamp = Some(String::new()),
            |it| it.metadata.annotations = [(PROVISIONER.into(), "other".into())].into(),
            |it| it.spec.volume_name = "pvc-2".into(),
        ];
        for change in changes {
            let mut other = clone();
            change(&mut other);
            assert!(!is_kept_for(&volume, &other));
        }
        volume.spec.persistent_volume_reclaim_policy = "Retain".into();
        assert!(!is_kept_for(&volume, &clone()));
    }

    #[test]
    fn a_snapshot_must_own_its_content_and_fit_the_claim() {
        let snapshot: Snapshot = from_value(json!({"metadata": {"uid": "1"}})).unwrap();
        let id = |uid: &str, driver: &str, size: i64| {
            let content = json!({
                "metadata": {},
                "spec": {"driver": driver, "volumeSnapshotRef": {"uid": uid}},
                "status": {"snapshotHandle": "csi.s", "restoreSize": size},
            });
            snapshot_id(&clone(), &snapshot, from_value(content).unwrap()).ok()
        };
        assert_eq!(id("1", NAME, 1024).unwrap(), "csi.s");
        assert_eq!(
            [id("2", NAME, 0), id("1", "other", 0), id("1", NAME, 1025)],
            [None, None, None]
        );
    }
}
