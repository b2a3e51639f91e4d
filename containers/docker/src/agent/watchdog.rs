//! Restarts a plugin that Docker lists as enabled, but that cannot provide volumes.

use std::io;
use std::path::Path;
use std::time::{Duration, Instant, SystemTime};

use anyhow::{Error, Result, anyhow};
use tokio::time::sleep;

use super::registration;
use crate::control::{self, Request, Response};
use crate::engine::Docker;
use crate::host_dir::{Entry, HostDir};
use crate::lifecycle::Lifecycle;
use crate::stranded;

const INTERVAL: Duration = Duration::from_secs(2);
/// A restart interrupts the host's node, so the pause doubles while restarts do not help.
const PAUSE_MAX: Duration = Duration::from_secs(600);

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Fault {
    /// The engine does not see the plugin's mounts.
    LostPropagation,
    /// Docker tries only once to start a plugin, at its boot or after a crash.
    NotRunning,
    /// After concurrent enables, Docker can take each exit for a crash of the next instance, and kill that one too.
    RestartLoop,
}

impl Fault {
    /// Until then, a mount may just be ending, or Docker may be starting the plugin.
    const fn grace(self) -> Duration {
        match self {
            Self::LostPropagation => INTERVAL,
            Self::NotRunning | Self::RestartLoop => Duration::from_secs(15),
        }
    }
}

/// Decides when a fault has lasted long enough.
#[derive(Default)]
struct Timer {
    /// The current condition, and when it began.
    condition: Option<(Option<Fault>, Instant)>,
    pause: Duration,
}

impl Timer {
    fn is_due(&mut self, fault: Option<Fault>, now: Instant) -> bool {
        self.condition.take_if(|(known, _)| *known != fault);
        let lasted = now - self.condition.get_or_insert((fault, now)).1;
        if fault.is_none() && lasted > self.pause {
            self.pause = Duration::ZERO;
        }
        let is_due = fault.is_some_and(|fault| lasted >= fault.grace() + self.pause);
        if is_due {
            self.condition = None;
            self.pause = (self.pause * 2).clamp(INTERVAL, PAUSE_MAX);
        }
        is_due
    }
}

/// When the plugin had last created its socket, as of the previous check.
#[derive(Default)]
struct LastStart(Option<SystemTime>);

impl LastStart {
    fn observe(&mut self, start: Option<SystemTime>) -> Option<Fault> {
        (std::mem::replace(&mut self.0, start) != start).then_some(Fault::RestartLoop)
    }
}

fn started_at(dir: &HostDir) -> Option<SystemTime> {
    let socket = std::fs::metadata(dir.path(Entry::ControlSocket));
    socket.and_then(|it| it.modified()).ok()
}

/// `source` is the host's path of `dir`. Returns if a restarted plugin is not found there: the agent must then exit,
/// because its container may have the directory that a late disk has covered.
pub(super) async fn watch(docker: Docker, dir: HostDir, source: &Path) -> Error {
    let (mut timer, mut last_start) = (Timer::default(), LastStart::default());
    loop {
        sleep(INTERVAL).await;
        let fault = match last_start.observe(started_at(&dir)) {
            // The agent's main loop reports an engine that does not respond.
            None => diagnose(&docker, &dir, source).await.unwrap_or_default(),
            fault => fault,
        };
        if !timer.is_due(fault, Instant::now()) {
            continue;
        }
        if let Err(error) = restart(&docker, &dir, source, fault).await {
            tracing::warn!("cannot restart the plugin: {error:#}");
        } else if fault == Some(Fault::NotRunning)
            && diagnose(&docker, &dir, source).await.unwrap_or_default() == fault
        {
            return anyhow!(
                "the restarted plugin does not respond in {}; its disk may have been mounted after the agent's start",
                source.display()
            );
        }
    }
}

async fn restart(
    docker: &Docker,
    dir: &HostDir,
    source: &Path,
    fault: Option<Fault>,
) -> Result<()> {
    let lifecycle = Lifecycle::lock(docker, Some(dir)).await?;
    // The lock's previous holder may have restarted it.
    let fault = match fault {
        Some(Fault::RestartLoop) => {
            let mut last_start = LastStart(started_at(dir));
            sleep(INTERVAL).await;
            last_start.observe(started_at(dir))
        }
        _ => diagnose(docker, dir, source).await?,
    };
    match fault {
        Some(Fault::RestartLoop) => {
            tracing::warn!("Docker keeps replacing the plugin; disabling and enabling it");
        }
        Some(Fault::LostPropagation) => {
            tracing::warn!("the engine does not see the plugin's mounts; restarting the plugin");
        }
        Some(Fault::NotRunning) => tracing::warn!("the plugin is not running; restarting it"),
        None => return Ok(()),
    }
    lifecycle.restart().await
}

async fn diagnose(docker: &Docker, dir: &HostDir, source: &Path) -> Result<Option<Fault>> {
    let is_lost = match control::call(dir, &Request::survey()).await {
        Ok(Response {
            survey: Some(survey),
            ..
        }) => survey.has_lost_propagation,
        Ok(_) => is_stranding_files(docker, dir).await?,
        Err(error) => {
            // A plugin that is only slow keeps its mounts.
            let is_absent = matches!(
                error.downcast_ref().map(io::Error::kind),
                Some(io::ErrorKind::NotFound | io::ErrorKind::ConnectionRefused)
            );
            // With a wrong POLYFS_DIR, the socket of a healthy plugin is elsewhere.
            let plugin = registration::installed_on(docker, source).await?;
            let is_enabled = plugin.is_some_and(|plugin| plugin.enabled);
            return Ok((is_absent && is_enabled).then_some(Fault::NotRunning));
        }
    };
    Ok(is_lost.then_some(Fault::LostPropagation))
}

/// Whether the mount point of a running mount has local files. A plugin of an earlier release gives no other sign.
async fn is_stranding_files(docker: &Docker, dir: &HostDir) -> Result<bool> {
    let directories = stranded::directories(docker, Some(dir)).await?;
    if directories.is_empty() {
        return Ok(false);
    }
    let list = docker.volumes(None).await?;
    Ok(list.iter().any(|volume| {
        let name = Path::new(&volume.mountpoint).file_name();
        directories.iter().any(|it| it.file_name() == name)
    }))
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The seconds at which the plugin is restarted.
    fn restarts(fault_at: impl Fn(u64) -> Option<Fault>) -> Vec<u64> {
        let (mut timer, start) = (Timer::default(), Instant::now());
        let is_due = |&at: &u64| timer.is_due(fault_at(at), start + Duration::from_secs(at));
        (0..100).filter(is_due).collect()
    }

    #[test]
    fn a_plugin_that_docker_restarts_itself_is_left_alone() {
        assert!(restarts(|at| (at % 10 > 0).then_some(Fault::NotRunning)).is_empty());
    }

    #[test]
    fn a_plugin_is_restarted_once_it_has_been_new_at_every_check() {
        let with_a_start_every = |seconds: u64| {
            let last = std::cell::RefCell::new(LastStart::default());
            let start = |at| SystemTime::UNIX_EPOCH + Duration::from_secs(at - at % seconds);
            restarts(|at| last.borrow_mut().observe(Some(start(at))))
        };
        assert_eq!(with_a_start_every(1).first(), Some(&15));
        assert!(with_a_start_every(10).is_empty());
    }

    #[test]
    fn restarts_slow_down_until_one_helps() {
        let fault_at = |at| (!(50..95).contains(&at)).then_some(Fault::LostPropagation);
        assert_eq!(restarts(fault_at), [2, 7, 14, 25, 44, 97]);
    }
}
