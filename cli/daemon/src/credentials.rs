//! Keeps a node or waypoint from running with missing or wrong credentials.

use std::fs::File;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use anyhow::{Context as _, ensure};
use polyfs_net::find::{FindError, Finder};
use polyfs_net::runtime::Net as _;
use polyfs_runtime_tokio::{Credentials, PlaintextPeers, TokioRuntime};
use polyfs_schema::security::TlsMode;

/// The marker file of a node or waypoint that has run with TLS only. A forgotten flag must not open it to everyone.
const SECRET_REQUIRED: &str = "secret-required";
/// The marker file of `polyfs secure`, which also overrides `--allow-plaintext`.
const TLS_REQUIRED: &str = "tls-required";

/// Fails if the marker files record a secret. `path_of` locates one by its name.
pub fn check_unmarked(path_of: impl Fn(&str) -> PathBuf) -> anyhow::Result<()> {
    for marker in [TLS_REQUIRED, SECRET_REQUIRED].map(path_of) {
        ensure!(
            !marker.exists(),
            "the cluster requires a secret; pass --secret-file or set POLYFS_SECRET_FILE. To allow plaintext on purpose, delete {} and pass --no-secret",
            marker.display()
        );
    }
    Ok(())
}

/// Applies and maintains the marker files. `path_of` locates one by its name. Call it before accepting connections.
///
/// Without markers, the cluster has been open, and the peers of `migration` may use plaintext until `polyfs secure`. Only the
/// first call of a process decides that.
pub fn persist_mode(
    path_of: impl Fn(&str) -> PathBuf,
    migration: Option<PlaintextPeers>,
) -> anyhow::Result<()> {
    static IS_DECIDED: AtomicBool = AtomicBool::new(false);
    let Some(mut credentials) = Credentials::installed() else {
        return check_unmarked(path_of);
    };
    let [enforced, used] = [TLS_REQUIRED, SECRET_REQUIRED].map(path_of);
    let is_absent = |marker: &PathBuf| matches!(marker.try_exists(), Ok(false));
    if !IS_DECIDED.swap(true, Ordering::AcqRel)
        && let Some(peers) = migration
        && credentials.tls_mode() == TlsMode::Required
        && is_absent(&enforced)
        && is_absent(&used)
    {
        tracing::warn!(
            "the cluster had no secret, so it still accepts plaintext; run `polyfs secure` once every node, waypoint and mount has the secret"
        );
        credentials = credentials.allowing_plaintext_with(peers);
    }
    let persisted = credentials.persist_mode_in(&enforced);
    persisted.with_context(|| format!("cannot access {}", enforced.display()))?;
    // A full disk must not keep a node from starting.
    if credentials.tls_mode() == TlsMode::Required
        && !used.exists()
        && let Err(error) = create(&used)
    {
        tracing::warn!(%error, file = %used.display(), "cannot record that a secret is required");
    }
    Ok(())
}

fn create(marker: &Path) -> std::io::Result<()> {
    File::create(marker)?.sync_all()?;
    File::open(std::path::absolute(marker)?.with_file_name(""))?.sync_all()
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
