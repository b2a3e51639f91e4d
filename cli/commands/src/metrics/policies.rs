//! The metrics of tags, and of the volumes that have a policy.

use std::collections::BTreeMap;

use polyfs_schema::ids::{NodeId, VolumeId};
use polyfs_schema::placement::PlacementStatus;
use polyfs_schema::pool::Policy;
use polyfs_schema::status::{NodeLine, Verdict};

use super::exposition::Exposition;
use crate::volume::policy::replicas_text;

pub(super) fn copy_only_series(out: &mut Exposition, nodes: &[NodeLine], copy_only: &[NodeId]) {
    for node in nodes {
        out.with(&[("node", &node.id.to_string())]);
        out.flag(
            "cluster_node_copy_only",
            "Whether the node holds only non-voting copies.",
            copy_only.contains(&node.id),
        );
    }
}

pub(super) fn series(
    out: &mut Exposition,
    placement: &PlacementStatus,
    policies: &BTreeMap<VolumeId, Policy>,
) {
    for (node, tags) in &placement.tags {
        for tag in tags {
            out.with(&[("node", &node.to_string()), ("tag", tag)]);
            out.flag("cluster_node_tag", "1 for each tag of the node.", true);
        }
    }
    for (id, policy) in policies {
        let Some(volume) = placement.volumes.get(id) else {
            continue;
        };
        out.with(&[
            ("volume", &volume.name),
            ("replicas", &replicas_text(policy.replicas)),
            ("disks", policy.disks.as_deref().unwrap_or("any")),
            ("local", &policy.is_local.to_string()),
        ]);
        out.flag("volume_policy_info", "The volume's policy.", true);
        out.with(&[("volume", &volume.name)]);
        out.flag(
            "volume_available",
            "Whether all pools that the volume reads from have a quorum.",
            volume.health != Verdict::Unavailable,
        );
        out.gauge(
            "volume_lagging_nodes",
            "Nodes without a current copy of a volume with --replicas all.",
            volume.behind.len() as f64,
        );
    }
}
