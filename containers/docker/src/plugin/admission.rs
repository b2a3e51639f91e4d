//! Gives a container its mount. If it asks for an exclusive volume, the volume is exclusive first, or the request fails.

use std::path::PathBuf;
use std::sync::Arc;
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, bail, ensure};
use polyfs_schema::host::HostReport;
use polyfs_supervisor::mounts::{Mounts, Source};
use polyfs_supervisor::volumes::Failure;
use tokio::time::{sleep, timeout_at};

use super::catalog::{Catalog, Volume};
use super::claims::Claims;
use super::creations::Creations;
use super::fill_gate::{FillGate, Request};
use super::readers::Demand;
use super::{MOUNT_WAIT, containers};
use crate::exclusive;
use crate::host_dir::{Entry, HostDir};

const RETRY_INTERVAL: Duration = Duration::from_secs(1);

#[derive(Clone)]
pub(super) struct Admission {
    pub(super) dir: HostDir,
    pub(super) catalog: Arc<Catalog>,
    pub(super) mounts: Arc<Mounts>,
    pub(super) fills: Arc<FillGate>,
    pub(super) claims: Arc<Claims>,
}

impl Admission {
    /// `id` is Docker's mount ID.
    pub(super) async fn acquire(&self, volume: &str, id: &str) -> Result<PathBuf> {
        let (mut source, end) = (Source::writable(volume), Instant::now() + MOUNT_WAIT);
        if self.catalog.is_shared(volume) && self.mounts.path(&source).is_some() {
            // The volume may just have become exclusive, and the cluster does not see a second container on one mount.
            self.catalog.get(volume).await;
        }
        if !self.catalog.is_exclusive(volume) {
            let applied = timeout_at(end.into(), self.apply_option(volume)).await;
            applied.ok().with_context(|| {
                format!(
                    "cannot make volume {volume} exclusive: the cluster is unavailable; run `polyfs status` for the cause"
                )
            })??;
        }
        super::options::on_mount(&self.dir, volume, &self.catalog.declared(volume)).await;
        let details = self.catalog.details(volume).await;
        self.check_local_copies(&details).await?;
        let first = details.is_exclusive().then(|| self.demand(volume));
        let first = first.unwrap_or_default();
        // `docker cp` repeats the ID of a running container.
        if first.is_read_only(details.has_files()) && !self.mounts.has_user(&source, id) {
            source = Source::read_only(volume);
        }
        let is_shared = || {
            source.is_read_only || self.catalog.is_shared(volume) || {
                let now = self.demand(volume);
                now.writers() <= 1
                    && (first.is_writer_among_readers() || now.is_writer_among_readers())
            }
        };
        let path = self
            .mounts
            .acquire_until(&source, id, end, is_shared)
            .await?;

        let request = Request {
            volume: volume.into(),
            id: id.into(),
            options: self.catalog.root_options(volume).await,
            creations: Creations(containers::directory(&self.dir).ok()),
            deadline: end,
        };
        let admitted = async {
            // The cluster may have been unavailable at the first check.
            self.check_local_copies(&self.catalog.details(volume).await)
                .await?;
            self.claims.on_mount(volume, end).await?;
            self.fills.on_mount(request, &path).await
        };
        let admitted = admitted.await;
        if admitted.is_err() {
            // Docker sends no unmount request after a failure.
            self.mounts.forget(&source, id);
        }
        admitted.map(|()| path)
    }

    pub(super) async fn release(&self, volume: &str, id: &str) {
        let source = Source::writable(volume);
        let has_path = self.mounts.visible_path(&source).is_some();
        self.fills.on_unmount(volume, id, has_path).await;
        let read_only = Source::read_only(volume);
        match self.mounts.has_user(&read_only, id) {
            true => self.mounts.release(&read_only, id).await,
            false => self.mounts.release(&source, id).await,
        }
        self.claims.on_unmount(volume).await;
    }

    fn demand(&self, volume: &str) -> Demand {
        Demand::read(&self.dir, volume, self.claims.started())
    }

    /// Refuses an empty volume while another host has a local one of its name with files. An application would take it for
    /// a new installation.
    async fn check_local_copies(&self, known: &Volume) -> Result<()> {
        // Docker asks the plugin only if this host has none, whatever its last report says.
        let others = |volume: &Volume| {
            let mut hosts = volume.local_copies();
            hosts.retain(|it| !volume.has_files() && Some(it) != self.host_name().as_ref());
            hosts
        };
        if others(known).is_empty() {
            return Ok(());
        }
        let name = &known.name;
        let hosts = others(&self.catalog.get(name).await.unwrap_or_default());
        ensure!(
            hosts.is_empty(),
            "volume {name} is empty, but a local volume of that name has files on {}; stop its containers there and run `polyfs docker migrate {name}`, or remove it there if you do not need them",
            hosts.join(", ")
        );
        Ok(())
    }

    fn host_name(&self) -> Option<String> {
        let report = self.dir.read(Entry::Report).ok()??;
        Some(serde_json::from_str::<HostReport>(&report).ok()?.name)
    }

    /// Retries for as long as the cluster is unavailable.
    async fn apply_option(&self, volume: &str) -> Result<()> {
        let asking = match containers::asking_for_exclusive(&self.dir, volume).await {
            Ok(ids) if ids.is_empty() => return Ok(()),
            Ok(ids) => ids,
            // A failure here would stop every container with a shared volume.
            Err(error) => {
                tracing::warn!(
                    volume,
                    "cannot read the containers' options; the agent applies `exclusive` only after a start: {error:#}"
                );
                return Ok(());
            }
        };
        loop {
            match self.convert(volume, &asking).await {
                Ok(None) => return Ok(()),
                Ok(Some(reason)) => bail!("cannot make volume {volume} exclusive: {reason}"),
                Err(_unavailable) => sleep(RETRY_INTERVAL).await,
            }
        }
    }

    /// Returns the reason if the volume must be exclusive, and cannot be.
    async fn convert(&self, volume: &str, asking: &[String]) -> Result<Option<String>, Failure> {
        if exclusive::is_shared(&self.dir, volume).await? {
            if !containers::may_be_starting(asking).await {
                return Ok(None);
            }
            let source = Source::writable(volume);
            let path = self.mounts.path(&source);
            if path.is_some_and(|path| !self.mounts.is_unbound(&source, &path))
                && !self.demand(volume).is_writer_among_readers()
            {
                let reason = "another container on this host uses it; stop that one first";
                return Ok(Some(reason.into()));
            }
            if let Some(reason) = exclusive::convert(&self.dir, volume).await? {
                return Ok(Some(reason));
            }
        }
        self.catalog.invalidate(volume);
        Ok(None)
    }
}
