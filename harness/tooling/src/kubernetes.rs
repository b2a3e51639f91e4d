//! Provides the programs of a Kubernetes cluster for the acceptance tests.

use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::Result;
use polyfs_processes as process;

use crate::install;

/// Tells `kubernetes_cluster.py` where the programs are.
pub const VARIABLE: &str = "POLYFS_KUBERNETES_ROOT";
/// The test nodes use cgroup v1 and containerd 1.x, which later versions are dropping.
const VERSION: &str = "1.34";
const LIMIT: Duration = Duration::from_secs(1200);

pub fn directory() -> Result<PathBuf> {
    let name = format!("kubernetes-{VERSION}");
    Ok(std::path::absolute(install::cache().join(name))?)
}

/// Why this machine cannot run the test nodes, if it cannot. `cargo xtask install` changes neither cause.
pub fn unsupported() -> Option<&'static str> {
    let path = std::env::var_os("PATH").unwrap_or_default();
    let has_micromamba = std::env::split_paths(&path).any(|it| it.join("micromamba").is_file());
    let has_programs = has_micromamba || directory().is_ok_and(|it| it.is_dir());
    obstacle(Path::new("/sys/fs/cgroup"), has_programs)
}

fn obstacle(cgroups: &Path, has_programs: bool) -> Option<&'static str> {
    if cgroups.join("cgroup.controllers").exists() {
        return Some("needs cgroup v1");
    }
    (!has_programs).then_some("needs micromamba")
}

/// Puts the programs in the cache, unless they are there. `root` is the repository.
pub fn install(root: &Path) -> Result<()> {
    std::fs::create_dir_all(install::cache())?;
    install::helm()?;
    let mut command = process::command("bash");
    command.arg(root.join("harness/tooling/scripts/fetch-kubernetes.sh"));
    command.arg(VERSION).arg(directory()?);
    process::check("fetching Kubernetes", &mut command, LIMIT).map(drop)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_nodes_need_cgroup_v1_and_their_programs() {
        let cgroups = tempfile::tempdir().unwrap();
        assert_eq!(obstacle(cgroups.path(), true), None);
        assert_eq!(obstacle(cgroups.path(), false), Some("needs micromamba"));
        std::fs::write(cgroups.path().join("cgroup.controllers"), "").unwrap();
        assert_eq!(obstacle(cgroups.path(), true), Some("needs cgroup v1"));
    }
}
