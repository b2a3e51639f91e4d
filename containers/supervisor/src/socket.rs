//! The transport between the agent and the supervisor: one JSON request and response per connection to a Unix socket.

use std::path::Path;
use std::time::Duration;

use anyhow::{Context as _, Result};
use serde::Serialize;
use serde::de::DeserializeOwned;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::{UnixListener, UnixStream};

use crate::host_dir::{Entry, HostDir};

/// The time for a message that needs no work.
pub const TIMEOUT: Duration = Duration::from_secs(10);
const MESSAGE_BYTES_MAX: u64 = 4 << 20;

/// Replaces any socket at `path`.
pub fn listen(path: &Path) -> Result<UnixListener> {
    let _absent = std::fs::remove_file(path);
    UnixListener::bind(path).with_context(|| format!("cannot listen at {}", path.display()))
}

/// Sends a request to the supervisor, and waits up to `limit` for its response.
pub async fn call<T: DeserializeOwned>(
    dir: &HostDir,
    request: &impl Serialize,
    limit: Duration,
) -> Result<T> {
    let mut stream = UnixStream::connect(dir.path(Entry::ControlSocket)).await?;
    send(&mut stream, request).await?;
    receive(&mut stream, limit).await
}

pub async fn send(stream: &mut UnixStream, message: &impl Serialize) -> Result<()> {
    let bytes = serde_json::to_vec(message)?;
    tokio::time::timeout(TIMEOUT, stream.write_all(&bytes)).await??;
    Ok(stream.shutdown().await?)
}

pub async fn receive<T: DeserializeOwned>(stream: &mut UnixStream, limit: Duration) -> Result<T> {
    let (mut limited, mut bytes) = (stream.take(MESSAGE_BYTES_MAX), Vec::new());
    tokio::time::timeout(limit, limited.read_to_end(&mut bytes)).await??;
    Ok(serde_json::from_slice(&bytes)?)
}
