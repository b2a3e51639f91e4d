//! Asks all nodes which replicas they can serve.

use std::time::Duration;

use futures::future::join_all;
use polyfs_access::Access;
use polyfs_client::stale::Sources;
use polyfs_collections::CompactSort as _;
use polyfs_net::runtime::Runtime;
use polyfs_net::wire::{Call, Reply};
use polyfs_schema::ids::{NodeId, VolumeId};
use polyfs_schema::place::Ino;
use polyfs_schema::stale::{NodeSurvey, StaleReply, StaleRequest};
use thiserror::Error;

/// A node that takes longer to connect counts as off.
const CONNECT_DEADLINE: Duration = Duration::from_secs(2);
/// A node with a cold disk reads a record of each replica.
const REPLY_DEADLINE: Duration = Duration::from_secs(20);

/// Why a stale mount cannot start.
#[derive(Clone, Debug, PartialEq, Eq, Error)]
pub enum StaleError {
    /// No node responded to the survey.
    #[error("no reachable node serves stale mounts; they need the cluster secret")]
    NoNode,
    /// No node that responded has a replica of the master group.
    #[error("no reachable node has the list of volumes; start another node")]
    NoCatalog,
    /// The freshest list of volumes lacks this name.
    #[error(
        "the reachable nodes know no volume {0}; check the name, or start a node with newer state"
    )]
    NoVolume(String),
    /// No node that responded has the volume's root directory.
    #[error("no reachable node has the root directory of volume {0}; start another node")]
    NoRoot(String),
    /// The process is shutting down.
    #[error("the mount was stopped before it was ready")]
    Stopped,
}

/// The responses of at least one node, those on this machine first.
pub(super) struct Survey(Vec<(NodeId, NodeSurvey)>);

impl Survey {
    pub(super) async fn take<R: Runtime>(
        access: &Access<R>,
        volume: &str,
    ) -> Result<Self, StaleError> {
        let (mut requests, mut responses) = (Vec::new(), Vec::new());
        for node in access.links().addresses().into_keys() {
            requests.push(ask(access, node, volume));
        }
        responses.extend(join_all(requests).await.into_iter().flatten());
        let local = access.links().local_nodes();
        responses.compact_sort_by_key(|(node, _): &(NodeId, NodeSurvey)| !local.contains(node));
        match responses.is_empty() {
            true => Err(StaleError::NoNode),
            false => Ok(Self(responses)),
        }
    }

    /// The ID and the root of the volume that was asked for. Those of a cluster's first volume are fixed.
    pub(super) fn volume(&self, name: &str) -> Result<(VolumeId, Ino), StaleError> {
        let masters = self
            .0
            .iter()
            .filter_map(|(_, it)| Some((it.master_index?, it.volume)));
        match masters.max() {
            Some((_, volume)) => volume.ok_or_else(|| StaleError::NoVolume(name.into())),
            None if name == "default" => Ok((VolumeId::DEFAULT, VolumeId::DEFAULT.root())),
            None => Err(StaleError::NoCatalog),
        }
    }

    pub(super) fn has_catalog(&self) -> bool {
        self.0.iter().any(|(_, it)| it.master_index.is_some())
    }

    pub(super) fn into_sources(self) -> Sources {
        let mut replicas = Vec::new();
        for (node, survey) in self.0 {
            replicas.extend(survey.replicas.into_iter().map(|it| (node, it)));
        }
        Sources::new(replicas)
    }
}

async fn ask<R: Runtime>(
    access: &Access<R>,
    node: NodeId,
    volume: &str,
) -> Option<(NodeId, NodeSurvey)> {
    let links = access.links();
    access
        .in_time(links.deadline(CONNECT_DEADLINE), links.reach(node))
        .await??;
    let call = Call::Stale(Box::new(StaleRequest::Survey(volume.into())));
    let (Reply::Stale(reply), _) = access.call(node, call, vec![], REPLY_DEADLINE).await? else {
        return None;
    };
    let StaleReply::Survey(survey) = *reply else {
        return None;
    };
    Some((node, survey))
}
