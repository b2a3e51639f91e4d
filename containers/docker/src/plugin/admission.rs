//! Gives a container its mount. If it asks for an exclusive volume, the volume is exclusive first, or the request fails.

use std::path::PathBuf;
use std::sync::Arc;
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, bail};
use polyfs_supervisor::mounts::{Mounts, Source};
use polyfs_supervisor::volumes::Failure;
use tokio::time::{sleep, timeout_at};

use super::catalog::Catalog;
use super::claims::Claims;
use super::creations::Creations;
use super::fill_gate::{FillGate, Request};
use super::{MOUNT_WAIT, containers};
use crate::exclusive;
use crate::host_dir::HostDir;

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
        let (source, end) = (Source::writable(volume), Instant::now() + MOUNT_WAIT);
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
        let is_shared = || self.catalog.is_shared(volume);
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
        let admitted = match self.claims.on_mount(volume, end).await {
            Ok(()) => self.fills.on_mount(request, &path).await,
            refused => refused,
        };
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
        self.mounts.release(&source, id).await;
        self.claims.on_unmount(volume).await;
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
            if path.is_some_and(|path| !self.mounts.is_unbound(&source, &path)) {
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
