//! Loads this process's secret or token, and implements `polyfs secret new`.

use std::os::fd::AsFd as _;
use std::os::unix::fs::PermissionsExt as _;
use std::path::PathBuf;
use std::time::Duration;

use anyhow::{Context as _, ensure};
use polyfs_node::find::{FindError, Finder};
use polyfs_node::runtime::Net as _;
use polyfs_runtime_tokio::{Credentials, TokioRuntime};
use polyfs_schema::security::TlsMode;

use crate::arguments::{Command, Invocation};
use crate::mount::{self, kept_secret};
use crate::output::{self, usage};

/// The marker file of a node or waypoint that has run with TLS only. A forgotten flag must not open it to everyone.
const SECRET_REQUIRED: &str = "secret-required";
/// The marker file of `polyfs secure`, which also overrides `--allow-plaintext`.
const TLS_REQUIRED: &str = "tls-required";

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
        (Command::Briefcase(command), ..) if !crate::briefcase::connects(command) => return Ok(()),
        // The checks of this machine need no secret.
        (Command::Doctor(_), None, _) => return Ok(()),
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
