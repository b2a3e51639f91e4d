//! Reads and rewrites the data directories of stopped nodes. The caller holds their locks.

use std::collections::BTreeSet;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use futures::future::LocalBoxFuture;
use polyfs_raft::offline_error::OfflineError;
use polyfs_raft::store::{Store, StoreConfig};
use polyfs_recovery::{HeldShards, Inventory, Plan, ResealedLayouts, Survivors};
use polyfs_runtime_tokio::{ReadOnlyDir, ReadOnlyFile, TokioDir, TokioRuntime};
pub use polyfs_server::offline::rebuild::propose_spilling;
use polyfs_server::offline::salvage::Salvage;
pub use polyfs_server::offline::salvage::Sink;
use polyfs_server::offline::{Image, held_shards, rebuild};
use polyfs_store::disk::DiskError;
use polyfs_store::encryption::StoreCipher;

use crate::encryption;

/// The content of a stopped node's data directory.
pub struct NodeImage(Image<ReadOnlyFile>);

impl NodeImage {
    /// Reads the directory at `path` without changing it.
    #[inline(never)]
    pub fn open(path: &Path) -> Result<Self, OfflineError> {
        Image::open(&read_only(path)?, &StoreConfig::default()).map(Self)
    }

    /// Lists the node's replicas for a recovery, and adds its shards to `shards`.
    #[inline(never)]
    pub fn inventory(&self, shards: &mut HeldShards) -> anyhow::Result<Inventory> {
        let inventory = self.0.inventory()?;
        let held = held_shards(&self.0)?;
        if polyfs_server::legacy::reports_shards(inventory.level) || !held.is_empty() {
            shards.insert(inventory.node, held);
        }
        Ok(inventory)
    }

    /// As [`Self::inventory`], in bounded memory. `progress` receives the replicas done and their total.
    #[inline(never)]
    pub fn add_to(
        &self,
        survivors: &mut Survivors,
        progress: &dyn Fn(usize, usize),
    ) -> Result<(), OfflineError> {
        rebuild::add_survivor(survivors, &self.0, progress)
    }
}

pub(crate) fn read_only(path: &Path) -> Result<ReadOnlyDir, DiskError> {
    Ok(ReadOnlyDir::new(path).with_cipher(unlock(path)?))
}

/// Opens a stopped node's directories, with this process's disk keys if they are encrypted.
#[inline(never)]
pub fn open_for_changes(path: &Path) -> Result<TokioDir, DiskError> {
    let cipher = unlock(path)?;
    Ok(TokioDir::open_stopped(path)?.with_cipher(cipher))
}

fn unlock(path: &Path) -> Result<Option<StoreCipher>, DiskError> {
    encryption::unlock(path).map_err(|error| DiskError::Failed(error.to_string()))
}

/// Whether the node in the directory at `path` has joined a cluster. This needs no lock.
#[inline(never)]
pub fn is_member(path: &Path) -> anyhow::Result<bool> {
    let identity = polyfs_raft::identity::read(&ReadOnlyDir::new(path))?;
    Ok(identity.is_some_and(|it| it.member.is_some()))
}

/// The layouts of the blocks that were sealed again since a replica in `images` stopped.
#[inline(never)]
pub fn resealed_layouts(images: Vec<NodeImage>) -> Result<ResealedLayouts, OfflineError> {
    let images: Vec<_> = images.into_iter().map(|image| image.0).collect();
    polyfs_server::offline::resealed_layouts(&images)
}

/// The freshest replica of each region in some [`NodeImage`]s.
pub trait SalvageSource {
    /// Passes all files to `sink`.
    fn copy_to(&self, sink: &mut dyn Sink) -> io::Result<()>;

    /// Whether the images include a quorum of every group.
    fn has_quorums(&self) -> bool;
}

impl SalvageSource for Salvage<'_, ReadOnlyFile> {
    fn copy_to(&self, sink: &mut dyn Sink) -> io::Result<()> {
        self.run(sink)
    }

    fn has_quorums(&self) -> bool {
        Self::has_quorums(self)
    }
}

/// Calls `copy` with the files in `images`. `set_aside` prefers the replicas that were set aside after a rollback.
#[inline(never)]
pub fn salvage(
    images: Vec<NodeImage>,
    set_aside: bool,
    copy: &dyn Fn(&dyn SalvageSource) -> anyhow::Result<()>,
) -> anyhow::Result<()> {
    let images: Vec<_> = images.into_iter().map(|image| image.0).collect();
    copy(&Salvage::new(&images, set_aside)?)
}

/// The plan of a recovery that was interrupted in these directories.
#[inline(never)]
pub fn interrupted_recovery(paths: &BTreeSet<PathBuf>) -> Result<Option<Plan>, OfflineError> {
    let dirs = paths.iter().map(|path| read_only(path).map(Arc::new));
    rebuild::interrupted(&dirs.collect::<Result<Vec<_>, _>>()?)
}

/// Rebuilds `dirs` according to `plan`. `progress` receives the completed and the total number of steps.
#[inline(never)]
pub fn apply_recovery(
    dirs: &[Arc<TokioDir>],
    plan: &Plan,
    progress: &dyn Fn(u64, u64),
) -> Result<(), OfflineError> {
    rebuild::apply(dirs, plan, &StoreConfig::default(), progress)
}

/// Lets the node in `data` start although the end of its log is lost. Resolves to whether any write was missing.
#[inline(never)]
pub fn accept_log_loss(data: &Path) -> LocalBoxFuture<'_, anyhow::Result<bool>> {
    Box::pin(async move {
        let (runtime, dir) = (TokioRuntime::new(), Arc::new(open_for_changes(data)?));
        Ok(Store::accept_log_loss(&runtime, dir, StoreConfig::default()).await?)
    })
}
