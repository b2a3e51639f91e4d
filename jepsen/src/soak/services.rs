//! The features that run throughout a soak, faults included. Each must show at every quiet point that it still works.

use std::io::ErrorKind;
use std::path::Path;

use anyhow::{Context as _, Result, ensure};
use polyfs_processes::mount::STOP_LIMIT;
use polyfs_processes::{self as processes, Daemon};
use serde_json::Value;

use super::site::{
    DEFERRED, HTTP_ADDRESS, LASTING_NODES, REPLICATED, REPLICATED_WRITER, SCHEDULED_SNAPSHOTS,
};
use crate::cluster::{HEAL_LIMIT, until};
use crate::deployment::image::Image;
use crate::deployment::ledger::Damage;
use crate::deployment::{CACHE_BYTES, CACHE_DIRECTORY, Deployment};
use crate::disk;

/// What [`Services::check`] covers.
pub(super) const NAMES: [&str; 5] = ["watch", "mirror", "metrics", "schedule", "disk-cache"];
/// The local directory of the mirror's state.
pub(super) const MIRROR_STATE: &str = "mirror-state";
const MIRROR_TARGET: &str = "mirror";

pub(super) struct Services {
    pub(super) mirror: Daemon,
    pub(super) watcher: Daemon,
    /// The token for the nodes' HTTP endpoints.
    login: String,
    /// The newest scheduled snapshot at the previous check.
    latest_snapshot: Value,
    /// How many checks have passed.
    pub(super) checks: u64,
}

impl Services {
    /// The mirror and the watcher follow the replicated volume. A second reader would keep the other from deferring.
    pub(super) fn start(site: &Deployment) -> Result<Self> {
        let (driver, volume) = (&site.cluster.driver, REPLICATED);
        let start = |arguments: &[&str]| {
            let log = site.plan.home.join(format!("{}.log", arguments[0]));
            Daemon::start(arguments[0], &mut driver.command(arguments), &log)
        };
        let (target, state) = (site.file(MIRROR_TARGET), site.file(MIRROR_STATE));
        std::fs::create_dir(&target)?;
        let login = driver.command(&["console", "--valid-for=30d"]).output()?;
        let error = String::from_utf8_lossy(&login.stderr);
        ensure!(login.status.success(), "polyfs console failed: {error}");
        let services = Self {
            // The writers replace all their files within a minute.
            mirror: start(&[
                "mirror",
                volume,
                &target,
                "--state-dir",
                &state,
                "--allow-mass-delete",
            ])?,
            watcher: start(&["watch", volume, "--cursor", &site.file("cursor")])?,
            login: String::from_utf8(login.stdout)?.trim().into(),
            latest_snapshot: Value::Null,
            checks: 0,
        };
        until("the watcher has started", || {
            Ok(services.watcher.output().contains("watching volume"))
        })?;
        check_mirror(site, &site.check_mount(REPLICATED_WRITER)?)?;
        Ok(services)
    }

    /// `replicated` is the content of that volume. No writer may be running.
    pub(super) fn check(&mut self, site: &Deployment, replicated: &Image) -> Result<()> {
        self.check_watcher(site)?;
        check_mirror(site, replicated).with_context(|| self.mirror.output())?;
        self.check_metrics(site)?;
        self.check_schedule(site)?;
        let cached = disk::allocated_bytes(Path::new(&site.file(CACHE_DIRECTORY)), "")?;
        // The limit does not count the filesystem's overhead.
        ensure!(
            (1 << 20..2 * CACHE_BYTES).contains(&cached),
            "the disk cache has {cached} bytes, with a limit of {CACHE_BYTES}"
        );
        self.checks += 1;
        Ok(())
    }

    fn check_watcher(&mut self, site: &Deployment) -> Result<()> {
        let name = format!("marker-{}", self.checks);
        let path = site.point(REPLICATED_WRITER).join(&name);
        std::fs::create_dir(&path)?;
        self.watcher
            .wait_line(&format!("created {name}"), HEAL_LIMIT)?;
        Ok(std::fs::remove_dir(&path)?)
    }

    fn fetch(&self, site: &Deployment, node: usize, path: &str) -> Result<String> {
        let machine = site.cluster.machine(node);
        let mut curl = site.cluster.network().command(machine, Path::new("curl"));
        curl.args(["--silent", "--show-error", "--fail", "--noproxy", "*"])
            .args(["--oauth2-bearer", &self.login])
            .arg(format!("http://{HTTP_ADDRESS}{path}"));
        processes::check(&format!("GET {path}"), &mut curl, HEAL_LIMIT)
    }

    /// A node's `/metrics`.
    pub(super) fn metrics(&self, site: &Deployment, node: usize) -> Result<String> {
        self.fetch(site, node, "/metrics")
    }

    fn check_metrics(&self, site: &Deployment) -> Result<()> {
        for node in 0..LASTING_NODES {
            self.fetch(site, node, "/api/status")?;
            until("the metrics include the mounts", || {
                let metrics = self.metrics(site, node)?;
                Ok(metrics.contains("polyfs_mount_written_bytes_total{"))
            })?;
        }
        Ok(())
    }

    fn check_schedule(&mut self, site: &Deployment) -> Result<()> {
        let list = ["snapshot", "list", DEFERRED];
        until(
            "the schedule has taken a snapshot and removed the old ones",
            || {
                let reply = site.cluster.query(&list)?;
                let all = reply.as_array().into_iter().flatten();
                let scheduled: Vec<&Value> = all.filter(|it| it["scheduled"] == true).collect();
                let latest = scheduled.last().map(|snapshot| &snapshot["name"]);
                let new = latest.filter(|name| {
                    **name != self.latest_snapshot && scheduled.len() <= SCHEDULED_SNAPSHOTS
                });
                Ok(new
                    .map(|name| self.latest_snapshot = name.clone())
                    .is_some())
            },
        )
    }

    /// Fails unless the mirror and the watcher shut down gracefully.
    pub(super) fn stop(&mut self) -> Result<()> {
        self.mirror.stop(STOP_LIMIT)?;
        self.watcher.stop(STOP_LIMIT)
    }
}

fn check_mirror(site: &Deployment, expected: &Image) -> Result<()> {
    let target = site.file(MIRROR_TARGET);
    // A read fails if the mirror replaces a file meanwhile.
    until("the mirror's target equals the volume", || {
        let image = site.read_directory(Path::new(&target), Damage::Nothing);
        Ok(image.is_ok_and(|image| image == *expected))
    })?;
    // The trash would keep every deleted file for a week.
    for entry in std::fs::read_dir(Path::new(&target).join(".polyfs-mirror"))? {
        let entry = entry?;
        if entry.file_name().to_string_lossy().starts_with("trash-") {
            match std::fs::remove_dir_all(entry.path()) {
                // The mirror has just added to it.
                Err(error) if error.kind() == ErrorKind::DirectoryNotEmpty => {}
                removed => removed?,
            }
        }
    }
    Ok(())
}
