//! The cluster's volumes, with a copy of their list on disk.
//!
//! Docker takes any failed lookup for "no such volume" and may then create a local one of that name, and a slow lookup
//! stalls the engine's start. So lookups never fail: they fall back on the last known list.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Result, bail, ensure};
use serde::{Deserialize, Serialize};
use tokio::sync::{Notify, watch};
use tokio::time::{Instant, sleep, timeout, timeout_at};

use super::root_options::RootOptions;
use crate::command;
use crate::host_dir::{Entry, HostDir};
use crate::mode;
use crate::options::{EXCLUSIVE, FROM, create_command, imply_exclusive};

/// Docker waits two minutes for a new volume. The cluster finishes a longer copy by itself.
const CLONE_TIMEOUT: Duration = Duration::from_secs(110);
const REFRESH_INTERVAL: Duration = Duration::from_secs(10);
const RETRY_INTERVAL: Duration = Duration::from_secs(1);
const COMMAND_TIMEOUT: Duration = Duration::from_secs(25);
/// How long lookups wait for a current list.
const KNOWN_WAIT: Duration = Duration::from_secs(1);
/// The same before a name is reported as missing: another host may just have created it.
const UNKNOWN_WAIT: Duration = Duration::from_secs(5);
/// How long a mount request waits for the options of a new volume.
const DETAILS_WAIT: Duration = Duration::from_secs(10);
/// How long to wait for a cluster that is starting.
const START_WAIT: Duration = Duration::from_secs(40);
/// An uninstall that is interrupted leaves a working plugin after this time.
const DENIAL_TIME: Duration = Duration::from_secs(30);

/// An element of `polyfs volume list --json`.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub(super) struct Volume {
    pub(super) name: String,
    pub(super) created: Option<String>,
    #[serde(flatten)]
    pub(super) details: serde_json::Map<String, serde_json::Value>,
}

impl Volume {
    fn is_shared(&self) -> bool {
        !self.details.is_empty() && !self.is_exclusive()
    }

    pub(super) fn is_exclusive(&self) -> bool {
        self.details.get(EXCLUSIVE) == Some(&true.into())
    }

    /// Whether it is known to have more than its root.
    pub(super) fn has_files(&self) -> bool {
        self.details.get("used_files").and_then(|it| it.as_u64()) > Some(1)
    }

    /// The hosts on which a local volume of its name has files.
    pub(super) fn local_copies(&self) -> Vec<String> {
        let hosts = self
            .details
            .get("local_copies")
            .cloned()
            .unwrap_or_default();
        serde_json::from_value(hosts).unwrap_or_default()
    }
}

/// The output of a volume command that failed.
#[derive(Default, Deserialize)]
struct Failure {
    code: String,
    why: String,
}

#[derive(Default)]
struct State {
    volumes: BTreeMap<String, Volume>,
    /// When the last successful refresh started.
    fresh_at: Option<Instant>,
    /// When the first refresh after it started. Waits count from here, so an outage delays only the first lookups.
    pending_since: Option<Instant>,
    /// When this host last created, changed or removed a volume. A refresh that started earlier is outdated.
    changed_at: Option<Instant>,
    denies_until: Option<Instant>,
}

pub(super) struct Catalog {
    dir: HostDir,
    state: watch::Sender<State>,
    wanted: Notify,
}

impl Catalog {
    /// Loads the saved list, and keeps it current in the background.
    pub(super) fn start(dir: HostDir) -> Arc<Self> {
        let saved = dir.read(Entry::Catalog).ok().flatten().unwrap_or_default();
        let names: Vec<String> = serde_json::from_str(&saved).unwrap_or_default();
        let volumes = names.into_iter().map(entry).collect();
        let state = watch::Sender::new(State {
            volumes,
            ..State::default()
        });
        let catalog = Arc::new(Self {
            dir,
            state,
            wanted: Notify::new(),
        });
        tokio::spawn(catalog.clone().keep_current());
        catalog
    }

    pub(super) fn contains(&self, name: &str) -> bool {
        self.state.borrow().volumes.contains_key(name)
    }

    /// Whether the volume is known to admit several containers. A bare name, saved or just created, does not tell.
    pub(super) fn is_shared(&self, name: &str) -> bool {
        let state = self.state.borrow();
        state.volumes.get(name).is_some_and(Volume::is_shared)
    }

    pub(super) fn is_exclusive(&self, name: &str) -> bool {
        let state = self.state.borrow();
        state.volumes.get(name).is_some_and(Volume::is_exclusive)
    }

    /// The options that were last declared for the volume, or null.
    pub(super) fn declared(&self, name: &str) -> serde_json::Value {
        let state = self.state.borrow();
        let declared = state
            .volumes
            .get(name)
            .and_then(|it| it.details.get("declared"));
        declared.map(|it| it["options"].clone()).unwrap_or_default()
    }

    /// Keeps only the name of a volume that was just created or changed, until a later refresh.
    pub(super) fn invalidate(&self, name: &str) {
        self.update(|state| {
            state.volumes.extend([entry(name.into())]);
            state.changed_at = Some(Instant::now());
        });
    }

    /// The last known state of a volume.
    pub(super) fn known(&self, name: &str) -> Option<Volume> {
        self.state.borrow().volumes.get(name).cloned()
    }

    /// The same, after a wait if only the name is known. It has no details if the cluster does not respond.
    pub(super) async fn details(&self, name: &str) -> Volume {
        let is_known = |it: &State| {
            it.volumes
                .get(name)
                .is_some_and(|it| !it.details.is_empty())
        };
        if !is_known(&self.state.borrow()) {
            self.wanted.notify_one();
            let mut state = self.state.subscribe();
            let _late = timeout(DETAILS_WAIT, state.wait_for(is_known)).await;
        }
        self.known(name).unwrap_or_else(|| entry(name.into()).1)
    }

    pub(super) async fn root_options(&self, name: &str) -> RootOptions {
        let root = self.details(name).await.details.remove("root");
        RootOptions::parse(&root.unwrap_or_default())
    }

    /// Docker forgets a name whose driver denies that it has the volume.
    pub(super) fn deny_all(&self) {
        let until = Some(Instant::now() + DENIAL_TIME);
        self.state.send_modify(|state| state.denies_until = until);
    }

    pub(super) fn denies_all(&self) -> bool {
        self.state.borrow().denies_until > Some(Instant::now())
    }

    pub(super) async fn get(&self, name: &str) -> Option<Volume> {
        // Every cluster has the volume `default`, so an empty list means that this host has never had one.
        let is_new_host = self.state.borrow().volumes.is_empty();
        let wait = match self.contains(name) {
            true => KNOWN_WAIT,
            false if is_new_host => START_WAIT,
            false => UNKNOWN_WAIT,
        };
        self.await_refresh(wait).await;
        self.state.borrow().volumes.get(name).cloned()
    }

    pub(super) async fn list(&self) -> Vec<Volume> {
        self.await_refresh(KNOWN_WAIT).await;
        self.state.borrow().volumes.values().cloned().collect()
    }

    /// Succeeds if the volume exists, whatever its options, as Docker itself does for a name that it knows.
    /// Only a request for an exclusive volume fails on a shared one, because its user relies on having one writer.
    pub(super) async fn create(
        &self,
        name: &str,
        options: &BTreeMap<String, String>,
    ) -> Result<()> {
        let mut meant = options.clone();
        if let Some(text) = meant.get_mut(mode::KEY) {
            *text = mode::meant(text)?;
        }
        let words = create_command(name, &meant)?;
        let arguments: Vec<_> = words.iter().map(String::as_str).collect();
        let limit = if options.contains_key(FROM) {
            CLONE_TIMEOUT
        } else {
            COMMAND_TIMEOUT
        };
        let deadline = Instant::now() + START_WAIT;
        while let Some(failure) = self.run(&arguments, limit).await? {
            match failure.code.as_str() {
                "exists" if imply_exclusive(|key| options.get(key).map(String::as_str)) => {
                    self.require_exclusive(name).await?;
                    break;
                }
                "exists" => break,
                "unavailable" if Instant::now() < deadline => sleep(RETRY_INTERVAL).await,
                _ => bail!(failure.why),
            }
        }
        super::options::on_create(&self.dir, name, options).await;
        self.invalidate(name);
        Ok(())
    }

    async fn require_exclusive(&self, name: &str) -> Result<()> {
        let arguments = ["volume", "list", "--json"];
        let output = command::output(&self.dir, &arguments, COMMAND_TIMEOUT).await?;
        let volumes: Vec<Volume> = serde_json::from_slice(&command::checked(output)?)?;
        ensure!(
            !volumes.iter().any(|it| it.name == name && it.is_shared()),
            "volume {name} exists and is not exclusive; run `polyfs volume set {name} --exclusive`"
        );
        Ok(())
    }

    /// Succeeds if the volume is already gone.
    pub(super) async fn remove(&self, name: &str) -> Result<()> {
        if let Some(failure) = self
            .run(&["volume", "remove", "--json", "--", name], COMMAND_TIMEOUT)
            .await?
        {
            ensure!(failure.code == "not_found", failure.why);
        }
        self.update(|state| {
            state.volumes.remove(name);
            state.changed_at = Some(Instant::now());
        });
        Ok(())
    }

    async fn run(&self, arguments: &[&str], limit: Duration) -> Result<Option<Failure>> {
        let output = command::output(&self.dir, arguments, limit).await?;
        match serde_json::from_slice(&output.stdout) {
            Ok(failure) if !output.status.success() => Ok(Some(failure)),
            _ => command::checked(output).map(|_| None),
        }
    }

    async fn await_refresh(&self, wait: Duration) {
        let now = Instant::now();
        let deadline = self.state.borrow().pending_since.unwrap_or(now) + wait;
        self.wanted.notify_one();
        let mut state = self.state.subscribe();
        let _late = timeout_at(
            deadline,
            state.wait_for(|state| state.fresh_at >= Some(now)),
        )
        .await;
    }

    async fn keep_current(self: Arc<Self>) {
        let mut was_current = true;
        loop {
            let result = self.refresh().await;
            match &result {
                Ok(()) => drop(timeout(REFRESH_INTERVAL, self.wanted.notified()).await),
                Err(error) if was_current => {
                    tracing::info!(%error, "cannot list volumes; using the last known list");
                }
                Err(_) => sleep(RETRY_INTERVAL).await,
            }
            was_current = result.is_ok();
        }
    }

    async fn refresh(&self) -> Result<()> {
        let started = Some(Instant::now());
        self.state
            .send_modify(|state| state.pending_since = state.pending_since.or(started));
        let output = command::output(&self.dir, &["volume", "list", "--json"], COMMAND_TIMEOUT);
        let volumes: Vec<Volume> = serde_json::from_slice(&command::checked(output.await?)?)?;
        self.update(|state| {
            state.pending_since = None;
            if state.changed_at > started {
                self.wanted.notify_one();
            } else {
                state.volumes = volumes
                    .into_iter()
                    .map(|volume| (volume.name.clone(), volume))
                    .collect();
                state.fresh_at = started;
            }
        });
        Ok(())
    }

    /// Changes the state and saves the names.
    fn update(&self, change: impl FnOnce(&mut State)) {
        self.state.send_modify(change);
        let names: serde_json::Value = self.state.borrow().volumes.keys().cloned().collect();
        if let Err(error) = self.dir.write(Entry::Catalog, &names.to_string()) {
            tracing::warn!("{error:#}");
        }
    }
}

/// A volume of which only the name is known.
fn entry(name: String) -> (String, Volume) {
    (
        name.clone(),
        Volume {
            name,
            ..Volume::default()
        },
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_volume_is_shared_only_if_the_cluster_has_said_so() {
        let is_shared = |json| serde_json::from_str::<Volume>(json).unwrap().is_shared();
        assert!(is_shared(r#"{"name":"a","id":2,"exclusive":false}"#));
        assert!(is_shared(r#"{"name":"a","id":2}"#), "an earlier release");
        assert!(!is_shared(r#"{"name":"a","id":2,"exclusive":true}"#));
        assert!(!entry("a".into()).1.is_shared());
    }

    #[tokio::test]
    async fn saved_names_are_served_while_every_command_fails() {
        let temporary = tempfile::tempdir().unwrap();
        let dir = HostDir(temporary.path().into());
        dir.write(Entry::Catalog, r#"["db"]"#).unwrap();
        let catalog = Catalog::start(dir);
        let earlier = Instant::now() - UNKNOWN_WAIT;
        catalog
            .state
            .send_modify(|state| state.pending_since = Some(earlier));
        assert!(catalog.remove("db").await.is_err());
        assert!(catalog.create("other", &BTreeMap::new()).await.is_err());
        assert_eq!(catalog.get("db").await.unwrap().name, "db");
        assert!(catalog.get("other").await.is_none());
    }
}
