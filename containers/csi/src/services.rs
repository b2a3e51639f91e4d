//! Routes calls to the three services, and answers those whose response is constant.

use std::sync::Arc;

use polyfs_supervisor::host_dir::HostDir;
use prost::Message;

use crate::controller::Controller;
use crate::messages::{
    CapabilitiesResponse, Capability, CapabilityType, ControllerExpandVolumeRequest,
    ControllerExpandVolumeResponse, CreateVolumeResponse, DeleteSnapshotRequest,
    DeleteVolumeRequest, GetPluginInfoResponse, NodeGetInfoResponse,
};
use crate::node::Node;
use crate::snapshots::Snapshots;
use crate::status::{Code, Result, missing};
use crate::workloads::Workloads;

/// The driver's name.
pub const NAME: &str = "polyfs";

const CONTROLLER_SERVICE: i32 = 1;
const ONLINE_EXPANSION: i32 = 1;
/// `CREATE_DELETE_VOLUME`, `CREATE_DELETE_SNAPSHOT`, `LIST_SNAPSHOTS`, `CLONE_VOLUME`, `EXPAND_VOLUME` and
/// `SINGLE_NODE_MULTI_WRITER`.
const CONTROLLER_CAPABILITIES: &[i32] = &[1, 5, 6, 7, 9, 13];
/// `GET_VOLUME_STATS` and `SINGLE_NODE_MULTI_WRITER`. There is no staging, because kubelet can skip those calls.
///
/// Without `VOLUME_MOUNT_GROUP`, kubelet applies `fsGroup` itself. It does not tell a driver the `fsGroupChangePolicy`.
const NODE_CAPABILITIES: &[i32] = &[2, 5];

/// The services of one host.
pub struct Services {
    node_id: String,
    controller: Arc<Controller>,
    snapshots: Snapshots,
    node: Node,
}

impl Services {
    /// The supervisor's mounts in `dir` must propagate to this process, at the same path.
    pub fn new(
        dir: HostDir,
        node_id: String,
        controller: Arc<Controller>,
        workloads: Box<dyn Workloads>,
    ) -> Self {
        Self {
            node_id,
            controller,
            snapshots: Snapshots::new(dir.clone()),
            node: Node::new(dir, workloads),
        }
    }

    /// Returns the encoded response.
    pub(crate) async fn call(&self, method: &str, request: &[u8]) -> Result<Vec<u8>> {
        let (controller, node) = (&self.controller, &self.node);
        Ok(match method.strip_prefix("/csi.v1.").unwrap_or_default() {
            "Identity/GetPluginInfo" => GetPluginInfoResponse {
                name: NAME.into(),
                vendor_version: env!("CARGO_PKG_VERSION").into(),
            }
            .encode_to_vec(),
            "Identity/GetPluginCapabilities" => {
                let mut response = capabilities(&[CONTROLLER_SERVICE]);
                response.capabilities.push(Capability {
                    service: None,
                    volume_expansion: Some(CapabilityType {
                        value: ONLINE_EXPANSION,
                    }),
                });
                response.encode_to_vec()
            }
            // A failed probe restarts the driver, which would not end an outage of the cluster.
            "Identity/Probe" => Vec::new(),
            "Controller/ControllerGetCapabilities" => {
                capabilities(CONTROLLER_CAPABILITIES).encode_to_vec()
            }
            "Controller/CreateVolume" => {
                let volume = Some(controller.create(&decode(request)?).await?);
                CreateVolumeResponse { volume }.encode_to_vec()
            }
            "Controller/DeleteVolume" => {
                let request: DeleteVolumeRequest = decode(request)?;
                controller.delete(&request.volume_id).await?;
                Vec::new()
            }
            "Controller/ValidateVolumeCapabilities" => {
                let response = controller.validate(decode(request)?).await?;
                response.encode_to_vec()
            }
            "Controller/ControllerExpandVolume" => {
                let request: ControllerExpandVolumeRequest = decode(request)?;
                let range = request.capacity_range;
                let range = range.ok_or_else(|| missing("capacity range"))?;
                let capacity_bytes = controller.expand(&request.volume_id, &range).await?;
                ControllerExpandVolumeResponse { capacity_bytes }.encode_to_vec()
            }
            "Controller/CreateSnapshot" => self
                .snapshots
                .create(&decode(request)?)
                .await?
                .encode_to_vec(),
            "Controller/DeleteSnapshot" => {
                let request: DeleteSnapshotRequest = decode(request)?;
                self.snapshots.delete(&request.snapshot_id).await?;
                Vec::new()
            }
            "Controller/ListSnapshots" => self
                .snapshots
                .list(&decode(request)?)
                .await?
                .encode_to_vec(),
            "Node/NodeGetCapabilities" => capabilities(NODE_CAPABILITIES).encode_to_vec(),
            "Node/NodeGetInfo" => NodeGetInfoResponse {
                node_id: self.node_id.clone(),
            }
            .encode_to_vec(),
            "Node/NodePublishVolume" => {
                node.publish(&decode(request)?).await?;
                Vec::new()
            }
            "Node/NodeUnpublishVolume" => {
                node.unpublish(&decode(request)?).await?;
                Vec::new()
            }
            "Node/NodeGetVolumeStats" => node.stats(&decode(request)?).await?.encode_to_vec(),
            _ => return Err(Code::Unimplemented.with(format!("{method} is not supported"))),
        })
    }
}

fn decode<T: Message + Default>(request: &[u8]) -> Result<T> {
    T::decode(request).map_err(|error| Code::InvalidArgument.with(error))
}

fn capabilities(types: &[i32]) -> CapabilitiesResponse {
    let capabilities = types.iter().map(|&value| Capability {
        service: Some(CapabilityType { value }),
        volume_expansion: None,
    });
    CapabilitiesResponse {
        capabilities: capabilities.collect(),
    }
}

#[cfg(test)]
mod tests {
    use std::path::PathBuf;

    use super::*;
    use crate::Verdict;

    struct Unreached;

    impl Workloads for Unreached {
        fn check_not_abandoned<'a>(&'a self, _: &'a [PathBuf]) -> Verdict<'a> {
            unreachable!("nothing is published")
        }
    }

    #[tokio::test]
    async fn an_empty_request_is_refused_before_any_work() {
        let dir = HostDir::new("/nonexistent");
        let controller = Arc::new(Controller::new(dir.clone()));
        let services = Services::new(dir, "node".into(), controller, Box::new(Unreached));
        for method in [
            "Controller/CreateVolume",
            "Controller/DeleteVolume",
            "Controller/ValidateVolumeCapabilities",
            "Controller/ControllerExpandVolume",
            "Controller/CreateSnapshot",
            "Controller/DeleteSnapshot",
            "Node/NodePublishVolume",
            "Node/NodeUnpublishVolume",
            "Node/NodeGetVolumeStats",
        ] {
            for request in [&b""[..], b"\xff"] {
                let result = services.call(&format!("/csi.v1.{method}"), request).await;
                assert_eq!(result.unwrap_err().code, Code::InvalidArgument, "{method}");
            }
        }
        let staged = services.call("/csi.v1.Node/NodeStageVolume", b"").await;
        assert_eq!(staged.unwrap_err().code, Code::Unimplemented);
    }
}
