//! Starting and ending worker processes.

use std::fs::File;
use std::os::fd::{AsRawFd as _, BorrowedFd};
use std::os::unix::process::CommandExt as _;
use std::path::{Path, PathBuf};
use std::process::Child;
use std::time::Duration;

use anyhow::Context as _;
use nix::unistd::Pid;
use tokio::time::{sleep, timeout};

use crate::background;
use crate::channel::{Attached, Channel, Command, Report};
use crate::pause::PauseRelay;

/// A worker's `argv[0]` and process name.
pub(crate) const WORKER_NAME: &str = "polyfs-worker";

/// A killed worker can be reaped only when none of its threads waits for the mount, which may take the next worker.
const REAP_LIMIT: Duration = Duration::from_millis(250);

/// Which binary a worker runs.
#[derive(Clone, Copy, Debug)]
pub(crate) enum Binary {
    /// That of the last worker that served, even if it has been replaced or deleted.
    Current,
    /// The file that is now at the path by which the keeper was started.
    Installed,
}

/// Starts workers with the keeper's own arguments.
pub(crate) struct Launcher {
    installed: PathBuf,
    /// `None` for the keeper's own.
    current: Option<File>,
    /// The base of relative paths in the arguments, for a keeper that leaves it.
    directory: Option<PathBuf>,
    environment: Vec<(&'static str, String)>,
}

impl Launcher {
    pub(crate) fn new(environment: Vec<(&'static str, String)>) -> anyhow::Result<Self> {
        Ok(Self {
            installed: background::own_binary()?,
            current: None,
            directory: std::env::current_dir()
                .ok()
                .filter(|_| background::is_child()),
            environment,
        })
    }

    /// Makes this worker's binary [`Binary::Current`].
    pub(crate) fn pin(&mut self, worker: &WorkerProcess) {
        if let Ok(binary) = File::open(format!("/proc/{}/exe", worker.pid)) {
            self.current = Some(binary);
        }
    }

    /// Call it on the main thread: the worker is killed when the calling thread ends. Its stdout is the channel.
    pub(crate) fn start(
        &self,
        binary: Binary,
        mountpoint: Option<&Path>,
    ) -> anyhow::Result<WorkerProcess> {
        let path = match (binary, &self.current) {
            (Binary::Installed, _) => self.installed.clone(),
            (Binary::Current, Some(file)) => format!("/proc/self/fd/{}", file.as_raw_fd()).into(),
            (Binary::Current, None) => "/proc/self/exe".into(),
        };
        let (channel, socket) = Channel::pair()?;
        let mut command = std::process::Command::new(&path);
        command
            .arg0(WORKER_NAME)
            .args(std::env::args_os().skip(1))
            .stdout(socket);
        command
            .env(super::worker::VARIABLE, "1")
            .env_remove("NOTIFY_SOCKET");
        command.envs(self.environment.iter().cloned());
        super::kept_secret::offer(&mut command);
        // Entering the mount would wait for the worker that is being started.
        let usable = |directory: &&PathBuf| {
            mountpoint != Some(directory.as_path()) && directory.join(".").is_dir()
        };
        if let Some(directory) = self.directory.as_ref().filter(usable) {
            command.current_dir(directory);
        }
        let child = command
            .spawn()
            .with_context(|| format!("cannot run {}", path.display()))?;
        let pid = Pid::from_raw(child.id().cast_signed());
        Ok(WorkerProcess {
            pid,
            running: Some((PauseRelay::start(pid), child)),
            channel,
            peeked: None,
        })
    }
}

/// A worker, as its keeper sees it. Dropping it kills the process.
pub(crate) struct WorkerProcess {
    pid: Pid,
    running: Option<(PauseRelay, Child)>,
    channel: Channel,
    peeked: Option<(Report, Attached)>,
}

impl WorkerProcess {
    pub(crate) fn send(&self, command: &Command, descriptors: &[BorrowedFd<'_>]) {
        self.channel.send(command, descriptors);
    }

    /// The next report, or `None` once the worker has died. Safe to cancel.
    pub(crate) async fn receive(&mut self) -> Option<(Report, Attached)> {
        self.peek().await;
        self.peeked.take()
    }

    /// As [`Self::receive`], but leaves the report in place.
    pub(crate) async fn peek(&mut self) -> Option<&Report> {
        if self.peeked.is_none() {
            self.peeked = self.channel.receive().await;
        }
        self.peeked.as_ref().map(|(report, _)| report)
    }

    /// Kills the process and waits until its descriptors are closed. Returns how it ended.
    pub(crate) async fn kill(&mut self) -> String {
        if let Some((_, child)) = &mut self.running {
            let _ = child.kill();
        }
        // A child of the worker may have inherited the socket.
        let _ = timeout(Duration::from_secs(5), async {
            while self.receive().await.is_some() {}
        })
        .await;
        let status = async { timeout(REAP_LIMIT, self.reap()?).await.ok()?.ok()? }.await;
        status.unwrap_or_else(|| "exit status unknown".into())
    }

    fn reap(&mut self) -> Option<tokio::task::JoinHandle<Option<String>>> {
        let (relay, mut child) = self.running.take()?;
        drop(relay);
        let _ = child.kill();
        // A zombie counts against the PID limit, so reaping it must not need a thread.
        let wait = async move {
            let mut pause = Duration::from_millis(1);
            loop {
                if let Some(status) = child.try_wait().ok()? {
                    return Some(status.to_string());
                }
                sleep(pause).await;
                pause = REAP_LIMIT.min(pause * 5 / 4);
            }
        };
        Some(tokio::runtime::Handle::try_current().ok()?.spawn(wait))
    }
}

impl Drop for WorkerProcess {
    fn drop(&mut self) {
        self.reap();
    }
}
