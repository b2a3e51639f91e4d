//! Real mounts for tests: `polyfs up` or `polyfs mount`. Dropping one stops and unmounts it.
//!
//! `polyfs mount` is a keeper process whose child, the worker, serves the requests. `polyfs up`, and the mounts of
//! older releases, are one process that counts as both.

use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::AtomicBool;
use std::sync::atomic::Ordering::Relaxed;
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, ensure};
use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;

use crate::inspect::{self, is_mounted};
use crate::{Daemon, EXIT_POLL_INTERVAL, Echo};

/// How long a start may take. Tests that measure starts have stricter limits.
pub const START_LIMIT: Duration = Duration::from_secs(30);
/// How long a graceful shutdown may take.
pub const STOP_LIMIT: Duration = Duration::from_secs(20);

/// A process that serves a mount point.
pub struct Mount {
    daemon: Option<Daemon>,
    /// The mount point.
    pub point: PathBuf,
    /// The time from the start until it printed `mounted`.
    pub took: Duration,
    /// It was killed, and its dead mount must stay in place.
    left: bool,
}

impl Mount {
    /// Runs `polyfs up POINT --data DATA` and waits until it prints `mounted`. The log and the ledger go in `logs`.
    pub fn up(binary: &Path, point: &Path, data: &Path, logs: &Path) -> Result<Self> {
        let mut command = crate::command(binary);
        command.arg("up").arg(point).arg("--data").arg(data);
        Self::start("polyfs up", &mut command, point, logs)
    }

    /// Runs `polyfs mount POINT --waypoint WAYPOINT` and waits until it prints `mounted`.
    pub fn of_cluster(binary: &Path, point: &Path, waypoint: &str, logs: &Path) -> Result<Self> {
        let mut command = crate::command(binary);
        command
            .arg("mount")
            .arg(point)
            .args(["--waypoint", waypoint]);
        Self::start("polyfs mount", &mut command, point, logs)
    }

    /// Runs a command that mounts `point`, and waits until it prints `mounted`.
    pub fn start(
        name: &str,
        command: &mut std::process::Command,
        point: &Path,
        logs: &Path,
    ) -> Result<Self> {
        Self::start_within(name, command, point, logs, START_LIMIT)
    }

    /// Like [`Self::start`], with another time limit.
    pub fn start_within(
        name: &str,
        command: &mut std::process::Command,
        point: &Path,
        logs: &Path,
        limit: Duration,
    ) -> Result<Self> {
        if !is_mounted(point) {
            std::fs::create_dir_all(point)?;
        }
        let started = Instant::now();
        let log = fresh_log(logs, "mount");
        let mut mount = Self {
            daemon: Some(Daemon::start(name, command, &log)?),
            point: point.to_owned(),
            took: Duration::ZERO,
            left: false,
        };
        mount.daemon()?.wait_line("mounted", limit)?;
        mount.took = started.elapsed();
        ensure!(
            is_mounted(point),
            "{name} says `mounted`, but nothing is at {}",
            point.display()
        );
        Ok(mount)
    }

    /// The keeper.
    pub fn daemon(&mut self) -> Result<&mut Daemon> {
        self.daemon.as_mut().context("it was stopped before")
    }

    /// Sends SIGTERM. Fails unless it unmounts and exits with code 0. Returns the time that took.
    pub fn stop(mut self) -> Result<Duration> {
        let started = Instant::now();
        self.daemon()?.stop(STOP_LIMIT)?;
        let point = &self.point;
        ensure!(!is_mounted(point), "{} stayed mounted", point.display());
        Ok(started.elapsed())
    }

    /// Kills keeper and worker. The dead mount stays, as after a crash, until the next start replaces it.
    pub fn kill(mut self) -> Result<()> {
        let (point, ended) = (self.point.clone(), Arc::new(AtomicBool::new(false)));
        let until = Arc::clone(&ended);
        // Keep the attributes of the root in the kernel's cache, where they hide that the mount is dead.
        std::thread::spawn(move || stat_until(&until, &point));
        let killed = self.kill_processes();
        ended.store(true, Relaxed);
        killed?;
        self.daemon = None;
        self.left = true;
        ensure!(
            is_mounted(&self.point),
            "{} is not mounted any more after kill -9",
            self.point.display()
        );
        Ok(())
    }

    fn kill_processes(&mut self) -> Result<()> {
        // A running keeper would replace its worker, and a running worker could react to its keeper's death.
        self.daemon()?.signal(Signal::SIGSTOP)?;
        let worker = self.worker_id()?;
        self.signal_worker(Signal::SIGKILL)?;
        self.daemon()?.signal(Signal::SIGKILL)?;
        self.daemon()?.wait(STOP_LIMIT)?;
        let started = Instant::now();
        while !inspect::has_ended(worker) {
            ensure!(
                started.elapsed() < STOP_LIMIT,
                "the killed worker did not exit"
            );
            std::thread::sleep(EXIT_POLL_INTERVAL);
        }
        Ok(())
    }

    /// Sends a signal to the worker alone. SIGSTOP pauses the mount.
    pub fn signal_worker(&self, signal: Signal) -> Result<()> {
        Ok(kill(
            Pid::from_raw(i32::try_from(self.worker_id()?)?),
            signal,
        )?)
    }

    /// The process ID of the worker, or of the keeper while it has no worker.
    pub fn worker_id(&self) -> Result<u32> {
        let keeper = self.id().context("the mount is not running")?;
        Ok(inspect::child_named(keeper, "polyfs-worker")?.unwrap_or(keeper))
    }

    /// The process ID of the keeper.
    pub fn id(&self) -> Option<u32> {
        self.daemon.as_ref().map(Daemon::id)
    }
}

impl Drop for Mount {
    fn drop(&mut self) {
        if self.left {
            return;
        }
        // The process first: it unmounts by itself when it can.
        self.daemon = None;
        unmount(&self.point);
    }
}

fn stat_until(ended: &AtomicBool, point: &Path) {
    let mut answers = true;
    while answers && !ended.load(Relaxed) {
        answers = std::fs::metadata(point).is_ok();
    }
}

/// Detaches a mount, even a dead or unresponsive one.
pub fn unmount(point: &Path) {
    if is_mounted(point) {
        let mut command = crate::command("umount");
        command.arg("-l").arg(point);
        let _checked_by_the_caller = crate::run(&mut command, Duration::from_secs(10), Echo::Hide);
    }
}

/// A log file that does not exist yet.
pub fn fresh_log(logs: &Path, name: &str) -> PathBuf {
    let mut number = 0;
    loop {
        let path = logs.join(format!("{name}-{number}.log"));
        if !path.exists() {
            return path;
        }
        number += 1;
    }
}
