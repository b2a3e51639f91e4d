//! The protocol between the agent and the plugin: one JSON request and response per connection to a Unix socket.
//!
//! The two sides may be of different releases: only add fields.

use anyhow::{Context as _, Result};
use polyfs_supervisor::reconciler::Progress;
use polyfs_supervisor::socket;
use serde::{Deserialize, Serialize};

use crate::host_dir::HostDir;

#[derive(Default, Serialize, Deserialize)]
#[serde(default)]
pub(crate) struct Request {
    /// Running containers to check for dead mounts.
    pub(crate) containers: Vec<Container>,
    pub(crate) wants_survey: bool,
    /// The plugin is about to be removed, and should deny that any volume exists.
    pub(crate) is_uninstalling: bool,
}

impl Request {
    pub(crate) fn survey() -> Self {
        Self {
            wants_survey: true,
            ..Self::default()
        }
    }
}

/// A running container that uses PolyFS volumes.
#[derive(Serialize, Deserialize)]
pub(crate) struct Container {
    pub(crate) id: String,
    /// Its first process, in the host's PID namespace.
    pub(crate) pid: i32,
    pub(crate) volumes: Vec<String>,
}

#[derive(Default, Serialize, Deserialize)]
#[serde(default)]
pub(crate) struct Response {
    pub(crate) progress: Progress,
    /// Changes whenever a mount may have died.
    pub(crate) mount_epoch: String,
    /// IDs of the requested containers that have a dead mount, or a bare mount point.
    pub(crate) disconnected: Vec<String>,
    /// IDs of the requested containers whose mount has lost its exclusive volume. They may also be disconnected.
    pub(crate) fenced: Vec<String>,
    /// `None` also from a plugin of release 0.3.0 or earlier.
    pub(crate) survey: Option<Survey>,
    /// Whether the plugin follows [`Request::is_uninstalling`], as one of release 0.4.0 does not.
    pub(crate) denies_volumes: bool,
}

/// The state of the plugin's mount points.
#[derive(Default, Serialize, Deserialize)]
#[serde(default)]
pub(crate) struct Survey {
    pub(crate) has_lost_propagation: bool,
    /// The names of those that have files on the host's disk.
    pub(crate) stranded: Vec<String>,
    /// The engine's local volumes that have no files.
    pub(crate) empty_local_volumes: Vec<String>,
}

pub(crate) async fn call(dir: &HostDir, request: &Request) -> Result<Response> {
    let response = socket::call(dir, request, socket::TIMEOUT).await;
    response.context("cannot reach the plugin")
}
