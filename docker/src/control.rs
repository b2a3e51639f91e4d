//! The protocol between the agent and the plugin: one JSON request and response per connection to a Unix socket.
//!
//! The two sides may be of different releases: only add fields.

use std::time::Duration;

use anyhow::{Context as _, Result};
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::UnixStream;

use crate::host_dir::{Entry, HostDir};
use crate::settings::Settings;

const TIMEOUT: Duration = Duration::from_secs(10);
const MESSAGE_BYTES_MAX: u64 = 4 << 20;

#[derive(Default, Serialize, Deserialize)]
#[serde(default)]
pub(crate) struct Request {
    /// Running containers to check for dead mounts.
    pub(crate) containers: Vec<Container>,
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
    /// IDs of the requested containers that have a dead mount.
    pub(crate) disconnected: Vec<String>,
    /// IDs of the requested containers whose mount has lost its exclusive volume. They may also be disconnected.
    pub(crate) fenced: Vec<String>,
}

/// How far the plugin has got with its settings.
#[derive(Clone, Default, Serialize, Deserialize)]
#[serde(default)]
pub(crate) struct Progress {
    pub(crate) settings: Settings,
    /// What the plugin is waiting for, or `None` once the settings are in effect.
    pub(crate) pending: Option<String>,
}

pub(crate) async fn call(dir: &HostDir, request: &Request) -> Result<Response> {
    let exchange = async {
        let mut stream = UnixStream::connect(dir.path(Entry::ControlSocket)).await?;
        send(&mut stream, request).await?;
        receive(&mut stream).await
    };
    exchange.await.context("cannot reach the plugin")
}

pub(crate) async fn send(stream: &mut UnixStream, message: &impl Serialize) -> Result<()> {
    let bytes = serde_json::to_vec(message)?;
    tokio::time::timeout(TIMEOUT, stream.write_all(&bytes)).await??;
    Ok(stream.shutdown().await?)
}

pub(crate) async fn receive<T: DeserializeOwned>(stream: &mut UnixStream) -> Result<T> {
    let (mut limited, mut bytes) = (stream.take(MESSAGE_BYTES_MAX), Vec::new());
    tokio::time::timeout(TIMEOUT, limited.read_to_end(&mut bytes)).await??;
    Ok(serde_json::from_slice(&bytes)?)
}
