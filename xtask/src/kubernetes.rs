//! Provides the programs of a Kubernetes cluster for the acceptance tests.

use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::Result;
use polyfs_processes as process;

use crate::install;

/// Tells `kubernetes_cluster.py` where the programs are.
pub(crate) const VARIABLE: &str = "POLYFS_KUBERNETES_ROOT";
/// The test nodes use cgroup v1 and containerd 1.x, which later versions are dropping.
const VERSION: &str = "1.34";
const LIMIT: Duration = Duration::from_secs(1200);

pub(crate) fn directory() -> Result<PathBuf> {
    let name = format!("kubernetes-{VERSION}");
    Ok(std::path::absolute(install::cache().join(name))?)
}

/// Puts the programs in the cache, unless they are there. `root` is the repository.
pub(crate) fn install(root: &Path) -> Result<()> {
    std::fs::create_dir_all(install::cache())?;
    let mut command = process::command("bash");
    command.arg(root.join("xtask/src/kubernetes/fetch.sh"));
    command.arg(VERSION).arg(directory()?);
    process::check("fetching Kubernetes", &mut command, LIMIT).map(drop)
}
