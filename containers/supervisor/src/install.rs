//! Copies the binary and its libraries from the agent's container to the host directory.

use std::fs;
use std::path::Path;
use std::process::Command;

use anyhow::{Context as _, Result};

use crate::host_dir::{Entry, HostDir, replace};
use crate::{command, legacy};

/// Written by docker/rootfs.sh: the release's checksum, then the image's files with the binary last.
pub const MANIFEST: &str = "/etc/polyfs-runtime";

/// Installs the files of the image at `root`. Returns the release's checksum.
pub async fn runtime(root: &Path, dir: &HostDir) -> Result<String> {
    let manifest = fs::read_to_string(root.join(MANIFEST.trim_start_matches('/')))?;
    let mut lines = manifest.lines();
    let release = lines.next().context("the image's manifest is empty")?;
    legacy::check_upgrade(&root.join("bin/polyfs"), dir, release).await?;
    for name in lines {
        let content = fs::read(root.join(name)).with_context(|| format!("cannot read /{name}"))?;
        replace(&dir.path(Entry::Runtime).join(name), &content, 0o755)?;
    }
    Ok(release.to_owned())
}

pub fn generate_secret() -> Result<String> {
    let output = Command::new("/bin/polyfs")
        .args(["secret", "new"])
        .output()?;
    Ok(String::from_utf8(command::checked(output)?)?)
}

/// Installs the script by which operators run commands.
pub fn wrapper(dir: &HostDir, waypoints: &[String]) -> Result<()> {
    let quoted = waypoints.join(",").replace('\'', r"'\''");
    let script = include_str!("wrapper.sh").replace("@WAYPOINTS@", &quoted);
    replace(&dir.path(Entry::Wrapper), script.as_bytes(), 0o700)
}
