//! The volume options that services and containers declare. Docker passes them to the plugin only for a new volume.
//!
//! The agent and the plugin collect them, and send them to `polyfs docker apply-options`. The plugin may be of an earlier
//! release than that command: only add fields.

pub(crate) mod services;

use std::collections::{BTreeMap, BTreeSet};
use std::process::Stdio;
use std::time::{Duration, Instant, SystemTime};

use anyhow::{Context as _, Result};
use polyfs_schema::task::Service;
use polyfs_schema::volume::declaration::Declaration;
use serde::{Deserialize, Serialize};
use serde_json::Value;
use tokio::io::AsyncWriteExt as _;

use crate::host_dir::{Entry, HostDir};
use crate::settings::Settings;
use crate::{command, engine, mode};
pub use services::{Membership, membership, names_volume};

const POLL_INTERVAL: Duration = Duration::from_secs(2);
/// An unchanged survey is sent this often, which retries refused edits and clears warnings.
const SEND_INTERVAL: Duration = Duration::from_secs(15);
const SEND_TIMEOUT: Duration = Duration::from_secs(60);
/// The names of the two checks that a manager's report of services depends on. Workers read them.
pub const SWARM_CHECK: &str = "list the swarm's hosts and tasks";
pub const SERVICES_CHECK: &str = "list the swarm's services";

/// The values of each option: none if it has a variable, and several if services disagree.
pub type Options = BTreeMap<String, BTreeSet<String>>;

/// What declares options.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub enum Source {
    /// The request that has created the volume.
    #[default]
    Creation,
    /// A container's `--mount`, by the container's ID.
    Container(String),
    /// The files of a Compose project, by its host's ID and its name.
    Compose(String, String),
    /// The services of a swarm, by its ID and the name of their first stack.
    Services(String, String),
}

impl Source {
    /// The key under which a stored declaration has its source.
    pub const KEY: &str = ".source";

    /// The source of a stored declaration.
    #[must_use]
    pub fn of(declaration: &Declaration) -> Self {
        let text = declaration
            .options
            .get(Self::KEY)
            .map_or("", String::as_str);
        serde_json::from_str(text).unwrap_or_default()
    }

    /// The name of its stack or Compose project.
    #[must_use]
    pub fn stack(self) -> Option<String> {
        match self {
            Self::Compose(_, name) | Self::Services(_, name) => Some(name),
            Self::Creation | Self::Container(_) => None,
        }
    }
}

/// One source's options for one volume.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Declared {
    /// A pattern for [`names_volume`].
    pub volume: String,
    pub source: Source,
    /// When they were deployed, since the Unix epoch. A restart does not change it.
    pub time_ms: u64,
    pub options: Options,
    /// Whether a Compose file has changed since its containers started.
    pub is_undeployed: bool,
}

/// The input of `polyfs docker apply-options`.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Survey {
    /// The name under which the cluster keeps the warnings. A survey without one is partial, and reports nothing.
    pub reporter: Option<String>,
    pub declared: Vec<Declared>,
    /// From a manager: one service for each volume pattern that the swarm's services name.
    pub services: Option<BTreeMap<String, String>>,
    /// From a manager: each pattern with each of its further services.
    pub other_services: BTreeSet<(String, String)>,
    /// From a manager: the swarm's ID, and its services that have such volumes.
    pub swarm: Option<(String, Vec<Service>)>,
}

impl Survey {
    pub(crate) fn new(reporter: Option<String>, declared: Vec<Declared>) -> Self {
        Self {
            reporter,
            declared,
            services: None,
            other_services: BTreeSet::new(),
            swarm: None,
        }
    }

    /// Returns the lines that describe the options which were not applied.
    pub(crate) async fn send(&self, dir: &HostDir, limit: Duration) -> Result<Vec<String>> {
        let mut command = command::polyfs(dir, &Settings::load(dir)?);
        command
            .args(["docker", "apply-options"])
            .stdin(Stdio::piped());
        let mut child = command
            .stdout(Stdio::piped())
            .stderr(Stdio::piped())
            .spawn()?;
        let input = serde_json::to_vec(self)?;
        let run = async {
            if let Some(mut stdin) = child.stdin.take() {
                let _exit_code_tells = stdin.write_all(&input).await;
            }
            child.wait_with_output().await
        };
        let output = tokio::time::timeout(limit, run).await;
        let output = command::checked(output.context("no response from the cluster")??)?;
        Ok(String::from_utf8_lossy(&output)
            .lines()
            .map(Into::into)
            .collect())
    }
}

/// Sends the results of `survey` forever, and logs each new warning.
pub(crate) async fn watch<F>(dir: &HostDir, survey: impl Fn() -> F)
where
    F: Future<Output = Result<Option<Survey>>>,
{
    let (mut sent, mut sent_at) = (None, Instant::now());
    let (mut logged, mut has_failed) = (Vec::new(), false);
    loop {
        tokio::time::sleep(POLL_INTERVAL).await;
        let round = async {
            let Some(survey) = survey().await? else {
                return Ok(());
            };
            let is_empty = survey.declared.is_empty() && survey.services.is_none();
            // A service is usually seen before its volume exists.
            let state = (survey, dir.read(Entry::Catalog)?.filter(|_| !is_empty));
            if sent.as_ref() != Some(&state) || (!is_empty && sent_at.elapsed() > SEND_INTERVAL) {
                let warnings = state.0.send(dir, SEND_TIMEOUT).await?;
                for warning in warnings.iter().filter(|it| !logged.contains(*it)) {
                    tracing::warn!("{warning}");
                }
                (sent, sent_at, logged) = (Some(state), Instant::now(), warnings);
            }
            anyhow::Ok(())
        };
        let result = round.await;
        if let (Err(error), false) = (&result, has_failed) {
            tracing::info!("cannot check the volumes' options; retrying: {error:#}");
        }
        has_failed = result.is_err();
    }
}

/// Milliseconds since the Unix epoch.
#[must_use]
pub fn unix_ms(time: SystemTime) -> u64 {
    let since = time.duration_since(SystemTime::UNIX_EPOCH);
    since.map_or(0, |it| it.as_millis().try_into().unwrap_or(u64::MAX))
}

/// The same for one of Docker's timestamps, or 0.
pub(crate) fn parse_time_ms(time: &Value) -> u64 {
    let time = time
        .as_str()
        .and_then(|it| it.parse::<jiff::Timestamp>().ok());
    time.map_or(0, |it| it.as_millisecond().try_into().unwrap_or(0))
}

pub(crate) fn add_option(options: &mut Options, key: &str, value: Option<&str>) {
    let values = options.entry(key.replace('_', "-")).or_default();
    let meant = |text: &str| mode::meant(text).ok().filter(|_| key == mode::KEY);
    values.extend(value.map(|text| meant(text).unwrap_or_else(|| text.into())));
}

/// The named volumes in Docker's `Mounts` that may be ours. One that names no driver declares nothing.
fn mounted(mounts: &Value) -> impl Iterator<Item = (&str, Option<Options>)> {
    mounts.as_array().into_iter().flatten().filter_map(|mount| {
        let config = &mount["VolumeOptions"]["DriverConfig"];
        let driver = config["Name"].as_str().unwrap_or_default();
        let is_ours = driver.trim_end_matches(":latest") == engine::PLUGIN;
        let mut options = Options::new();
        for (key, value) in config["Options"].as_object().into_iter().flatten() {
            add_option(&mut options, key, value.as_str());
        }
        let name = mount["Source"].as_str().filter(|it| !it.is_empty())?;
        (mount["Type"] == "volume" && (is_ours || driver.is_empty()))
            .then_some((name, is_ours.then_some(options)))
    })
}

/// The options in a container's `--mount`. A task declares none: Swarm also creates tasks from a service's earlier version.
pub(crate) fn of_container(id: &str, container: &Value, host_config: &Value) -> Vec<Declared> {
    if container["Config"]["Labels"][engine::TASK_LABEL].is_string() {
        return Vec::new();
    }
    let declared = mounted(&host_config["Mounts"]).filter_map(|(volume, options)| {
        Some(Declared {
            volume: volume.into(),
            source: Source::Container(id.into()),
            time_ms: parse_time_ms(&container["Created"]),
            options: options?,
            is_undeployed: false,
        })
    });
    declared.collect()
}
