//! Finds, locks and reads the data directories of stopped nodes, for `salvage` and `recover`.

use std::collections::BTreeSet;
use std::fs::TryLockError;
use std::path::{Path, PathBuf};

use anyhow::{Context as _, bail, ensure};
use polyfs_cli_support::progress;
use polyfs_command_line::NODES_MAX;
use polyfs_connect::open_files;
use polyfs_daemon::encryption::{self, KeyError};
use polyfs_daemon::offline::NodeImage;
use polyfs_runtime_tokio::database_dir::{self, DatabaseDirError};
use polyfs_runtime_tokio::{Lock, lock_data_dir_shared};

use crate::advice::Advisor;
use crate::machine::data_dir::node_directory;

pub(crate) fn cannot_read(path: &Path) -> String {
    format!("cannot read the data directory {}", path.display())
}

/// The real paths of these directories, each once, and of the nodes that `polyfs up --nodes` keeps below them.
pub(crate) fn directories(named: &[PathBuf]) -> anyhow::Result<BTreeSet<PathBuf>> {
    open_files::raise_limit();
    let mut all = BTreeSet::new();
    for path in named {
        let path = path.canonicalize().with_context(|| cannot_read(path))?;
        std::fs::read_dir(&path).with_context(|| cannot_read(&path))?;
        let below = (1..NODES_MAX).map(|number| path.join(node_directory(number)));
        let mut stores: Vec<PathBuf> = below.chain([path.clone()]).collect();
        stores.retain(|store| crate::machine::data_disk::has_node(store));
        ensure!(
            !stores.is_empty(),
            "{} is not a PolyFS data directory: it has no state.redb. Name what was given to `polyfs node --data`, and leave out lost disks",
            path.display()
        );
        for store in &stores {
            // Other errors recur when the directory is read.
            if let Err(error) = encryption::unlock(store)
                && !matches!(error, KeyError::Disk(_) | KeyError::SlotsLost)
            {
                return Err(error).with_context(|| cannot_read(store));
            }
            match database_dir::check(store) {
                // Salvage verifies each page that it reads.
                Err(error @ DatabaseDirError::OlderCopy(_)) => {
                    tracing::warn!("{}: {error}", store.display())
                }
                checked => checked.with_context(|| cannot_read(store))?,
            }
        }
        all.extend(stores);
    }
    Ok(all)
}

/// Keeps a node from starting on a directory, without writing to it.
pub(crate) fn lock(path: &Path) -> anyhow::Result<Option<Lock>> {
    match lock_data_dir_shared(path) {
        Ok(lock) => Ok(lock),
        Err(TryLockError::WouldBlock) => {
            let hint = Advisor::local().hint_for_running_node();
            bail!(
                "{} is in use by a running polyfs process; stop it first{}",
                path.display(),
                hint.map(|hint| format!(". {hint}")).unwrap_or_default()
            )
        }
        Err(TryLockError::Error(error)) => Err(error).context(cannot_read(path)),
    }
}

pub(crate) fn image(path: &Path) -> anyhow::Result<NodeImage> {
    NodeImage::open(path).with_context(|| cannot_read(path))
}

/// A progress bar for reading data directories.
pub(crate) fn reading(steps: usize, hidden: bool) -> indicatif::ProgressBar {
    let bar = progress::start("reading data directories", "{percent}% {elapsed}", hidden);
    bar.set_length(steps as u64);
    bar
}
