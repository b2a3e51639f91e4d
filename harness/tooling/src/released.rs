//! The releases, and how to get their sources and binaries from the repository's history.

use std::fs::File;
use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::{Context as _, Result};
use polyfs_processes as process;

use crate::install;
use crate::workspace::Workspace;

/// The commit of the latest release.
pub const LATEST: &str = "09f5de6";
/// The last release whose clusters had no secret by default.
pub const LAST_OPEN: &str = "09f5de6";
/// The last release from which a cluster cannot be upgraded node by node.
pub const LAST_UNSUPPORTED: &str = "2908ce9";
const BUILD_LIMIT: Duration = Duration::from_secs(60 * 60);
const VERSION_LIMIT: Duration = Duration::from_secs(60);

/// Replaces the directory `source` with a checkout of `commit`.
fn check_out(workspace: &Workspace, commit: &str, source: &Path) -> Result<()> {
    workspace
        .git(&["cat-file", "-e", commit])
        .with_context(|| {
            format!("this clone lacks commit {commit}; run `git fetch --unshallow`")
        })?;
    if source.exists() {
        std::fs::remove_dir_all(source)?;
    }
    let clone = source.to_str().context("POLYFS_CACHE is not UTF-8")?;
    workspace.git(&["clone", "--shared", "--no-checkout", ".", clone])?;
    workspace.git(&["-C", clone, "checkout", "--detach", commit])?;
    Ok(())
}

/// The release that `binary` is a build of.
pub fn identify(binary: &Path) -> Result<&'static str> {
    let mut command = process::command(binary);
    let version = process::check("--version", command.arg("--version"), VERSION_LIMIT)?;
    release_in(&version).with_context(|| {
        let (binary, version) = (binary.display(), version.trim());
        format!(
            "{binary} is `{version}`, not release 0.3.0 or later; build it in a checkout of one"
        )
    })
}

fn release_in(version: &str) -> Option<&'static str> {
    [LAST_UNSUPPORTED, LATEST]
        .into_iter()
        .find(|commit| version.contains(&format!("({commit}")))
}

/// A release's binary, from the cache if it was built before.
pub fn binary(workspace: &Workspace, commit: &str) -> Result<PathBuf> {
    let home = std::path::absolute(install::cache().join(format!("polyfs-{commit}")))?;
    std::fs::create_dir_all(&home)?;
    let lock = File::create(home.join("lock"))?;
    lock.lock()?;
    let binary = home.join("polyfs");
    if binary.is_file() {
        return Ok(binary);
    }
    println!("building {commit} in {}", home.display());
    let (source, target) = (home.join("source"), home.join("target"));
    check_out(workspace, commit, &source)
        .context("cannot build the release without --old-binary")?;
    // The dev profile has level 1. At level 0, the nodes miss their deadlines on a busy machine.
    let mut build = workspace.cargo(&["build", "--locked", "--package", "polyfs-cli"]);
    build
        .current_dir(&source)
        .env("CARGO_TARGET_DIR", &target)
        .env("CARGO_INCREMENTAL", "0")
        .env("CARGO_PROFILE_DEV_DEBUG", "false");
    process::check("the build of the release", &mut build, BUILD_LIMIT)?;
    std::fs::rename(target.join("debug/polyfs"), &binary)?;
    std::fs::remove_dir_all(source)?;
    std::fs::remove_dir_all(target)?;
    Ok(binary)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_commit_of_a_release_identifies_it() {
        assert_eq!(release_in("polyfs 0.3.0 (2908ce992b2c)"), Some("2908ce9"));
        assert_eq!(release_in("polyfs 0.4.0 (09f5de6d)"), Some(LATEST));
        assert_eq!(release_in("polyfs 0.1.0 (1e6ed2908ce9)"), None);
        assert_eq!(release_in("polyfs 0.1.0 (unknown)"), None);
    }
}
