//! Copies the binary, its libraries and the secret from the agent's container to the host directory.

use std::fs;
use std::path::Path;
use std::process::Command;

use anyhow::{Context as _, Result, ensure};

use crate::command;
use crate::host_dir::{self, Entry, HostDir, replace};

/// Written by docker/rootfs.sh: the release's checksum, then the image's files with the binary last.
pub(super) const MANIFEST: &str = "/etc/polyfs-runtime";

/// Installs the files of the image at `root`. Returns the release's checksum.
pub(super) fn runtime(root: &Path, dir: &HostDir) -> Result<String> {
    let manifest = fs::read_to_string(root.join(MANIFEST.trim_start_matches('/')))?;
    let mut lines = manifest.lines();
    let release = lines.next().context("the image's manifest is empty")?;
    for name in lines {
        let content = fs::read(root.join(name)).with_context(|| format!("cannot read /{name}"))?;
        replace(&dir.path(Entry::Runtime).join(name), &content, 0o755)?;
    }
    Ok(release.to_owned())
}

pub(super) fn generate_secret() -> Result<String> {
    let output = Command::new("/bin/polyfs")
        .args(["secret", "new"])
        .output()?;
    Ok(String::from_utf8(command::checked(output)?)?)
}

/// Installs the secret, unless that would disconnect this host's node from its cluster.
pub(super) fn secret(dir: &HostDir, new: &str) -> Result<()> {
    if let Some(old) = dir.read(Entry::Secret)?.filter(|_| dir.has_joined()) {
        ensure!(
            accepts(&old, new) && accepts(new, &old),
            "the secret differs from this cluster's, which is in {}/secret on the host; deploy with that one, rotate it step by step, or delete that file to replace it",
            host_dir::NAME
        );
    }
    dir.write(Entry::Secret, new)
}

/// Whether a host with the secret file `server` accepts one with `client`, which presents its first secret.
fn accepts(server: &str, client: &str) -> bool {
    let presented = secrets(client).next();
    secrets(server).any(|secret| Some(secret) == presented)
}

fn secrets(file: &str) -> impl Iterator<Item = &str> {
    let lines = file.trim_start_matches('\u{feff}').lines().map(str::trim);
    let lines = lines.filter(|line| !line.is_empty() && !line.starts_with('#'));
    lines.map(|line| line.trim_matches(['"', '\'']))
}

/// Installs the script by which operators run commands.
pub(super) fn wrapper(dir: &HostDir, waypoints: &[String]) -> Result<()> {
    let quoted = waypoints.join(",").replace('\'', r"'\''");
    let script = include_str!("wrapper.sh").replace("@WAYPOINTS@", &quoted);
    replace(&dir.path(Entry::Wrapper), script.as_bytes(), 0o700)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_member_accepts_a_rotation_but_not_an_unrelated_secret() {
        let temporary = tempfile::tempdir().unwrap();
        let dir = HostDir(temporary.path().into());
        secret(&dir, "mistyped\n").unwrap();
        secret(&dir, "first\n").unwrap();
        dir.write(Entry::Joined, "").unwrap();
        for wrong in ["second\n", "second\nfirst\n", "# first\nsecond"] {
            assert!(secret(&dir, wrong).is_err(), "{wrong}");
        }
        assert_eq!(dir.read(Entry::Secret).unwrap().unwrap(), "first\n");
        for step in ["first\nsecond\n", "second\nfirst\n", "second"] {
            secret(&dir, step).unwrap();
        }
    }
}
