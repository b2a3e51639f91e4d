//! Provides Docker 28 for the test hosts, beside the older engine that this machine's Debian has.

use std::path::PathBuf;
use std::time::Duration;

use anyhow::Result;
use polyfs_processes as process;

use crate::install;
use crate::workspace::Workspace;

/// Tells `testkit/machines.py` where that engine is.
pub const VARIABLE: &str = "POLYFS_DOCKER_ROOT";
const LIMIT: Duration = Duration::from_secs(1200);

/// Unpacks the engine into the cache, unless it is there. Returns its directory.
pub fn install() -> Result<PathBuf> {
    let directory = std::path::absolute(install::cache().join("docker28"))?;
    if !directory.is_dir() {
        install::debian(&["debian-archive-keyring"])?;
        let mut command = process::command("bash");
        command.arg(
            Workspace::load()?
                .root
                .join("harness/tooling/scripts/fetch-docker28.sh"),
        );
        process::check("fetching Docker 28", command.arg(&directory), LIMIT)?;
    }
    Ok(directory)
}
