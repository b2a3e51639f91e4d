//! The agent: installs the plugin on its host and keeps it configured.
//!
//! It is not on the data path, so volumes keep working while it is stopped or replaced.

mod backup_services;
mod discovery;
mod exclusive;
mod missing_agents;
mod options;
mod registration;
mod report;
mod restarts;
mod retry;
mod role_labels;
mod watchdog;

pub use self::role_labels::save_role_label;

use std::convert::Infallible;
use std::fs::{self, DirBuilder};
use std::os::unix::fs::DirBuilderExt as _;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, bail, ensure};
use polyfs_supervisor::checks::Checks;
use polyfs_supervisor::disk_key::{self, AgentKey};
use polyfs_supervisor::stop_gate::RestartGate;
use polyfs_supervisor::{agent, host_disks, install, role, secret, tags};
use tokio::sync::watch;
use tokio::time::sleep;

use crate::engine::Docker;
use crate::engine::models::Info;
use crate::host_dir::{Entry, HostDir};
use crate::log_file::Follower;
use crate::settings::Settings;
use crate::{control, engine};
use discovery::Discovery;
use report::HostReporter;
use retry::{Starter, Verdicts};

/// Where the agent's container mounts [`Config::host_path`].
const HOST_MOUNT: &str = "/host";
const ZONE_LABEL: &str = "polyfs.zone=";
/// Overrides [`Config::disks`].
const DISKS_LABEL: &str = "polyfs.data=";
/// Overrides `POLYFS_TAGS`.
const TAGS_LABEL: &str = "polyfs.tags=";
const STARTING_INTERVAL: Duration = Duration::from_secs(2);
const SECRET_INTERVAL: Duration = Duration::from_secs(60);
const RELAY_INTERVAL: Duration = Duration::from_secs(1);

/// The agent's command line.
#[derive(Debug, Default)]
pub struct Config {
    /// The path of the engine's socket.
    pub socket: String,
    /// The directory of the host that is mounted at `/host`.
    pub host_path: PathBuf,
    /// The cluster secret. A host outside a swarm generates one if there is none.
    pub secret_file: Option<PathBuf>,
    /// Waypoints of an existing cluster. With these, the host only mounts.
    pub waypoints: Vec<String>,
    /// A directory on each of the host's data disks. If there are none, the host directory holds the data.
    pub disks: Vec<PathBuf>,
    /// Additional flags for `polyfs node`.
    pub node_flags: Vec<String>,
    /// Additional flags for `polyfs mount`.
    pub mount_flags: Vec<String>,
    /// The key that encrypts the host's disks.
    pub disk_key: Option<AgentKey>,
}

/// Runs the agent until SIGTERM or SIGINT.
///
/// # Errors
/// If its container is misconfigured or the installation fails. Later errors are logged and retried.
pub fn run(config: &Config) -> Result<()> {
    ensure!(
        Path::new(install::MANIFEST).exists() && Path::new(HOST_MOUNT).is_dir(),
        "the agent must run in the PolyFS image, with {} mounted at {HOST_MOUNT}; see docs/guides/docker.md",
        config.host_path.display()
    );
    // A restarted container keeps its files.
    let _absent = fs::remove_file(agent::READY_FILE);
    crate::block_on(async {
        tokio::select! {
            () = crate::termination()? => Ok(()),
            Err(error) = serve(config) => Err(error),
        }
    })
}

async fn serve(config: &Config) -> Result<Infallible> {
    let docker = engine::connect_after_boot(&config.socket).await?;
    let dir = HostDir(Path::new(HOST_MOUNT).join(crate::HOST_DIR_NAME));
    let source = config.host_path.join(crate::HOST_DIR_NAME);
    registration::check_disk(&docker, &dir, &source).await?;
    let created = DirBuilder::new().recursive(true).mode(0o700).create(&dir.0);
    created.with_context(|| format!("cannot create {}", dir.0.display()))?;
    let _lock = dir.lock_for_agent()?;
    disk_key::apply(config.disk_key.as_ref(), &dir)?;
    let mut log = Follower::new(dir.path(Entry::Log))?;
    tokio::spawn(async move {
        loop {
            let _not_created_yet = log.relay(&mut std::io::stderr());
            sleep(RELAY_INTERVAL).await;
        }
    });
    let mut agent = Agent::install(config, docker.clone(), dir.clone()).await?;
    let checks = agent.checks.clone();
    options::start(docker.clone(), dir.clone(), checks.clone())?;
    tokio::spawn(exclusive::watch(
        docker.clone(),
        dir.clone(),
        checks.clone(),
    ));
    tokio::spawn(backup_services::watch(
        docker.clone(),
        dir.clone(),
        checks.clone(),
    ));
    let host_path = source.display().to_string();
    let reporter =
        HostReporter::new(docker.clone(), dir.clone(), host_path, checks.clone()).await?;
    tokio::spawn(reporter.run(agent.has_stale_secret.subscribe()));
    let verdicts = Arc::new(Verdicts::load(dir.clone())?);
    tokio::spawn(restarts::watch(
        docker.clone(),
        dir.clone(),
        verdicts.clone(),
        checks.clone(),
    ));
    let watchdog = watchdog::watch(docker.clone(), dir.clone(), &source);
    let starter = Starter {
        docker,
        dir,
        verdicts,
    };
    tokio::spawn(starter.watch(checks));
    tokio::select! {
        error = watchdog => Err(error),
        never = agent::run(STARTING_INTERVAL, async || agent.reconcile().await) => Ok(never),
    }
}

struct Agent<'a> {
    config: &'a Config,
    docker: Docker,
    dir: HostDir,
    release: String,
    gate: RestartGate,
    checks: Checks,
    discovery: Discovery,
    /// Whether the host keeps its own secret instead of the deployed one.
    has_stale_secret: watch::Sender<bool>,
    secret_chosen_at: Instant,
}

impl<'a> Agent<'a> {
    async fn install(config: &'a Config, docker: Docker, dir: HostDir) -> Result<Self> {
        ensure!(
            config.waypoints.is_empty() || !dir.has_joined(),
            "POLYFS_WAYPOINT would stop this host's storage node; unset it, or uninstall PolyFS and move its directory aside"
        );
        let info = docker.info().await?;
        save_engine_root(&info, &dir)?;
        let has_stale_secret = install_secret(config, &info, &dir).await?;
        if has_stale_secret {
            tracing::warn!(
                "the deployed secret is not the cluster's; keeping this host's. New hosts cannot join until you deploy the current one"
            );
        }
        match &config.secret_file {
            Some(_) => {}
            None if dir.read(Entry::Secret)?.is_some() => {}
            None if config.waypoints.is_empty() && info.swarm().is_none() => {
                dir.write(Entry::Secret, &install::generate_secret()?)?;
            }
            None => bail!("all hosts of a cluster need the same secret; set POLYFS_SECRET_FILE"),
        }
        Ok(Self {
            config,
            gate: RestartGate::default(),
            checks: Checks::default(),
            release: install::runtime(Path::new("/"), &dir).await?,
            discovery: Discovery::new(docker.clone(), dir.clone())?,
            has_stale_secret: watch::Sender::new(has_stale_secret),
            secret_chosen_at: Instant::now(),
            docker,
            dir,
        })
    }

    /// Brings the host up to date. An error gives the reason why it is not ready.
    async fn reconcile(&mut self) -> Result<()> {
        let info = self.docker.info().await?;
        save_engine_root(&info, &self.dir)?;
        // The other hosts may have been unreachable when the secret was chosen.
        if *self.has_stale_secret.borrow() && self.secret_chosen_at.elapsed() > SECRET_INTERVAL {
            let is_stale = install_secret(self.config, &info, &self.dir).await?;
            self.has_stale_secret.send_replace(is_stale);
            self.secret_chosen_at = Instant::now();
        }
        let mut settings = Settings {
            release: self.release.clone(),
            waypoints: self.config.waypoints.clone(),
            node_flags: [
                self.config.node_flags.clone(),
                vec![agent::zone_flag(label(&info, ZONE_LABEL))],
            ]
            .concat(),
            mount_flags: self.config.mount_flags.clone(),
            ..Settings::default()
        };
        let disks = host_disks::flag(&self.dir, label(&info, DISKS_LABEL), &self.config.disks)?;
        settings.node_flags.extend(disks);
        tags::set_flag(&mut settings.node_flags, label(&info, TAGS_LABEL))?;
        if settings.waypoints.is_empty() {
            self.discovery.fill(&info, &mut settings).await?;
            let of_node = self.dir.read(Entry::RoleLabel)?;
            let of_engine = label(&info, &format!("{}=", role_labels::LABEL));
            role::apply(
                &self.dir,
                of_node.as_deref().or(of_engine),
                &self.checks,
                &mut settings,
            )
            .await?;
        }
        let saved = self.gate.save(&self.dir, &settings).await;
        install::wrapper(&self.dir, &settings.waypoints)?;
        // A recovery restarts the plugin itself, and one of an earlier release does so without the lock.
        if !self.dir.is_recovery_running() {
            let source = self.config.host_path.join(crate::HOST_DIR_NAME);
            registration::ensure(&self.docker, &self.dir, &source).await?;
        }
        saved?;
        ensure!(
            !self.dir.is_stopped(),
            "this host's node is stopped for maintenance; `polyfs docker start` starts it"
        );
        let response = control::call(&self.dir, &control::Request::default()).await?;
        response.progress.check(&settings)
    }
}

/// Installs the deployed secret, if any. Returns whether it is stale, and was not installed.
async fn install_secret(config: &Config, info: &Info, dir: &HostDir) -> Result<bool> {
    let Some(path) = &config.secret_file else {
        return Ok(false);
    };
    let peers = match config.waypoints.is_empty() {
        true => discovery::other_managers(info),
        false => config.waypoints.clone(),
    };
    secret::reconcile(dir, path, peers).await
}

/// The plugin reads the containers' options there.
fn save_engine_root(info: &Info, dir: &HostDir) -> Result<()> {
    let root = Some(&info.docker_root_dir).filter(|it| !it.is_empty());
    root.map_or(Ok(()), |root| dir.write(Entry::EngineRoot, root))
}

fn label<'a>(info: &'a Info, prefix: &str) -> Option<&'a str> {
    let mut labels = info.labels.iter();
    labels.find_map(|label| label.strip_prefix(prefix))
}
