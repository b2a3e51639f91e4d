//! The host pod: runs the supervisor from the host directory.
//!
//! The pod outlives upgrades, so its image may be old. It therefore mounts the installed programs and libraries over its
//! own, and executes the installed binary.

use std::os::unix::process::CommandExt as _;
use std::path::Path;
use std::process::Command;
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use nix::mount::{MsFlags, mount};
use polyfs_supervisor::host_dir::{Entry, HostDir};
use polyfs_supervisor::settings::Settings;
use polyfs_supervisor::{install, mount_service};

use crate::HOST_DIR;

const POLL_INTERVAL: Duration = Duration::from_millis(500);

/// Runs the node's waypoint, storage node and mounts until SIGTERM or SIGINT.
///
/// # Errors
/// If this process is not in the host pod, or that lacks privileges.
pub fn run() -> Result<()> {
    let dir = HostDir::new(HOST_DIR);
    ensure!(
        Path::new(install::MANIFEST).exists() && Path::new(HOST_DIR).is_dir(),
        "only the DaemonSet polyfs-host runs this command; see docs/guides/kubernetes.md"
    );
    let binary = dir.path(Entry::Binary);
    if std::env::args_os()
        .next()
        .is_some_and(|name| name == binary)
    {
        return mount_service::run(dir, "kubernetes");
    }
    crate::noexec::clear(HOST_DIR)?;
    withdraw_bootstrap(&dir)?;
    // The agent writes the settings last.
    if dir.read(Entry::Settings)?.is_none() {
        tracing::info!("waiting for this node's agent");
    }
    while dir.read(Entry::Settings)?.is_none() {
        std::thread::sleep(POLL_INTERVAL);
    }
    for name in ["bin", "lib", "lib64"] {
        let (source, target) = (
            dir.path(Entry::Runtime).join(name),
            Path::new("/").join(name),
        );
        if source.is_dir() {
            std::fs::create_dir_all(&target)?;
            mount(
                Some(&source),
                &target,
                None::<&str>,
                MsFlags::MS_BIND,
                None::<&str>,
            )
            .with_context(|| format!("cannot mount /{name}; the pod must be privileged"))?;
        }
    }
    let error = Command::new(&binary)
        .args(["kubernetes", "host"])
        .env("POLYFS_MOUNT_NO_PAUSE", "1")
        .exec();
    Err(error).with_context(|| format!("cannot run {}", binary.display()))
}

/// Deletes settings that permit a bootstrap, because another node may have taken the claim while this one was down.
/// The agent writes them again if they still apply.
fn withdraw_bootstrap(dir: &HostDir) -> Result<()> {
    match !dir.has_joined() && Settings::load(dir).is_ok_and(|it| it.bootstrap) {
        true => dir.remove(Entry::Settings),
        false => Ok(()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_unused_permission_to_bootstrap_does_not_survive_a_restart() {
        let temporary = tempfile::tempdir().unwrap();
        let dir = HostDir::new(temporary.path());
        let keeps_settings = |bootstrap| {
            let settings = Settings {
                bootstrap,
                ..Settings::default()
            };
            settings.save(&dir).unwrap();
            withdraw_bootstrap(&dir).unwrap();
            Settings::load(&dir).is_ok()
        };
        assert!(!keeps_settings(true) && keeps_settings(false));
        dir.write(Entry::Joined, "").unwrap();
        assert!(keeps_settings(true));
    }
}
