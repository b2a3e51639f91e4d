//! Provisions, expands and deletes volumes. Each call reads its objects anew, and can be interrupted and repeated.
//!
//! If an object changes meanwhile, the call ends early, and the next scan finds the object again.

use anyhow::{Context as _, Result, ensure};
use polyfs_csi::messages::{CapacityRange, CreateVolumeRequest, Mode, VolumeCapability};
use polyfs_csi::{Controller, NAME};
use polyfs_supervisor::host_dir::HostDir;
use polyfs_supervisor::volumes;
use serde_json::{Value, json};

use super::plan::{self, ClaimAction, FINALIZER, ORIGIN, PROVISIONED_BY, VolumeAction};
use super::sources;
use crate::api::{Api, Kind};
use crate::cache::Cache;
use crate::objects::{Claim, Metadata, Namespace, StorageClass, Volume};
use crate::{claim_records, events, quantity};

/// Kubelet mounts with the first mode of a PersistentVolume, so the most permissive one comes first.
const MODES: [(&str, Mode); 4] = [
    ("ReadWriteMany", Mode::MultiNodeMultiWriter),
    ("ReadWriteOnce", Mode::SingleNodeMultiWriter),
    ("ReadWriteOncePod", Mode::SingleNodeSingleWriter),
    ("ReadOnlyMany", Mode::MultiNodeReaderOnly),
];
/// The predecessor of `storageClassName`, which takes precedence over it.
const CLASS_ANNOTATION: &str = "volume.beta.kubernetes.io/storage-class";

pub(super) struct Steps<'a> {
    api: &'a Api,
    dir: &'a HostDir,
    volumes: &'a Cache<Volume>,
    controller: &'a Controller,
}

impl<'a> Steps<'a> {
    pub(super) const fn new(
        api: &'a Api,
        dir: &'a HostDir,
        volumes: &'a Cache<Volume>,
        controller: &'a Controller,
    ) -> Self {
        Self {
            api,
            dir,
            volumes,
            controller,
        }
    }

    pub(super) async fn reconcile_claim(&self, seen: &Metadata) -> Result<()> {
        let Some(claim) = self.claim(&seen.namespace, &seen.name).await? else {
            return Ok(());
        };
        if claim.metadata.uid != seen.uid {
            return Ok(());
        }
        let volume = self.volume(&plan::relevant_volume(&claim)).await?;
        match (plan::for_claim(&claim, volume.as_ref()), volume) {
            (Some(ClaimAction::Provision), _) => self.provision(&claim).await,
            (Some(ClaimAction::Expand), Some(volume)) => self.expand(&claim, &volume).await,
            (Some(ClaimAction::Abandon), _) => {
                self.controller.delete(&plan::volume_name(&claim)).await?;
                self.remove_finalizer(Kind::CLAIM, &claim.metadata).await
            }
            (Some(ClaimAction::RemoveFinalizer), _) => {
                self.remove_finalizer(Kind::CLAIM, &claim.metadata).await
            }
            _ => Ok(()),
        }
    }

    pub(super) async fn reconcile_volume(&self, name: &str) -> Result<()> {
        let Some(volume) = self.volume(name).await? else {
            return Ok(());
        };
        let Some(action) = plan::for_volume(&volume) else {
            return Ok(());
        };
        if action == VolumeAction::Adopt {
            let origin = self.cluster_id().await?;
            let patch = json!({"metadata": {"annotations": {ORIGIN: origin}}});
            return self
                .api
                .patch(Kind::VOLUME, &volume.metadata, patch)
                .await
                .map(drop);
        }
        if action == VolumeAction::Delete {
            let handle = &volume.spec.csi.volume_handle;
            let users = self.volumes.filter(|it| it.handle() == volume.handle());
            plan::check_deletion(&volume, &users, &self.cluster_id().await?)?;
            sources::check_not_awaited(self.api, &volume).await?;
            self.controller.delete(handle).await?;
            if !volume.metadata.is_deleted() {
                tracing::info!(volume = handle, "removed the volume");
                return self.api.delete(Kind::VOLUME, &volume.metadata, None).await;
            }
        }
        self.remove_finalizer(Kind::VOLUME, &volume.metadata).await
    }

    async fn provision(&self, claim: &Claim) -> Result<()> {
        let (api, metadata) = (self.api, &claim.metadata);
        let name = class_name(claim);
        let class = api.get::<StorageClass>(Kind::CLASS, "", name).await?;
        let class = class.filter(|class| class.provisioner == NAME);
        let class = class.with_context(|| format!("{NAME} has no StorageClass {name:?}"))?;
        let mut request = create_request(claim, &class)?;
        if let Some(source) = plan::data_source(claim) {
            request.volume_content_source =
                Some(sources::find(api, self.volumes, claim, source).await?);
        }
        if !plan::has_finalizer(metadata) {
            // Without a cluster, nothing could remove the finalizer again.
            let reached = self.controller.exists(&request.name).await;
            reached.context("the storage cluster is not ready; the agents' logs show why")?;
            let finalizers = [&metadata.finalizers[..], &[FINALIZER.into()]].concat();
            let patch = json!({"metadata": {"finalizers": finalizers}});
            if !api.patch(Kind::CLAIM, metadata, patch).await? {
                return Ok(());
            }
        }
        let created = self.controller.create(&request).await;
        let created =
            created.with_context(|| format!("cannot create a volume of StorageClass {name}"))?;
        let mut volume = persistent_volume(claim, &class);
        volume["spec"]["csi"]["volumeAttributes"] = json!(created.volume_context);
        volume["metadata"]["annotations"][ORIGIN] = self.cluster_id().await?.into();
        volume["metadata"]["annotations"][plan::DEFAULTS] = plan::DEFAULTS_VERSION.into();
        let record =
            claim_records::record_of(claim, &serde_json::from_value::<Volume>(volume.clone())?);
        // Commands accept the claim's name as soon as it is bound. After a failure, the leader adds it later.
        drop(volumes::set_claim(self.dir, &created.volume_id, Some(&record)).await);
        if api.create(Kind::VOLUME, "", volume).await? {
            let message = format!("created the volume {}", created.volume_id);
            events::normal(
                api,
                Kind::CLAIM,
                metadata,
                "ProvisioningSucceeded",
                &message,
            )
            .await;
        }
        Ok(())
    }

    async fn expand(&self, claim: &Claim, volume: &Volume) -> Result<()> {
        let (api, bytes) = (self.api, requested_bytes(claim)?);
        ensure!(
            volume.is_bound_to(claim),
            "the volume belongs to another claim"
        );
        let range = CapacityRange::at_least(bytes);
        self.controller
            .expand(&volume.spec.csi.volume_handle, &range)
            .await?;
        let size = &claim.spec.resources.requests.storage;
        let capacity = json!({"capacity": {"storage": size}});
        let is_current = quantity::bytes(&volume.spec.capacity.storage) >= Some(bytes)
            || api
                .patch(Kind::VOLUME, &volume.metadata, json!({"spec": capacity}))
                .await?;
        if is_current
            && api
                .patch(Kind::CLAIM, &claim.metadata, json!({"status": capacity}))
                .await?
        {
            let message = format!("the volume may now hold {size}");
            events::normal(
                api,
                Kind::CLAIM,
                &claim.metadata,
                "VolumeResizeSuccessful",
                &message,
            )
            .await;
        }
        Ok(())
    }

    async fn remove_finalizer(&self, kind: Kind, object: &Metadata) -> Result<()> {
        let others = Vec::from_iter(object.finalizers.iter().filter(|name| *name != FINALIZER));
        let patch = json!({"metadata": {"finalizers": others}});
        self.api.patch(kind, object, patch).await.map(drop)
    }

    /// Kubernetes has no ID of its own. By convention, the UID of this namespace serves as one.
    async fn cluster_id(&self) -> Result<String> {
        let namespace = self
            .api
            .get::<Namespace>(Kind::NAMESPACE, "", "kube-system");
        let namespace = namespace
            .await?
            .context("there is no namespace kube-system")?;
        Ok(namespace.metadata.uid)
    }

    async fn claim(&self, namespace: &str, name: &str) -> Result<Option<Claim>> {
        self.api.get(Kind::CLAIM, namespace, name).await
    }

    async fn volume(&self, name: &str) -> Result<Option<Volume>> {
        self.api.get(Kind::VOLUME, "", name).await
    }
}

fn class_name(claim: &Claim) -> &str {
    let annotation = claim.metadata.annotation(CLASS_ANNOTATION);
    annotation.unwrap_or(&claim.spec.storage_class_name)
}

fn modes(claim: &Claim) -> impl Iterator<Item = (&'static str, Mode)> {
    let requested = &claim.spec.access_modes;
    MODES
        .into_iter()
        .filter(|(name, _)| requested.iter().any(|it| it == name))
}

fn requested_bytes(claim: &Claim) -> Result<i64> {
    let size = &claim.spec.resources.requests.storage;
    quantity::bytes(size).with_context(|| format!("the storage request {size:?} is out of range"))
}

fn create_request(claim: &Claim, class: &StorageClass) -> Result<CreateVolumeRequest> {
    let spec = &claim.spec;
    ensure!(
        spec.volume_mode != "Block",
        "a PolyFS volume cannot be a block device; use volumeMode: Filesystem"
    );
    ensure!(
        spec.selector.is_none(),
        "a claim with a selector can only bind an existing PersistentVolume"
    );
    ensure!(
        spec.volume_attributes_class_name.is_empty(),
        "a VolumeAttributesClass is not supported; give the options as parameters of the StorageClass"
    );
    let capability = |(_, mode)| VolumeCapability::filesystem(mode, &class.mount_options);
    Ok(CreateVolumeRequest {
        name: plan::volume_name(claim),
        capacity_range: Some(CapacityRange::at_least(requested_bytes(claim)?)),
        volume_capabilities: modes(claim).map(capability).collect(),
        parameters: class.parameters.clone(),
        ..CreateVolumeRequest::default()
    })
}

fn persistent_volume(claim: &Claim, class: &StorageClass) -> Value {
    let (name, metadata) = (plan::volume_name(claim), &claim.metadata);
    json!({
        "metadata": {"name": name, "annotations": {PROVISIONED_BY: NAME}, "finalizers": [FINALIZER]},
        "spec": {
            "accessModes": Vec::from_iter(modes(claim).map(|(name, _)| name)),
            "capacity": {"storage": claim.spec.resources.requests.storage},
            "claimRef": {
                "apiVersion": Kind::CLAIM.version,
                "kind": Kind::CLAIM.name,
                "namespace": metadata.namespace,
                "name": metadata.name,
                "uid": metadata.uid,
            },
            "csi": {"driver": NAME, "volumeHandle": name},
            "mountOptions": class.mount_options,
            "persistentVolumeReclaimPolicy": class.reclaim_policy,
            "storageClassName": class_name(claim),
        },
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_claim_that_lists_a_read_only_mode_first_can_still_write() {
        let mut claim = Claim::default();
        claim.spec.access_modes = vec!["ReadOnlyMany".into(), "ReadWriteOnce".into()];
        let volume = persistent_volume(&claim, &StorageClass::default());
        assert_eq!(
            volume["spec"]["accessModes"],
            json!(["ReadWriteOnce", "ReadOnlyMany"])
        );
    }
}
