//! The fields of Kubernetes objects that the agent reads. It writes objects as JSON literals.
//!
//! An object that does not decode fails its whole list, because a missing one could permit a deletion. So each field has a
//! default, and states are strings.

use std::collections::BTreeMap;

use serde::Deserialize;
use serde::de::IgnoredAny;

pub(crate) const COMPONENT_LABEL: &str = "app.kubernetes.io/component";

pub(crate) type Strings = BTreeMap<String, String>;

/// An object with a specification and a status.
#[derive(Clone, Default, Deserialize)]
pub(crate) struct Object<Spec, Status> {
    pub(crate) metadata: Metadata,
    #[serde(default)]
    pub(crate) spec: Spec,
    #[serde(default)]
    pub(crate) status: Status,
}

pub(crate) type Budget = Object<serde_json::Value, serde_json::Value>;
pub(crate) type Claim = Object<ClaimSpec, ClaimStatus>;
pub(crate) type Lease = Object<LeaseSpec, IgnoredAny>;
pub(crate) type Namespace = Object<IgnoredAny, IgnoredAny>;
pub(crate) type Node = Object<NodeSpec, NodeStatus>;
pub(crate) type Pod = Object<PodSpec, PodStatus>;
pub(crate) type Scale = Object<ScaleSpec, IgnoredAny>;
pub(crate) type Snapshot = Object<IgnoredAny, SnapshotStatus>;
pub(crate) type SnapshotContent = Object<ContentSpec, ContentStatus>;
pub(crate) type Volume = Object<VolumeSpec, VolumeStatus>;

#[derive(Deserialize)]
pub(crate) struct List<T> {
    #[serde(default)]
    pub(crate) metadata: ListMetadata,
    #[serde(default = "Vec::new")]
    pub(crate) items: Vec<T>,
}

#[derive(Clone, Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub(crate) struct ListMetadata {
    pub(crate) resource_version: String,
    /// Empty on the last page.
    #[serde(rename = "continue")]
    pub(crate) next_page: String,
}

#[derive(Clone, Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub(crate) struct Metadata {
    pub(crate) name: String,
    pub(crate) namespace: String,
    pub(crate) uid: String,
    pub(crate) resource_version: String,
    pub(crate) deletion_timestamp: Option<String>,
    pub(crate) deletion_grace_period_seconds: Option<i64>,
    pub(crate) labels: Strings,
    pub(crate) annotations: Strings,
    pub(crate) finalizers: Vec<String>,
    pub(crate) owner_references: Vec<Owner>,
}

#[derive(Clone, Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub(crate) struct Owner {
    pub(crate) api_version: String,
    pub(crate) kind: String,
    pub(crate) controller: bool,
}

/// A reference to a claim, or a data source.
#[derive(Clone, Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub(crate) struct Reference {
    pub(crate) api_group: Option<String>,
    pub(crate) kind: String,
    pub(crate) namespace: String,
    pub(crate) name: String,
    pub(crate) uid: String,
}

/// A ConfigMap, or a Secret, whose values are in base64.
#[derive(Clone, Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub(crate) struct Data {
    pub(crate) metadata: Metadata,
    pub(crate) data: Strings,
}

#[derive(Clone, Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub(crate) struct StorageClass {
    pub(crate) provisioner: String,
    pub(crate) parameters: Strings,
    pub(crate) reclaim_policy: String,
    pub(crate) mount_options: Vec<String>,
}

#[derive(Clone, Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub(crate) struct ClaimSpec {
    pub(crate) access_modes: Vec<String>,
    pub(crate) resources: Resources,
    pub(crate) storage_class_name: String,
    pub(crate) volume_name: String,
    pub(crate) volume_mode: String,
    pub(crate) selector: Option<serde_json::Value>,
    pub(crate) data_source: Option<Reference>,
    pub(crate) data_source_ref: Option<Reference>,
    pub(crate) volume_attributes_class_name: String,
}

#[derive(Clone, Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub(crate) struct Resources {
    pub(crate) requests: Capacity,
}

#[derive(Clone, Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub(crate) struct Capacity {
    pub(crate) storage: String,
}

#[derive(Clone, Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub(crate) struct ClaimStatus {
    pub(crate) phase: String,
    pub(crate) capacity: Capacity,
}

#[derive(Clone, Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub(crate) struct VolumeSpec {
    pub(crate) access_modes: Vec<String>,
    pub(crate) capacity: Capacity,
    pub(crate) claim_ref: Option<Reference>,
    pub(crate) csi: CsiSource,
    pub(crate) mount_options: Vec<String>,
    pub(crate) persistent_volume_reclaim_policy: String,
    pub(crate) storage_class_name: String,
}

#[derive(Clone, Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub(crate) struct CsiSource {
    pub(crate) driver: String,
    pub(crate) volume_handle: String,
    pub(crate) volume_attributes: Strings,
    pub(crate) read_only: bool,
}

#[derive(Clone, Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub(crate) struct VolumeStatus {
    pub(crate) phase: String,
}

#[derive(Clone, Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub(crate) struct PodStatus {
    pub(crate) phase: String,
    pub(crate) conditions: Vec<Condition>,
    pub(crate) container_statuses: Vec<ContainerStatus>,
}

#[derive(Clone, Default, Deserialize)]
#[serde(default)]
pub(crate) struct ContainerStatus {
    pub(crate) state: ContainerState,
}

#[derive(Clone, Default, Deserialize)]
#[serde(default)]
pub(crate) struct ContainerState {
    pub(crate) running: Option<IgnoredAny>,
    pub(crate) waiting: Waiting,
}

#[derive(Clone, Default, Deserialize)]
#[serde(default)]
pub(crate) struct Waiting {
    pub(crate) reason: String,
}

#[derive(Clone, Default, Deserialize)]
#[serde(default)]
pub(crate) struct ScaleSpec {
    pub(crate) replicas: usize,
}

#[derive(Clone, Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub(crate) struct LeaseSpec {
    pub(crate) holder_identity: String,
}

#[derive(Clone, Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub(crate) struct NodeSpec {
    pub(crate) unschedulable: bool,
    pub(crate) taints: Vec<Taint>,
}

#[derive(Clone, Default, Deserialize)]
#[serde(default)]
pub(crate) struct Taint {
    pub(crate) key: String,
}

#[derive(Clone, Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub(crate) struct NodeStatus {
    pub(crate) conditions: Vec<Condition>,
    pub(crate) addresses: Vec<NodeAddress>,
}

#[derive(Clone, Default, Deserialize)]
#[serde(default)]
pub(crate) struct NodeAddress {
    pub(crate) address: String,
}

#[derive(Clone, Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub(crate) struct Condition {
    pub(crate) r#type: String,
    pub(crate) status: String,
}

#[derive(Clone, Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub(crate) struct PodSpec {
    pub(crate) node_name: String,
    pub(crate) tolerations: Vec<Toleration>,
    pub(crate) volumes: Vec<PodVolume>,
}

#[derive(Clone, Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub(crate) struct Toleration {
    pub(crate) key: String,
    pub(crate) effect: String,
    pub(crate) toleration_seconds: Option<i64>,
}

#[derive(Clone, Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub(crate) struct PodVolume {
    #[serde(rename = "name")]
    _name: IgnoredAny,
    pub(crate) persistent_volume_claim: Option<ClaimSource>,
    pub(crate) csi: Option<CsiSource>,
    /// Any other source, by the name of its type.
    #[serde(flatten)]
    pub(crate) other: BTreeMap<String, IgnoredAny>,
}

#[derive(Clone, Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub(crate) struct ClaimSource {
    pub(crate) claim_name: String,
    pub(crate) read_only: bool,
}

#[derive(Clone, Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub(crate) struct SnapshotStatus {
    pub(crate) bound_volume_snapshot_content_name: String,
    pub(crate) ready_to_use: bool,
}

#[derive(Clone, Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub(crate) struct ContentSpec {
    pub(crate) driver: String,
    pub(crate) volume_snapshot_ref: Reference,
}

#[derive(Clone, Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub(crate) struct ContentStatus {
    pub(crate) snapshot_handle: String,
    pub(crate) restore_size: i64,
}

impl Metadata {
    pub(crate) const fn is_deleted(&self) -> bool {
        self.deletion_timestamp.is_some()
    }

    /// The owner that replaces the object when it is deleted.
    pub(crate) fn controller(&self) -> Option<&Owner> {
        self.owner_references.iter().find(|owner| owner.controller)
    }

    pub(crate) fn annotation(&self, key: &str) -> Option<&str> {
        self.annotations.get(key).map(String::as_str)
    }
}

impl Node {
    /// Autoscalers taint a node instead of cordoning it.
    pub(crate) fn is_cordoned(&self) -> bool {
        let keys = ["ToBeDeletedByClusterAutoscaler", "karpenter.sh/disrupted"];
        self.spec.unschedulable
            || self
                .spec
                .taints
                .iter()
                .any(|it| keys.contains(&it.key.as_str()))
    }

    /// `True`, `False`, or `Unknown` while its kubelet is unreachable.
    pub(crate) fn readiness(&self) -> Option<&str> {
        let mut conditions = self.status.conditions.iter();
        Some(&conditions.find(|it| it.r#type == "Ready")?.status)
    }
}

impl Pod {
    /// Such a pod only waits for a finalizer, and may already have a replacement.
    pub(crate) fn is_deleted_by_force(&self) -> bool {
        self.metadata.deletion_grace_period_seconds == Some(0)
    }

    pub(crate) fn has_finished(&self) -> bool {
        matches!(self.status.phase.as_str(), "Succeeded" | "Failed")
    }
}

impl Volume {
    pub(crate) fn is_bound_to(&self, claim: &Claim) -> bool {
        let reference = self.spec.claim_ref.as_ref();
        reference.is_some_and(|it| it.uid == claim.metadata.uid)
    }

    /// The name of the PolyFS volume, unless another driver serves it.
    pub(crate) fn handle(&self) -> Option<&str> {
        let csi = &self.spec.csi;
        (csi.driver == polyfs_csi::NAME).then_some(&csi.volume_handle)
    }
}
