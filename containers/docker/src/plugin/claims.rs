//! Claims a shared volume for each container before it starts, and releases the claim after it has stopped (P23).

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::{Duration, Instant, SystemTime};

use anyhow::{Context as _, Result, anyhow, bail};
use futures::future::join_all;
use parking_lot::Mutex;
use polyfs_schema::task::{MountId, Task, TaskReply, TaskRequest};
use polyfs_supervisor::mounts::{Mounts, Source};
use polyfs_threads::unblock;
use tokio::sync::Mutex as AsyncMutex;
use tokio::time::{sleep, timeout, timeout_at};

use super::catalog::Catalog;
use super::writers::{self, Writer};
use super::{containers, postgres};
use crate::host_dir::HostDir;
use crate::tasks;

const RETRY_INTERVAL: Duration = Duration::from_millis(500);
/// The claims are compared with the containers at the first interval for [`BUSY_TIME`] after a start, and then at the second.
const BUSY_INTERVAL: Duration = Duration::from_secs(1);
const IDLE_INTERVAL: Duration = Duration::from_secs(5);
const BUSY_TIME: Duration = Duration::from_secs(60);
/// Below feature level 11, the master is asked again after this time.
const UNSUPPORTED_PAUSE: Duration = Duration::from_secs(30);
/// The engine has saved the failure of a start within this time.
const FAILURE_TIME: Duration = Duration::from_secs(3);
/// What is left of the time that Docker allows for an unmount request.
const RELEASE_WAIT: Duration = Duration::from_secs(8);

/// A claim that the master may have.
struct Claim {
    began: SystemTime,
    /// The task as the master has confirmed it.
    confirmed: Option<Task>,
}

/// The claims by mount and container ID.
type Table = BTreeMap<(MountId, String), Claim>;

#[derive(Default)]
struct Volume {
    /// Held for one exchange with the master, so that a release never overtakes a later claim.
    table: AsyncMutex<Table>,
    /// Held for a whole mount request. It has the container whose refusal has failed the previous one.
    turn: AsyncMutex<Option<Writer>>,
}

pub(super) struct Claims {
    dir: HostDir,
    catalog: Arc<Catalog>,
    mounts: Arc<Mounts>,
    started: SystemTime,
    volumes: Mutex<BTreeMap<String, Arc<Volume>>>,
    busy_until: Mutex<Instant>,
    unsupported_until: Mutex<Instant>,
}

impl Claims {
    pub(super) fn start(dir: HostDir, catalog: Arc<Catalog>, mounts: Arc<Mounts>) -> Arc<Self> {
        let claims = Arc::new(Self {
            dir,
            catalog,
            mounts,
            // File times lag behind the clock, and the engine may have waited for the plugin.
            started: SystemTime::now() - FAILURE_TIME,
            volumes: Mutex::default(),
            busy_until: Mutex::new(Instant::now()),
            unsupported_until: Mutex::new(Instant::now()),
        });
        tokio::spawn(claims.clone().keep_current());
        claims
    }

    /// A container's start that began earlier was cut off with the engine.
    pub(super) const fn started(&self) -> SystemTime {
        self.started
    }

    /// Waits until every container that is starting with the volume may do so, since the request may be for any of them.
    pub(super) async fn on_mount(&self, name: &str, end: Instant) -> Result<()> {
        if self.catalog.is_exclusive(name) {
            return Ok(());
        }
        let volume = self.volumes.lock().entry(name.into()).or_default().clone();
        let mut refused = volume.turn.lock().await;
        if let Some(refused) = refused.take() {
            let _still_starting = timeout(FAILURE_TIME, self.await_failure(&refused)).await;
        }
        let starting = self.writers().await.unwrap_or_else(|error| {
            // A failure here would stop every container with a shared volume.
            tracing::error!(volume = name, "cannot fence replaced tasks: {error:#}");
            Vec::new()
        });
        for writer in starting
            .iter()
            .filter(|it| it.is_starting && it.volume == name)
        {
            if let Err(error) = self.claim(&volume, writer, end).await {
                *refused = Some(writer.clone());
                return Err(error);
            }
        }
        *self.busy_until.lock() = Instant::now() + BUSY_TIME;
        Ok(())
    }

    /// Releases the claims of the containers that have stopped, so that their successors need not wait.
    pub(super) async fn on_unmount(&self, name: &str) {
        let Some(volume) = self.volumes.lock().get(name).cloned() else {
            return;
        };
        let release = async { self.release(name, &mut *volume.table.lock().await).await };
        let _retried_later = timeout(RELEASE_WAIT, release).await;
    }

    async fn await_failure(&self, refused: &Writer) {
        let is_it =
            |it: &Writer| it.task.container == refused.task.container && it.began == refused.began;
        while self.writers().await.is_ok_and(|all| all.iter().any(is_it)) {
            sleep(RETRY_INTERVAL / 5).await;
        }
    }

    async fn writers(&self) -> Result<Vec<Writer>> {
        let (directory, since) = (containers::directory(&self.dir)?, self.started);
        let host = nix::unistd::gethostname()?.to_string_lossy().into_owned();
        let writers = unblock(move || writers::read(&directory, &host, since)).await?;
        writers.context("cannot read the engine's containers")
    }

    async fn claim(&self, volume: &Volume, writer: &Writer, end: Instant) -> Result<()> {
        let (name, started) = (&writer.volume, Instant::now());
        let mut awaited = None;
        while let Ok(reply) = timeout_at(end.into(), self.attempt(volume, writer, started)).await {
            match reply {
                Ok(TaskReply::Done | TaskReply::Unsupported) => return Ok(()),
                Ok(TaskReply::HeldByPostgres(holder)) => bail!(
                    "PostgreSQL's data directory in volume {name} is in use by container {} on {}, and a second server would corrupt it; stop that one first, or mount the volume read-only",
                    holder.name,
                    holder.host
                ),
                Ok(TaskReply::Outdated) => {
                    bail!(
                        "a later task has replaced {} on volume {name}",
                        writer.task.name
                    )
                }
                Ok(TaskReply::Wait(Some(holder))) => {
                    if awaited.as_ref() != Some(&holder) {
                        let (container, host) = (&holder.name, &holder.host);
                        tracing::info!(volume = name, container, host, "waiting for a container");
                    }
                    awaited = Some(holder);
                }
                Ok(TaskReply::Wait(None)) | Err(_) => awaited = None,
                Ok(other) => bail!(
                    "cannot claim volume {name} for {}: {other:?}",
                    writer.task.name
                ),
            }
            sleep(RETRY_INTERVAL).await;
        }
        let cause = awaited.map_or_else(
            || "the cluster is unavailable".into(),
            |it| format!("container {} on {} is not fenced yet", it.name, it.host),
        );
        Err(anyhow!(
            "cannot claim volume {name}: {cause}; run `polyfs status` for the cause"
        ))
    }

    async fn attempt(
        &self,
        volume: &Volume,
        writer: &Writer,
        started: Instant,
    ) -> Result<TaskReply> {
        let mut table = volume.table.lock().await;
        // The predecessor may be of this host, or an earlier run of the same container.
        let _replaced_instead =
            timeout(RELEASE_WAIT, self.release(&writer.volume, &mut table)).await;
        let mount = self.mounts.id(&Source::writable(&writer.volume));
        let mount = mount.context("the mount has exited")?;
        let claim = table.entry((mount, writer.task.container.clone()));
        let claim = claim.or_insert(Claim {
            began: writer.began,
            confirmed: None,
        });
        if std::mem::replace(&mut claim.began, writer.began) != writer.began {
            claim.confirmed = None;
        }
        if claim.confirmed.is_some() {
            return Ok(TaskReply::Done);
        }
        let request = TaskRequest::Claim {
            mount,
            task: Box::new(writer.task.clone()),
            waited: started.elapsed(),
        };
        let reply = tasks::request(&self.dir, &request).await?;
        claim.confirmed = (reply == TaskReply::Done).then(|| writer.task.clone());
        Ok(reply)
    }

    /// Releases the claims of runs that have ended. Their writes are saved first, or they could overwrite a successor's.
    async fn release(&self, name: &str, table: &mut Table) -> Result<()> {
        let writers = self.writers().await?;
        let has_ended = |((_, container), claim): &(&(MountId, String), &Claim)| {
            let mut runs = writers.iter().filter(|it| it.task.container == *container);
            !runs.any(|it| it.began == claim.began)
        };
        let ended = Vec::from_iter(table.iter().filter(has_ended).map(|it| it.0.clone()));
        if !ended.is_empty() {
            self.mounts.save(&Source::writable(name)).await?;
        }
        for (mount, container) in ended {
            tasks::request(&self.dir, &TaskRequest::Release(mount, container.clone())).await?;
            table.remove(&(mount, container));
        }
        Ok(())
    }

    /// Records the containers that run without a claim, and those in which PostgreSQL has started since.
    async fn record(&self, name: &str, table: &mut Table, running: &[Writer]) -> Result<()> {
        let Some(mount) = self.mounts.id(&Source::writable(name)) else {
            return Ok(());
        };
        for Writer { task, began, .. } in running.iter().filter(|it| it.volume == name) {
            let claim = table.entry((mount, task.container.clone()));
            let claim = claim.or_insert(Claim {
                began: *began,
                confirmed: None,
            });
            // A server that restarts inside its container keeps its directory.
            let is_known = |known: &Task| known == task || !task.is_postgres;
            if claim.confirmed.as_ref().is_some_and(is_known)
                || Instant::now() < *self.unsupported_until.lock()
            {
                continue;
            }
            let request = TaskRequest::Record(mount, Box::new(task.clone()));
            match tasks::request(&self.dir, &request).await? {
                TaskReply::Done => claim.confirmed = Some(task.clone()),
                TaskReply::Wait(_) => {}
                _ => *self.unsupported_until.lock() = Instant::now() + UNSUPPORTED_PAUSE,
            }
        }
        Ok(())
    }

    /// The running writers, with the data directories that their servers really use.
    async fn running(&self) -> Result<Vec<Writer>> {
        let mut writers = self.writers().await?;
        writers.retain(|it| !it.is_starting && !self.catalog.is_exclusive(&it.volume));
        let servers = unblock(postgres::running).await?;
        for writer in &mut writers {
            let own = servers
                .iter()
                .filter(|it| it.cgroups.contains(&writer.task.container));
            if let Some(data_dir) = own.filter_map(|it| writer.locate(&it.data_dir)).min() {
                (writer.task.data_dir, writer.task.is_postgres) = (Some(data_dir), true);
            }
        }
        Ok(writers)
    }

    async fn keep_current(self: Arc<Self>) {
        loop {
            let is_busy = Instant::now() < *self.busy_until.lock();
            sleep(if is_busy {
                BUSY_INTERVAL
            } else {
                IDLE_INTERVAL
            })
            .await;
            let volumes = self.volumes_in_use();
            if volumes.is_empty() {
                continue;
            }
            let Ok(running) = self.running().await else {
                continue;
            };
            join_all(volumes.iter().map(async |(name, volume)| {
                let mut table = volume.table.lock().await;
                let is_running = |((_, container), claim): (&(MountId, String), &Claim)| {
                    let mut runs = running.iter().filter(|it| it.task.container == *container);
                    runs.any(|it| it.began == claim.began)
                };
                let update = async {
                    if !table.iter().all(is_running) {
                        self.release(name, &mut table).await?;
                    }
                    self.record(name, &mut table, &running).await
                };
                if let Err(error) = update.await {
                    polyfs_log::debug!(volume = name, "cannot update the claims yet: {error:#}");
                }
            }))
            .await;
        }
    }

    fn volumes_in_use(&self) -> Vec<(String, Arc<Volume>)> {
        let mut volumes = self.volumes.lock();
        volumes.retain(|_, it| {
            Arc::strong_count(it) > 1 || !it.table.try_lock().is_ok_and(|table| table.is_empty())
        });
        for mount in self.mounts.active() {
            volumes.entry(mount.source.volume).or_default();
        }
        Vec::from_iter(volumes.clone())
    }
}
