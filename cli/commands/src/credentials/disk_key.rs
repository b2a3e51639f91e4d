//! Loads the keys of `--disk-key-file`, for the commands that open data directories and for the agents.

use std::os::unix::fs::FileTypeExt as _;
use std::path::{Path, PathBuf};
use std::sync::OnceLock;
use std::time::Duration;

use anyhow::{Context as _, Result, anyhow, ensure};
use polyfs_cli_support::output::usage;
use polyfs_command_line::docker_options::DockerCommand;
use polyfs_command_line::kubernetes_options::KubernetesCommand;
use polyfs_command_line::{Command, Invocation, Node, NodeCommand};
use polyfs_daemon::encryption;
use polyfs_mount::kept_secret;
use polyfs_runtime_tokio::{DiskKey, load_disk_keys, parse_disk_keys};
use polyfs_supervisor::disk_key::{self, AgentKey};
use polyfs_supervisor::host_dir::Entry;
use polyfs_supervisor::local_host::LocalHost;

/// The name of the systemd credential.
const CREDENTIAL: &str = "disk-key";
const RETRY_INTERVAL: Duration = Duration::from_millis(500);

static AGENT_KEY: OnceLock<AgentKey> = OnceLock::new();

/// Makes the keys available to the command, if it uses them. `is_child` says whether it runs one disk for another process.
pub(crate) fn install(invocation: &Invocation, is_child: bool) -> Result<()> {
    let path = invocation.disk_key.disk_key_file.clone();
    let path = path.or_else(systemd_credential);
    let keys = match (&invocation.command, path) {
        // Each disk's node reads the key, and a pipe can be read only once.
        (Command::Node(Node::Run(node)), Some(path))
            if node.directories().len() > 1 && !is_child =>
        {
            kept_secret::keep(&path);
            match is_served(&path) {
                true => Vec::new(),
                false => load(&path)?,
            }
        }
        (Command::Up(_) | Command::Node(Node::Run(_)), Some(path)) => {
            let keys = wait_for(&path)?;
            if is_cluster_secret(invocation, &keys) {
                tracing::warn!(
                    "the disk key is also the cluster secret, which every mount has; use a key of its own"
                );
            }
            keys
        }
        (
            Command::Recover(_)
            | Command::Salvage(_)
            | Command::Node(Node::Admin(NodeCommand::AcceptLogLoss { .. }))
            | Command::Docker(DockerCommand::Recover(_))
            | Command::Kubernetes(KubernetesCommand::Recover(_)),
            path,
        ) => path.map_or_else(|| Ok(from_agent()), |path| load(&path))?,
        (
            Command::Docker(DockerCommand::Agent(_))
            | Command::Kubernetes(KubernetesCommand::Agent(_)),
            Some(path),
        ) => return load_for_agent(invocation, &path),
        (Command::Mount(mount), Some(_)) if mount.cache.cache_dir.is_some() => {
            return Err(usage(
                "--cache-dir would keep plain copies of files on a host with a disk key; remove it, and delete that directory",
            ));
        }
        _ => return Ok(()),
    };
    encryption::install(keys, invocation.disk_key.allow_plain_disks);
    Ok(())
}

/// The key that an agent was deployed with.
pub(crate) fn of_agent() -> Option<AgentKey> {
    AGENT_KEY.get().cloned()
}

/// The size of an agent's disk cache. The cache is plain, so a host with a key has none.
pub(crate) fn allowed_cache(bytes: Option<u64>) -> Option<u64> {
    if bytes.is_some() && AGENT_KEY.get().is_some() {
        tracing::warn!("ignoring POLYFS_CACHE_SIZE: a host with a disk key has no disk cache");
        return None;
    }
    bytes
}

fn systemd_credential() -> Option<PathBuf> {
    let directory = PathBuf::from(std::env::var_os("CREDENTIALS_DIRECTORY")?);
    Some(directory.join(CREDENTIAL)).filter(|path| path.exists())
}

/// Whether the key comes from a socket. That of an agent may not exist yet.
fn is_served(path: &Path) -> bool {
    path.metadata().is_ok_and(|it| it.file_type().is_socket())
        || agent_socket().is_some_and(|socket| socket == path && !path.exists())
}

fn agent_socket() -> Option<PathBuf> {
    LocalHost::detect().map(|host| host.dir().path(Entry::DiskKey))
}

fn load(path: &Path) -> Result<Vec<DiskKey>> {
    if !is_served(path) {
        return Ok(load_disk_keys(&kept_secret::resolve(path))?);
    }
    let context = || format!("cannot get the disk key from {}", path.display());
    let text = disk_key::fetch(path).with_context(context)?;
    let keys = parse_disk_keys(&text).map_err(|problem| anyhow!(problem));
    keys.with_context(context)
}

/// As [`load`], but waits for a socket's server, and for whatever stands in for the agent.
fn wait_for(path: &Path) -> Result<Vec<DiskKey>> {
    let mut has_warned = false;
    loop {
        match load(path) {
            Err(error) if is_served(path) || agent_socket().is_some_and(|it| it == path) => {
                if !std::mem::replace(&mut has_warned, true) {
                    tracing::warn!("waiting for the disk key: {error:#}");
                }
                std::thread::sleep(RETRY_INTERVAL);
            }
            result => return result,
        }
    }
}

/// The keys of this host's agent, if it runs and has any. Without them, only an encrypted directory fails to open.
fn from_agent() -> Vec<DiskKey> {
    let keys = agent_socket().and_then(|socket| load(&socket).ok());
    keys.unwrap_or_default()
}

fn load_for_agent(invocation: &Invocation, path: &Path) -> Result<()> {
    let keys = load_disk_keys(path)?;
    ensure!(
        !is_cluster_secret(invocation, &keys),
        "the disk key must differ from the cluster secret, which is stored on every host; create another with `polyfs secret new`"
    );
    let key = AgentKey::new(std::fs::read(path)?, keys[0].fingerprint());
    AGENT_KEY.get_or_init(|| key);
    Ok(())
}

fn is_cluster_secret(invocation: &Invocation, keys: &[DiskKey]) -> bool {
    let installed = polyfs_runtime_tokio::Credentials::installed();
    let file = invocation.credentials.secret_file.as_deref();
    let file = file.or_else(|| installed.as_ref().map(|it| it.path()));
    let secrets = file.filter(|it| it.is_file()).map(load_disk_keys);
    let secrets = secrets.and_then(Result::ok).unwrap_or_default();
    let is_current = |secret: &DiskKey| keys[0].unwrap(&secret.wrap(secret)).is_some();
    secrets.iter().any(is_current)
}
