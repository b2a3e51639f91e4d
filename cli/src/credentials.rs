//! Loads this process's secret or token, and implements `polyfs secret new`.

use std::os::fd::AsFd as _;
use std::os::unix::fs::PermissionsExt as _;
use std::path::Path;
use std::time::Duration;

use anyhow::{Context as _, ensure};
use polyfs_node::find::{FindError, Finder};
use polyfs_runtime_tokio::{Credentials, TokioRuntime};

use crate::arguments::{Command, Invocation};
use crate::mount::{self, kept_secret};
use crate::output::{self, usage};

/// The file by which a data directory records `polyfs secure`; also the suffix of that file beside a waypoint's state.
pub(crate) const MARKER: &str = "tls-required";

/// Makes all connections of this process use the given credentials.
pub(crate) fn install(invocation: &Invocation) -> anyhow::Result<()> {
    let options = &invocation.credentials;
    let credentials = match (
        &invocation.command,
        &options.secret_file,
        &options.token_file,
    ) {
        // These connect to nothing, so they work even if the environment names a missing file.
        (
            Command::Secret(_)
            | Command::Umount(_)
            | Command::Reload { .. }
            | Command::Sync { .. }
            | Command::Salvage(_)
            | Command::ManPages { .. }
            | Command::Completions { .. },
            ..,
        )
        | (_, None, None) => return Ok(()),
        // Only the worker connects, and a pipe can be read only once.
        (Command::Mount(command), secret, token) if !mount::worker::is_worker() => {
            if let Some(path) = token.as_ref().or(secret.as_ref())
                && !mount::goes_to_background(command)
            {
                kept_secret::keep(path);
            }
            return Ok(());
        }
        (Command::Mount(_), _, Some(token)) => {
            Credentials::from_token_file(kept_secret::resolve(token))?
        }
        (_, Some(secret), _) => Credentials::from_secret_file(kept_secret::resolve(secret))?,
        (_, None, Some(_)) => {
            return Err(usage(
                "a token only permits `polyfs mount`; this command needs --secret-file",
            ));
        }
    };
    credentials
        .allowing_plaintext(options.allow_plaintext)
        .install();
    Ok(())
}

/// Prints a secret or token. If stdout is a new file, other users lose access to it first.
pub(crate) fn print_private(text: &str) -> anyhow::Result<()> {
    let stdout = std::fs::File::from(std::io::stdout().as_fd().try_clone_to_owned()?);
    let metadata = stdout.metadata()?;
    let mode = metadata.permissions().mode();
    if metadata.is_file() && metadata.len() == 0 && mode & 0o004 != 0 {
        let private = std::fs::Permissions::from_mode(mode & 0o700);
        if let Err(error) = stdout.set_permissions(private) {
            tracing::warn!(%error, "cannot make the output file private; other users can read it");
        }
    }
    output::print(text)
}

/// Applies and records `polyfs secure` by the file `marker`.
pub(crate) fn persist_mode_in(marker: &Path) -> anyhow::Result<()> {
    if let Some(credentials) = Credentials::installed() {
        let persisted = credentials.persist_mode_in(marker);
        return persisted.with_context(|| format!("cannot access {}", marker.display()));
    }
    ensure!(
        !marker.exists(),
        "the cluster requires a secret, as recorded in {}; pass --secret-file or set POLYFS_SECRET_FILE",
        marker.display()
    );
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
