//! `polyfs waypoint`: runs the discovery service, or makes it forget a lost cluster.

use std::fmt::Display;
use std::net::SocketAddr;
use std::path::Path;
use std::sync::Arc;

use anyhow::{Context as _, ensure};
use polyfs_cli_support::output::{self, usage};
use polyfs_cli_support::signals;
use polyfs_command_line::values::WAYPOINT_PORT;
use polyfs_command_line::{Forget, NodeOptions, WaypointCommand, WaypointOptions};
use polyfs_daemon::credentials::persist_mode;
use polyfs_daemon::waypoint::serve;
use polyfs_net::waypoint::ask;
use polyfs_runtime_tokio::{Lock, LockError, TokioDir, TokioRuntime, lock_file};
use polyfs_schema::ids::ClusterId;
use polyfs_schema::waypoint::{Answer, Request};

use crate::cluster;
use crate::credentials::default_secret;
use crate::machine::data_dir::data_dir;
use crate::machine::listen::{at_port, hidden_loopback, is_loopback, warn_if_open};

/// The state of `--serve-waypoint`, in a data directory.
pub(crate) const NODE_STATE_FILE: &str = "waypoint/clusters";
/// The directory of the default state files, beside the default data directory.
const DEFAULT_STATES: &str = "polyfs-waypoints";
/// The value of `--state` that records nothing.
const NO_STATE: &str = "/dev/null";

type State = ((Arc<TokioDir>, String), Lock);

/// Serves until a signal arrives, or runs `forget`.
pub(crate) fn run(options: &WaypointOptions) -> anyhow::Result<()> {
    match (&options.command, &options.listen) {
        (Some(WaypointCommand::Forget(forget)), _) => cluster::block_on(forget_at(forget)),
        (None, Some(listen)) => cluster::block_on(run_at(listen, options.state.as_deref())),
        (None, None) => Err(usage("--listen HOST:PORT is required")),
    }
}

async fn run_at(listen: &str, state: Option<&Path>) -> anyhow::Result<()> {
    warn_if_open(listen);
    let runtime = TokioRuntime::new();
    let open = |path: &Path| {
        crate::machine::data_disk::check_waypoint(path)?;
        state_file(path, listen)
    };
    let state = match state {
        Some(path) if path == Path::new(NO_STATE) => None,
        Some(path) => Some(open(path)?),
        // No node can find such a waypoint again after a restart.
        None if listen.ends_with(":0") => None,
        None => {
            let opened = data_dir(None)
                .ok()
                .context("this user has no home directory");
            let opened = opened
                .and_then(|it| open_default(&it.with_file_name(DEFAULT_STATES), listen, open));
            Some(
                opened
                    .context("cannot use the waypoint's default state file; pass --state FILE")?,
            )
        }
    };
    let (state, _lock) = state.unzip();
    let mut end = signals::listen()?;
    let address = serve(&runtime, listen, state)
        .await
        .with_context(|| format!("the waypoint at {listen}"))?;
    if let Some(problem) = hidden_loopback(listen, &address) {
        tracing::warn!("{problem}");
    }
    signals::announce("ready", &address)?;
    end.wait().await;
    Ok(())
}

/// Opens the file of the port, which still applies after the machine's address has changed. A waypoint on loopback, or a
/// second one on that port, has a file for its address.
fn open_default<T>(
    directory: &Path,
    listen: &str,
    open: impl Fn(&Path) -> anyhow::Result<T>,
) -> anyhow::Result<T> {
    let (host, port) = listen.rsplit_once(':').unwrap_or_default();
    let own = directory.join(format!("{port}-{host}"));
    if is_loopback(listen) || own.exists() {
        return open(&own);
    }
    match open(&directory.join(port)) {
        Err(error) if matches!(error.downcast_ref(), Some(LockError::InUse(_))) => open(&own),
        opened => opened,
    }
}

/// Serves a waypoint whose state is in the data directory of a node of this process. Returns the bound address.
///
/// The node holds the lock of the data directory, which covers that state.
pub(crate) async fn serve_in(
    runtime: &TokioRuntime,
    listen: &str,
    data: &Path,
) -> anyhow::Result<String> {
    let (state, _lock) = state_file(&data.join(NODE_STATE_FILE), listen)?;
    let served = serve(runtime, listen, Some(state)).await;
    served.with_context(|| format!("cannot serve the waypoint at {listen}"))
}

/// Starts the waypoint of `polyfs node --serve-waypoint`, if there is one. Returns the waypoints that the node uses.
pub(crate) async fn for_node(
    runtime: &TokioRuntime,
    options: &NodeOptions,
    advertised: &str,
) -> anyhow::Result<Vec<String>> {
    let Some(listen) = options.serve_waypoint.clone() else {
        return Ok(options.waypoint.clone());
    };
    let listen = listen.unwrap_or_else(|| at_port(&options.listen, WAYPOINT_PORT));
    let bound: SocketAddr = serve_in(runtime, &listen, &options.data).await?.parse()?;
    let own = if bound.ip().is_unspecified() {
        at_port(advertised, bound.port())
    } else {
        listen
    };
    if options.waypoint.is_empty() {
        return Ok(vec![own]);
    }
    // It cannot be added: nodes that bootstrap together need identical lists.
    if is_unlisted(&own, &options.waypoint) {
        tracing::warn!(
            "--waypoint does not include {own}, which this node serves; a waypoint knows only the nodes that list it"
        );
    }
    Ok(options.waypoint.clone())
}

/// Whether `own` differs from all of `listed`. A host name may stand for any address.
fn is_unlisted(own: &str, listed: &[String]) -> bool {
    let differs = |own: SocketAddr, other: &String| {
        other.parse::<SocketAddr>().is_ok_and(|other| other != own)
    };
    own.parse::<SocketAddr>()
        .is_ok_and(|own| listed.iter().all(|other| differs(own, other)))
}

/// Opens and locks a waypoint's state file. Two waypoints that shared one would overwrite each other's clusters.
fn state_file(path: &Path, listen: &str) -> anyhow::Result<State> {
    let name = path.file_name().and_then(|name| name.to_str());
    let name = name.with_context(|| format!("{} is not a file path", path.display()))?;
    if name.starts_with('.') {
        return Err(usage(format!(
            "--state {}: hidden files are not read; choose a name without a leading dot",
            path.display()
        )));
    }
    let parent = path
        .parent()
        .filter(|parent| !parent.as_os_str().is_empty());
    let parent = parent.unwrap_or_else(|| Path::new("."));
    if !parent.is_dir() {
        // The new directory must survive a power failure.
        std::fs::create_dir_all(parent)
            .and_then(|()| std::fs::File::open(parent.join(".."))?.sync_all())
            .with_context(|| format!("cannot create {}", parent.display()))?;
    }
    let dir = TokioDir::open(parent).with_context(|| parent.display().to_string())?;
    let lock = lock_file(path)?;
    let migration = default_secret::migration(&[listen.to_owned()]).filter(|_| path.exists());
    persist_mode(|marker| path.with_added_extension(marker), migration)?;
    // The waypoint outlives a failed disk, which must be unmounted for its replacement.
    Ok(((Arc::new(dir.without_descriptor()), name.to_owned()), lock))
}

async fn forget_at(options: &Forget) -> anyhow::Result<()> {
    let parsed = u128::from_str_radix(options.cluster.trim_start_matches("0x"), 16);
    let cluster = parsed.map_err(|_| {
        usage(format!(
            "invalid cluster ID {}; expected the hexadecimal number from the node's log",
            options.cluster
        ))
    })?;
    if options.waypoint.is_empty() {
        return Err(usage(
            "no waypoint is configured; pass --waypoint HOST:PORT, or set POLYFS_WAYPOINT",
        ));
    }
    let runtime = TokioRuntime::new();
    let (mut forgot, mut unknown, mut failed) = (false, Vec::new(), Vec::new());
    // An unreachable waypoint must not keep the request from the others.
    for waypoint in &options.waypoint {
        match send_forget(&runtime, waypoint, ClusterId(cluster)).await {
            Ok(()) => {
                forgot = true;
                output::print(&format!("forgotten by {waypoint}"))?;
            }
            Err(ForgetError::Unknown) => {
                unknown.push(format!("{waypoint} {}", ForgetError::Unknown))
            }
            Err(error) => failed.push(format!("{waypoint} {error}")),
        }
    }
    // A waypoint that does not know the cluster may have forgotten it in an earlier run.
    if !forgot {
        failed.append(&mut unknown);
    }
    ensure!(failed.is_empty(), "{}", failed.join("; "));
    Ok(())
}

/// Why a waypoint did not forget a cluster.
#[derive(Debug)]
enum ForgetError {
    Unknown,
    StillActive(Vec<String>),
    Failed(String),
}

impl Display for ForgetError {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        match self {
            Self::Unknown => write!(f, "knows no such cluster"),
            Self::StillActive(addresses) => write!(
                f,
                "had contact with its nodes within the last minute, at {}; stop them, and try again a minute later",
                addresses.join(", ")
            ),
            Self::Failed(why) => write!(f, "is unreachable: {why}"),
        }
    }
}

async fn send_forget(
    runtime: &TokioRuntime,
    waypoint: &str,
    cluster: ClusterId,
) -> Result<(), ForgetError> {
    match ask(runtime, waypoint, Request::Forget(cluster)).await {
        Ok(reply) => match reply.answer {
            Answer::Done => Ok(()),
            Answer::Members { addresses, .. } => Err(ForgetError::StillActive(addresses)),
            _ => Err(ForgetError::Unknown),
        },
        Err(error) => Err(ForgetError::Failed(error.to_string())),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_default_state_follows_the_port_unless_another_waypoint_uses_it() {
        let directory = tempfile::tempdir().unwrap();
        let start = |listen| {
            let open = |path: &Path| {
                let lock = lock_file(path)?;
                std::fs::write(path, "")?;
                Ok((path.file_name().unwrap().to_owned(), lock))
            };
            open_default(directory.path(), listen, open).unwrap()
        };
        assert_eq!(start("127.0.0.1:7790").0, "7790-127.0.0.1");
        let first = start("10.0.0.1:7790");
        assert_eq!(first.0, "7790");
        assert_eq!(start("10.0.0.2:7790").0, "7790-10.0.0.2");
        drop(first);
        assert_eq!(start("10.0.0.2:7790").0, "7790-10.0.0.2");
        assert_eq!(start("0.0.0.0:7790").0, "7790");
    }
}
