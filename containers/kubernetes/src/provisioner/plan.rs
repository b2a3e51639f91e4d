//! Decides what a claim or PersistentVolume needs.
//!
//! A finalizer always covers a volume, so none leaks whenever the agent is killed. The claim has it from before the volume
//! is created until the PersistentVolume exists. That has it until the volume is deleted, or is to be retained.

use anyhow::{Result, bail, ensure};
use polyfs_csi::NAME;

use crate::objects::{Claim, Metadata, Reference, Volume};
use crate::quantity;

pub(crate) const FINALIZER: &str = "polyfs/volume";
/// Kubernetes sets this on a claim when it is time to provision, which may be after its pod is scheduled.
pub(super) const PROVISIONER: &str = "volume.kubernetes.io/storage-provisioner";
pub(crate) const PROVISIONED_BY: &str = "pv.kubernetes.io/provisioned-by";
/// The ID of the Kubernetes cluster that provisioned a PersistentVolume. A backup tool copies it to other clusters.
pub(super) const ORIGIN: &str = "polyfs/kubernetes-cluster";
/// Marks an object whose volume, or whose cluster, defers no metadata merely because an earlier release did so by default.
pub(crate) const DEFAULTS: &str = "polyfs/defaults";
pub(crate) const DEFAULTS_VERSION: &str = "2";

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum ClaimAction {
    Provision,
    /// The PersistentVolume now covers the volume.
    RemoveFinalizer,
    /// The claim was deleted or bound elsewhere, and may have a volume without a PersistentVolume.
    Abandon,
    Expand,
}

impl ClaimAction {
    /// The reason that Kubernetes' own controllers give to such a failure.
    pub(super) const fn failure(self) -> &'static str {
        match self {
            Self::Provision | Self::RemoveFinalizer => "ProvisioningFailed",
            Self::Abandon => "ProvisioningCleanupFailed",
            Self::Expand => "VolumeResizeFailed",
        }
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum VolumeAction {
    /// Delete the volume, and then the PersistentVolume.
    Delete,
    /// Let the PersistentVolume go, and keep the volume.
    RemoveFinalizer,
    /// Record this cluster as the origin of a restored PersistentVolume.
    Adopt,
}

impl VolumeAction {
    pub(super) const fn failure(self) -> &'static str {
        match self {
            Self::Delete | Self::RemoveFinalizer => "VolumeFailedDelete",
            Self::Adopt => "ProvisioningFailed",
        }
    }
}

/// The name of both the volume and the PersistentVolume that are provisioned for a claim.
pub(super) fn volume_name(claim: &Claim) -> String {
    format!("pvc-{}", claim.metadata.uid)
}

/// The PersistentVolume that [`for_claim`] needs.
pub(super) fn relevant_volume(claim: &Claim) -> String {
    match has_finalizer(&claim.metadata) || claim.spec.volume_name.is_empty() {
        true => volume_name(claim),
        false => claim.spec.volume_name.clone(),
    }
}

pub(super) fn has_finalizer(object: &Metadata) -> bool {
    object.finalizers.iter().any(|name| name == FINALIZER)
}

pub(crate) fn data_source(claim: &Claim) -> Option<&Reference> {
    let spec = &claim.spec;
    spec.data_source_ref.as_ref().or(spec.data_source.as_ref())
}

/// Whether this driver created the PersistentVolume. It never deletes the volume of any other.
pub(crate) fn is_provisioned(volume: &Volume) -> bool {
    // A copy of a provisioned one has the annotation too, but another name or handle.
    volume.handle() == Some(volume.metadata.name.as_str())
        && volume.metadata.annotation(PROVISIONED_BY) == Some(NAME)
}

/// Whether the PersistentVolume shows that a cluster has data that is still wanted.
///
/// One that waits for the provisioner does not count. Otherwise it and a new cluster would wait for each other.
pub(crate) fn holds_data(volume: &Volume) -> bool {
    is_provisioned(volume) && for_volume(volume).is_none_or(|it| it == VolumeAction::Adopt)
}

/// Fails if something else may still need the volume of a released PersistentVolume. `users` are the PersistentVolumes with
/// its handle, and `cluster` is this Kubernetes cluster's ID.
pub(super) fn check_deletion(volume: &Volume, users: &[Volume], cluster: &str) -> Result<()> {
    const KEEP: &str = "set the reclaim policy Retain to keep the volume";
    if let Some(other) = users
        .iter()
        .find(|it| it.metadata.uid != volume.metadata.uid)
    {
        let name = &other.metadata.name;
        bail!("the PersistentVolume {name} also uses this volume; delete that one, or {KEEP}");
    }
    let origin = volume.metadata.annotation(ORIGIN);
    ensure!(
        origin.is_none_or(|origin| origin == cluster),
        "another Kubernetes cluster provisioned this volume, and may still use it; remove the annotation {ORIGIN} to delete it, or {KEEP}"
    );
    Ok(())
}

pub(super) fn for_claim(claim: &Claim, volume: Option<&Volume>) -> Option<ClaimAction> {
    let (metadata, spec) = (&claim.metadata, &claim.spec);
    // A populator provisions a claim of its own, fills it, and rebinds the volume.
    let has_populator = data_source(claim).is_some_and(|source| {
        let group = source.api_group.as_deref().unwrap_or_default();
        !["", "snapshot.storage.k8s.io"].contains(&group)
    });
    let is_waiting = metadata.annotation(PROVISIONER) == Some(NAME)
        && spec.volume_name.is_empty()
        && !metadata.is_deleted()
        && !has_populator;
    if is_waiting && volume.is_none() {
        return Some(ClaimAction::Provision);
    }
    if has_finalizer(metadata) {
        return Some(
            match volume.is_some() || spec.volume_name == volume_name(claim) {
                true => ClaimAction::RemoveFinalizer,
                false => ClaimAction::Abandon,
            },
        );
    }
    volume?.handle()?;
    let requested = quantity::bytes(&spec.resources.requests.storage).unwrap_or(i64::MAX);
    let is_too_small = requested > quantity::bytes(&claim.status.capacity.storage)?;
    (claim.status.phase == "Bound" && is_too_small).then_some(ClaimAction::Expand)
}

pub(super) fn for_volume(volume: &Volume) -> Option<VolumeAction> {
    let (metadata, spec) = (&volume.metadata, &volume.spec);
    let is_in_use = volume.status.phase == "Bound" && !metadata.is_deleted();
    if is_in_use && is_provisioned(volume) && metadata.annotation(ORIGIN).is_none() {
        return Some(VolumeAction::Adopt);
    }
    let is_claimed = spec.claim_ref.as_ref().is_some_and(|it| !it.uid.is_empty());
    let is_to_delete =
        is_provisioned(volume) && is_claimed && spec.persistent_volume_reclaim_policy == "Delete";
    if is_to_delete {
        // A PersistentVolume that was deleted before its claim keeps the finalizer until it is released.
        let is_done = metadata.is_deleted() && !has_finalizer(metadata);
        return (volume.status.phase == "Released" && !is_done).then_some(VolumeAction::Delete);
    }
    (metadata.is_deleted() && has_finalizer(metadata)).then_some(VolumeAction::RemoveFinalizer)
}

#[cfg(test)]
mod tests {
    use serde_json::{from_value, json};

    use super::*;

    fn claim() -> Claim {
        let metadata = json!({"uid": "1", "annotations": {PROVISIONER: NAME}});
        let spec = json!({"resources": {"requests": {"storage": "2Gi"}}});
        from_value(json!({"metadata": metadata, "spec": spec})).unwrap()
    }

    fn volume(policy: &str, phase: &str) -> Volume {
        from_value(json!({
            "metadata": {"name": "pvc-1", "annotations": {PROVISIONED_BY: NAME, ORIGIN: "here"}, "finalizers": [FINALIZER]},
            "spec": {"csi": {"driver": NAME, "volumeHandle": "pvc-1"}, "claimRef": {"uid": "1"}, "persistentVolumeReclaimPolicy": policy},
            "status": {"phase": phase},
        }))
        .unwrap()
    }

    #[test]
    fn a_volume_is_abandoned_only_if_no_persistent_volume_ever_had_it() {
        let (mut claim, volume) = (claim(), volume("Delete", "Bound"));
        assert_eq!(for_claim(&claim, None), Some(ClaimAction::Provision));
        claim.metadata.finalizers.push(FINALIZER.into());
        assert_eq!(for_claim(&claim, None), Some(ClaimAction::Provision));
        let handed_over = Some(ClaimAction::RemoveFinalizer);
        assert_eq!(for_claim(&claim, Some(&volume)), handed_over);

        claim.spec.volume_name = "static".into();
        assert_eq!(relevant_volume(&claim), "pvc-1");
        assert_eq!(for_claim(&claim, None), Some(ClaimAction::Abandon));

        claim.spec.volume_name.clear();
        claim.metadata.deletion_timestamp = Some(String::new());
        assert_eq!(for_claim(&claim, None), Some(ClaimAction::Abandon));
        assert_eq!(for_claim(&claim, Some(&volume)), handed_over);
        claim.spec.volume_name = "pvc-1".into();
        assert_eq!(for_claim(&claim, None), handed_over);
    }

    #[test]
    fn other_drivers_and_populators_keep_their_claims() {
        let mut populated = claim();
        populated.spec.data_source_ref = from_value(json!({"apiGroup": "images.test"})).unwrap();
        assert_eq!(for_claim(&populated, None), None);
        let mut foreign = claim();
        foreign.metadata.annotations.clear();
        assert_eq!(for_claim(&foreign, None), None);
    }

    #[test]
    fn a_bound_claim_expands_until_its_status_shows_the_request() {
        let (mut claim, mut volume) = (claim(), volume("Delete", "Bound"));
        claim.spec.volume_name = "pvc-1".into();
        claim.status.phase = "Bound".into();
        claim.status.capacity.storage = "2048Mi".into();
        assert_eq!(for_claim(&claim, Some(&volume)), None);
        claim.status.capacity.storage = "2G".into();
        assert_eq!(for_claim(&claim, Some(&volume)), Some(ClaimAction::Expand));
        volume.spec.csi.driver = "other".into();
        assert_eq!(for_claim(&claim, Some(&volume)), None);
    }

    #[test]
    fn only_a_released_volume_with_the_policy_delete_is_deleted() {
        use VolumeAction::{Delete, RemoveFinalizer};
        for (policy, phase, expected) in [
            ("Delete", "Released", [Some(Delete), Some(Delete)]),
            ("Delete", "Bound", [None, None]),
            ("Retain", "Released", [None, Some(RemoveFinalizer)]),
        ] {
            let mut volume = volume(policy, phase);
            let before = for_volume(&volume);
            volume.metadata.deletion_timestamp = Some(String::new());
            assert_eq!([before, for_volume(&volume)], expected, "{policy} {phase}");
        }
        let mut by_hand = volume("Delete", "Released");
        by_hand.metadata.annotations.clear();
        assert_eq!(for_volume(&by_hand), None);
        let mut edited_copy = volume("Delete", "Released");
        edited_copy.spec.csi.volume_handle = "archive".into();
        assert_eq!(for_volume(&edited_copy), None);
    }

    #[test]
    fn a_volume_that_is_used_elsewhere_is_not_deleted() {
        let released = volume("Delete", "Released");
        let mut users = vec![released.clone()];
        assert!(check_deletion(&released, &users, "here").is_ok());
        assert!(check_deletion(&released, &users, "staging").is_err());
        users.push(released.clone());
        users[1].metadata.uid = "other".into();
        assert!(check_deletion(&released, &users, "here").is_err());
    }

    #[test]
    fn a_restored_volume_gets_an_origin_while_it_is_bound() {
        let mut restored = volume("Delete", "Bound");
        restored.metadata.annotations.remove(ORIGIN);
        assert_eq!(for_volume(&restored), Some(VolumeAction::Adopt));
        assert!(holds_data(&restored));
        restored.status.phase = "Released".into();
        assert_eq!(for_volume(&restored), Some(VolumeAction::Delete));
    }

    #[test]
    fn only_wanted_data_prevents_a_new_cluster() {
        for (policy, phase, expected) in [
            ("Delete", "Bound", [true, true]),
            ("Delete", "Released", [false, false]),
            ("Retain", "Released", [true, false]),
        ] {
            let mut volume = volume(policy, phase);
            let before = holds_data(&volume);
            volume.metadata.deletion_timestamp = Some(String::new());
            assert_eq!([before, holds_data(&volume)], expected, "{policy} {phase}");
        }
    }
}
