//! The agent: installs the release on its node, keeps the settings current, and serves CSI.
//!
//! It is not on the data path, so mounted volumes keep working while it is stopped or replaced.

use std::convert::Infallible;
use std::fs;
use std::net::IpAddr;
use std::os::unix::fs::PermissionsExt as _;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, bail, ensure};
use polyfs_csi::{Controller, NAME, Services, grpc};
use polyfs_supervisor::disk_key::{self, AgentKey};
use polyfs_supervisor::host_dir::{self, HostDir};
use polyfs_supervisor::role::{self, HostRole};
use polyfs_supervisor::settings::Settings;
use polyfs_supervisor::stop_gate::RestartGate;
use polyfs_supervisor::{agent, host_disks, install, mount_service, secret, socket, tags};
use tokio::sync::Notify;

use crate::api::{Api, Kind};
use crate::discovery::Discovery;
use crate::objects::{Metadata, Node, Strings};
use crate::pods::LocalPods;
use crate::{HOST_DIR, dead_mounts, guard, leader, registration, report, settings};

/// A copy of the Secret, which commands can try against the other nodes.
const SECRET_FILE: &str = "/run/polyfs-secret";
const SECRET_INTERVAL: Duration = Duration::from_secs(60);
const ZONE_LABEL: &str = "topology.kubernetes.io/zone";
/// With the value `false`, a node only mounts.
const STORAGE_LABEL: &str = "polyfs/storage";
/// Its value is a [`HostRole`]. Unlike the other labels, it applies without a restart of the agent.
const ROLE_LABEL: &str = "polyfs/role";
/// Overrides [`Config::disks`].
const DISKS_ANNOTATION: &str = "polyfs/data";
/// Overrides `POLYFS_TAGS`.
const TAGS_ANNOTATION: &str = "polyfs/tags";
const STARTING_INTERVAL: Duration = Duration::from_secs(1);

/// The agent's command line.
#[derive(Debug, Default)]
pub struct Config {
    pub node_name: String,
    /// The address at which other nodes reach this one.
    pub node_ip: Option<IpAddr>,
    /// Kubelet's root directory, which the pod mounts at the same path.
    pub kubelet_dir: PathBuf,
    /// The node's directory that is mounted at [`HOST_DIR`].
    pub host_path: PathBuf,
    /// Waypoints of an existing cluster. With these, the node only mounts.
    pub waypoints: Vec<String>,
    /// A directory on each of the host's data disks. If there are none, the host directory holds the data.
    pub disks: Vec<PathBuf>,
    /// The labels, as keys and values, that a node needs to start storing data.
    pub storage_labels: Vec<(String, String)>,
    /// Additional flags for `polyfs node`.
    pub node_flags: Vec<String>,
    /// Additional flags for `polyfs mount`.
    pub mount_flags: Vec<String>,
    /// The key that encrypts the host's disks.
    pub disk_key: Option<AgentKey>,
    /// Whether pods without the annotation `polyfs/failover` may be deleted by force.
    pub fails_over: bool,
}

/// Runs the agent until SIGTERM or SIGINT.
///
/// # Errors
/// If its pod is misconfigured or the installation fails. Later errors are logged and retried.
pub fn run(config: &Config) -> Result<()> {
    ensure!(
        Path::new(install::MANIFEST).exists() && Path::new(HOST_DIR).is_dir(),
        "only the DaemonSet polyfs-agent runs this command; see docs/guides/kubernetes.md"
    );
    let registry = config.kubelet_dir.join("plugins_registry");
    ensure!(
        registry.is_dir(),
        "{} is not kubelet's root directory; replace it throughout the manifest, or set the chart's kubeletDir",
        config.kubelet_dir.display()
    );
    crate::noexec::clear(HOST_DIR)?;
    let dir = HostDir::new(HOST_DIR);
    fs::set_permissions(HOST_DIR, fs::Permissions::from_mode(0o700))?;
    let _lock = dir.lock_for_agent()?;
    let registration = registry.join(format!("{NAME}.sock"));
    let result = polyfs_supervisor::block_on(async {
        tokio::select! {
            () = polyfs_supervisor::termination()? => Ok(()),
            result = serve(config, &dir, &registration) => result,
        }
    });
    let _absent = fs::remove_file(registration);
    result
}

async fn serve(config: &Config, dir: &HostDir, registration: &Path) -> Result<()> {
    ensure!(
        config.waypoints.is_empty() || !dir.has_joined(),
        "POLYFS_WAYPOINT would stop this node's storage; unset it, or uninstall PolyFS and move its directory aside"
    );
    disk_key::apply(config.disk_key.as_ref(), dir)?;
    let (api, node) = (&Api::in_cluster()?, &config.node_name);
    report::save(dir, config, api)?;
    let discovery = Discovery::new(api, dir, node)?;
    // Installing the release can take longer than an empty node waits.
    discovery.announce().await;
    let agent = Agent {
        config,
        api,
        dir,
        gate: RestartGate::default(),
        release: install::runtime(Path::new("/"), dir).await?,
        discovery,
        role: None,
        stale_since: None,
    };
    let configured = Notify::new();
    let driver = async {
        // The commands need the settings. Those of an earlier agent will do.
        if Settings::load(dir).is_err() {
            configured.notified().await;
        }
        let endpoint = config.kubelet_dir.join(format!("plugins/{NAME}/csi.sock"));
        let parent = endpoint.parent().expect("the socket is in a directory");
        fs::create_dir_all(parent)?;
        fs::set_permissions(parent, fs::Permissions::from_mode(0o700))?;
        let controller = Arc::new(Controller::new(dir.clone()));
        let pods = LocalPods {
            api: api.clone(),
            node_name: node.clone(),
            kubelet_dir: config.kubelet_dir.clone(),
        };
        let workloads = Box::new(pods.clone());
        let services = Services::new(dir.clone(), node.clone(), controller.clone(), workloads);
        let (csi, kubelet) = (socket::listen(&endpoint)?, socket::listen(registration)?);
        tokio::select! {
            () = grpc::serve(csi, Arc::new(services)) => {}
            () = registration::serve(kubelet, &endpoint) => {}
            () = dead_mounts::watch(&pods, dir) => {}
            () = report::run(dir, config, api) => {}
            () = guard::run(api, dir, &config.node_name, config.node_ip) => {}
            () = leader::run(api, dir, config, &controller) => {}
        }
        Ok(())
    };
    tokio::select! {
        result = driver => result,
        never = agent.run(&configured) => match never {},
    }
}

/// What the node's labels ask for.
struct Role {
    /// The value of [`ROLE_LABEL`].
    label: Option<String>,
    /// `None` if the node only mounts.
    address: Option<IpAddr>,
    node_flags: Vec<String>,
}

/// Why a node with these labels should store no data.
fn exclusion(labels: &Strings, required: &[(String, String)]) -> Option<String> {
    if labels.get(STORAGE_LABEL).is_some_and(|it| it == "false") {
        return Some(format!("has the label {STORAGE_LABEL}=false"));
    }
    if HostRole::parse(labels.get(ROLE_LABEL).map(String::as_str))
        .is_ok_and(|it| it == HostRole::Mounts)
    {
        return Some(format!("has the label {ROLE_LABEL}=mounts"));
    }
    let (key, value) = required
        .iter()
        .find(|(key, value)| labels.get(key) != Some(value))?;
    Some(format!(
        "lacks the label {key}={value} of POLYFS_STORAGE_NODES"
    ))
}

struct Agent<'a> {
    config: &'a Config,
    api: &'a Api,
    dir: &'a HostDir,
    release: String,
    gate: RestartGate,
    discovery: Discovery<'a>,
    /// Read once, with the secret, so that a change reaches one node at a time, by a rolling restart.
    role: Option<Role>,
    /// When the Secret was last found not to be the cluster's.
    stale_since: Option<Instant>,
}

impl Agent<'_> {
    async fn run(mut self, configured: &Notify) -> Infallible {
        settings::check(self.api).await;
        agent::run(STARTING_INTERVAL, async || self.reconcile(configured).await).await
    }

    /// Brings the node up to date. An error gives the reason why it is not ready.
    async fn reconcile(&mut self, configured: &Notify) -> Result<()> {
        let (config, is_external) = (self.config, !self.config.waypoints.is_empty());
        if self.role.is_none()
            || self
                .stale_since
                .is_some_and(|at| at.elapsed() > SECRET_INTERVAL)
        {
            self.install_secret().await?;
        }
        // A node that only mounts may yet get the labels of a storage node, and the cluster may be waiting for its first.
        let is_waiting = |role: &Role| role.address.is_none() && Settings::load(self.dir).is_err();
        let metadata = self.read_metadata().await?;
        let label = metadata.labels.get(ROLE_LABEL);
        let is_relabelled = |role: &Role| role.label.as_ref() != label;
        if self
            .role
            .as_ref()
            .is_none_or(|it| is_waiting(it) || is_relabelled(it))
        {
            self.role = Some(self.role_of(&metadata)?);
        }
        let role = self.role.as_ref().expect("the role has been read");
        let mut settings = Settings {
            release: self.release.clone(),
            waypoints: config.waypoints.clone(),
            node_flags: role.node_flags.clone(),
            mount_flags: config.mount_flags.clone(),
            ..Settings::default()
        };
        if !is_external {
            self.discovery.fill(role.address, &mut settings).await?;
            role::apply(
                self.dir,
                role.label.as_deref(),
                &self.api.checks,
                &mut settings,
            )
            .await?;
        }
        install::wrapper(self.dir, &settings.waypoints)?;
        self.gate.save(self.dir, &settings).await?;
        configured.notify_one();
        ensure!(
            !self.dir.is_stopped(),
            "this node is stopped for maintenance; `polyfs kubernetes start` starts it"
        );
        let state = mount_service::state(self.dir).await;
        let state = state.with_context(|| {
            format!(
                "the pod polyfs-host is not running, or has an earlier host directory and must be replaced. If it still has a wrong image, run `kubectl -n {} delete pod --field-selector status.phase=Pending`",
                self.api.namespace
            )
        })?;
        if let Err(reason) = state.progress.check(&settings) {
            let is_joining =
                settings.address.is_some() && !settings.bootstrap && !self.dir.has_joined();
            match is_joining {
                true => bail!("{reason:#}; {}", self.discovery.total_loss_advice()),
                false => return Err(reason),
            }
        }
        Ok(())
    }

    async fn install_secret(&mut self) -> Result<()> {
        let text = self
            .discovery
            .secret(!self.config.waypoints.is_empty())
            .await?;
        host_dir::replace(Path::new(SECRET_FILE), text.as_bytes(), 0o600)?;
        let peers = Settings::load(self.dir)
            .unwrap_or_default()
            .other_waypoints();
        let is_stale = secret::reconcile(self.dir, Path::new(SECRET_FILE), peers).await?;
        if is_stale && self.stale_since.is_none() {
            tracing::warn!(
                "the Secret is not the cluster's; keeping this node's. New nodes cannot join until it has the current one"
            );
        }
        self.stale_since = is_stale.then(Instant::now);
        Ok(())
    }

    async fn read_metadata(&self) -> Result<Metadata> {
        let name = &self.config.node_name;
        let node = self.api.get::<Node>(Kind::NODE, "", name).await?;
        Ok(node
            .with_context(|| format!("there is no node {name}"))?
            .metadata)
    }

    fn role_of(&self, metadata: &Metadata) -> Result<Role> {
        let labels = &metadata.labels;
        let exclusion = exclusion(labels, &self.config.storage_labels);
        let is_excluded = exclusion.is_some();
        match exclusion {
            // The role label drains such a node.
            Some(_) if self.dir.has_joined() && labels.contains_key(ROLE_LABEL) => {}
            Some(reason) if self.dir.has_joined() => {
                tracing::warn!("this node {reason}, but already stores data and continues to");
            }
            Some(reason) if self.role.is_none() => {
                tracing::info!("this node only mounts, because it {reason}");
            }
            _ => {}
        }
        let zone = labels.get(ZONE_LABEL).filter(|zone| !zone.is_empty());
        let mut node_flags = self.config.node_flags.clone();
        node_flags.push(agent::zone_flag(zone.map(String::as_str)));
        tags::set_flag(&mut node_flags, metadata.annotation(TAGS_ANNOTATION))?;
        let disks = metadata.annotation(DISKS_ANNOTATION);
        node_flags.extend(host_disks::flag(self.dir, disks, &self.config.disks)?);
        Ok(Role {
            label: labels.get(ROLE_LABEL).cloned(),
            address: self
                .config
                .node_ip
                .filter(|_| !is_excluded || self.dir.has_joined()),
            node_flags,
        })
    }
}
