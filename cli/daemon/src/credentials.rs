//! Keeps a node or waypoint from running with missing or wrong credentials.

use std::path::PathBuf;
use std::time::Duration;

use anyhow::{Context as _, ensure};
use polyfs_net::find::{FindError, Finder};
use polyfs_net::runtime::Net as _;
use polyfs_runtime_tokio::{Credentials, TokioRuntime};
use polyfs_schema::security::TlsMode;

/// The marker file of a node or waypoint that has run with TLS only. A forgotten flag must not open it to everyone.
const SECRET_REQUIRED: &str = "secret-required";
/// The marker file of `polyfs secure`, which also overrides `--allow-plaintext`.
const TLS_REQUIRED: &str = "tls-required";

/// Applies and maintains the marker files. `path_of` locates one by its name.
pub(crate) fn persist_mode(path_of: impl Fn(&str) -> PathBuf) -> anyhow::Result<()> {
    let [enforced, used] = [TLS_REQUIRED, SECRET_REQUIRED].map(path_of);
    let Some(credentials) = Credentials::installed() else {
        for marker in [enforced, used] {
            ensure!(
                !marker.exists(),
                "the cluster requires a secret; pass --secret-file or set POLYFS_SECRET_FILE. To allow plaintext on purpose, delete {}",
                marker.display()
            );
        }
        return Ok(());
    };
    let persisted = credentials.persist_mode_in(&enforced);
    persisted.with_context(|| format!("cannot access {}", enforced.display()))?;
    // A full disk must not keep a node from starting.
    if credentials.tls_mode() == TlsMode::Required
        && !used.exists()
        && let Err(error) = std::fs::File::create(&used).and_then(|file| file.sync_all())
    {
        tracing::warn!(%error, file = %used.display(), "cannot record that a secret is required");
    }
    Ok(())
}

/// Completes if every waypoint rejects this process's credentials. A new node would otherwise wait forever.
pub(crate) async fn rejected_by(runtime: TokioRuntime, waypoints: Vec<String>) -> FindError {
    let finder = Finder::waypoints(runtime, waypoints);
    loop {
        if let Err(denied @ FindError::Denied { .. }) = finder.find().await {
            return denied;
        }
        tokio::time::sleep(Duration::from_secs(5)).await;
    }
}
