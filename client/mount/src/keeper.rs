//! The keeper: holds the FUSE connection and decides which worker serves it.
//!
//! It is the process that users see: it takes the signals, prints `mounted`, notifies systemd and sets the exit code. It never
//! contacts the cluster.

use std::future::pending;
use std::io::PipeWriter;
use std::os::fd::AsFd as _;
use std::time::Duration;

use anyhow::{anyhow, bail, ensure};
use polyfs_cli_support::output;
use polyfs_cli_support::signals::{self, ShutdownSignals};
use polyfs_fuse::SyncDevice;
use polyfs_fuse::worker::Connection;
use polyfs_schema::escape::escaped;
use tokio::signal::unix::{Signal, SignalKind, signal};
use tokio::sync::mpsc::{UnboundedReceiver, unbounded_channel};
use tokio::time::{Instant, sleep};

use crate::channel::{Command, Failure, Inheritance, Report};
use crate::config::{ClientSettings, MountConfig};
use crate::process::{Binary, Launcher, WorkerProcess};
use crate::shutdown::{STALL_LIMIT, ShutdownSocket};
use crate::{background, unmount};
use crate::{reload, upgrade};

/// Workers are restarted at most this often.
const RESTART_INTERVAL: Duration = Duration::from_secs(1);
/// A restarted worker that takes longer is replaced. It gives up sooner by itself, unless it hangs.
const START_LIMIT: Duration = Duration::from_secs(60);
/// A mount that ends after a crash waits this long for the master to record its loss.
const REPORT_LIMIT: Duration = Duration::from_secs(5);
/// And this long for the crashed worker's deferred changes to commit.
const RESCUE_LIMIT: Duration = Duration::from_secs(30);
/// How often a keeper checks on a mount that lacks a worker or a socket.
const CHECK_INTERVAL: Duration = Duration::from_millis(100);

/// Runs until the mount has ended.
pub(crate) fn run(options: &MountConfig) -> anyhow::Result<()> {
    let executor = tokio::runtime::Builder::new_current_thread()
        .enable_all()
        .build()?;
    executor.block_on(keep(options))
}

async fn keep(options: &MountConfig) -> anyhow::Result<()> {
    let (mut end, upgrade_signal) = (signals::listen()?, signal(SignalKind::user_defined2())?);
    let launcher = Launcher::new(options.worker_environment.clone())?;
    let (sender, syncs) = unbounded_channel();
    let on_sync = move |response| drop(sender.send(response));
    // Before the first worker starts, which inherits a descriptor from it.
    let sync_device = (!options.read_only)
        .then(|| SyncDevice::open(on_sync))
        .flatten();
    let mut worker = launcher.start(Binary::Current, None)?;
    if background::is_child() {
        // The worker has inherited the caller's group, and follows once it has mounted.
        background::lead_group()?;
    }
    worker.send(
        &Command::Mount,
        sync_device.as_ref().map(SyncDevice::as_fd).as_slice(),
    );
    let mut is_stopping = false;
    let (inheritance, attached) = loop {
        tokio::select! {
            () = end.wait() => {
                is_stopping = true;
                worker.send(&Command::Stop, &[]);
            }
            report = worker.receive() => match report {
                Some((Report::Mounted(inheritance), attached)) => break (inheritance, attached),
                Some((Report::Finished(failure), _)) => {
                    worker.kill().await;
                    return Failure::check(failure);
                }
                Some(_) => {}
                None if is_stopping => return Ok(()),
                None => bail!("the mount's worker ended before it had mounted ({})", worker.kill().await),
            },
        }
    };
    let connection = Connection::from_parts(inheritance.info.clone(), attached.pair()?);
    connection.abort_on_exit();
    let device = connection.info().device().map(str::to_owned);
    let mut keeper = Keeper {
        launcher,
        connection,
        inheritance,
        syncs,
        inputs: Inputs {
            sync_device: sync_device.and_then(|it| it.activate(device.as_deref())),
            end,
            upgrade_signal,
            device,
            shutdown: None,
            reloads: None,
        },
        call_timeout: options.client.timeout_or_default(),
        follows_volume_timeout: options.client.timeout == ClientSettings::VOLUME_TIMEOUT,
        is_stopping,
        upgrades: 0,
        next_restart: Instant::now(),
    };
    let announced = keeper.announce().inspect_err(|_| keeper.stop(&worker));
    let result = keeper.supervise(worker).await;
    if let (true, Err(error)) = (background::is_child(), &result) {
        // The error may name lost files, and stderr is closed.
        let path = keeper.connection.info().path().display();
        tracing::error!(%path, %error, "the mount ended with an error");
    }
    if let (Some(shutdown), Err(error)) = (&mut keeper.inputs.shutdown, &result) {
        shutdown.notify_failed(&error.to_string()).await;
    }
    announced.and(result)
}

enum Input {
    Stop,
    /// Without a request if it came by signal.
    Upgrade(Option<reload::Request>),
}

/// The keeper's signals and sockets.
struct Inputs {
    end: ShutdownSignals,
    upgrade_signal: Signal,
    /// Names the sockets. `None` once the next mount may have the same device.
    device: Option<String>,
    shutdown: Option<ShutdownSocket>,
    reloads: Option<reload::Listener>,
    /// `None` once the mount is shutting down.
    sync_device: Option<SyncDevice>,
}

impl Inputs {
    /// Returns whether a socket is still missing.
    fn listen(&mut self) -> bool {
        let Some(device) = &self.device else {
            return false;
        };
        self.shutdown = self
            .shutdown
            .take()
            .or_else(|| ShutdownSocket::open(device));
        self.reloads = self
            .reloads
            .take()
            .or_else(|| reload::Listener::open(device).ok());
        self.shutdown.is_none() || self.reloads.is_none()
    }

    /// Safe to cancel.
    async fn next(&mut self) -> Input {
        loop {
            let must_retry = self.listen();
            let accept = async {
                let Some(shutdown) = &mut self.shutdown else {
                    return pending().await;
                };
                // This closes the connections of callers that have gone.
                shutdown.has_waiters();
                shutdown.accept().await;
            };
            let requested = async {
                let Some(reloads) = &self.reloads else {
                    return pending().await;
                };
                reloads.accept().await
            };
            tokio::select! {
                biased;
                () = self.end.wait() => return Input::Stop,
                () = accept => {}
                request = requested => return Input::Upgrade(Some(request)),
                _ = self.upgrade_signal.recv() => return Input::Upgrade(None),
                () = sleep(CHECK_INTERVAL), if must_retry => {}
            }
        }
    }

    /// Tells `polyfs umount` that only write-back is left.
    async fn announce_saving(&mut self, unmounted: bool) {
        (self.device, self.reloads, self.sync_device) = (None, None, None);
        if let Some(shutdown) = &mut self.shutdown {
            if unmounted {
                shutdown.close();
            }
            shutdown.notify_saving().await;
        }
    }
}

struct Keeper {
    launcher: Launcher,
    connection: Connection,
    inheritance: Inheritance,
    inputs: Inputs,
    /// The requests of the loop device. They wait here while no worker serves.
    syncs: UnboundedReceiver<PipeWriter>,
    /// How long calls wait for a worker.
    call_timeout: Option<Duration>,
    /// The mount has no `--timeout` of its own.
    follows_volume_timeout: bool,
    is_stopping: bool,
    upgrades: u64,
    next_restart: Instant,
}

impl Keeper {
    fn announce(&mut self) -> anyhow::Result<()> {
        self.inputs.listen();
        if background::is_child() {
            background::detach()?;
        }
        signals::announce(
            "mounted",
            &self.connection.info().path().display().to_string(),
        )
    }

    fn stop(&mut self, worker: &WorkerProcess) {
        self.is_stopping = true;
        worker.send(&Command::Stop, &[]);
    }

    async fn supervise(&mut self, mut worker: WorkerProcess) -> anyhow::Result<()> {
        let mut is_saving = false;
        loop {
            let report = tokio::select! {
                biased;
                input = self.inputs.next() => {
                    match input {
                        Input::Stop => self.stop(&worker),
                        Input::Upgrade(request) => {
                            let result = self.upgrade(&mut worker).await;
                            report_upgrade(&self.connection, request, result).await;
                        }
                    }
                    continue;
                }
                report = worker.receive() => report.map(|(report, _)| report),
                Some(response) = self.syncs.recv() => {
                    worker.send(&Command::Sync, &[response.as_fd()]);
                    continue;
                }
                () = sleep(STALL_LIMIT), if is_saving && self.follows_volume_timeout => {
                    if let Some(shutdown) = &mut self.inputs.shutdown {
                        shutdown.dismiss_waiters().await;
                    }
                    continue;
                }
            };
            match report {
                Some(Report::Saving { unmounted }) => {
                    (is_saving, self.is_stopping) = (true, true);
                    self.inputs.announce_saving(unmounted).await;
                }
                Some(Report::Fenced) => {
                    // The mount stays attached, so that programs cannot write to the local disk instead.
                    let line = format!("fenced {}", self.connection.info().path().display());
                    let _closed = output::print(&escaped(&line).to_string());
                }
                Some(Report::FencedProgram(pid)) => {
                    let path = self.connection.info().path().display();
                    let line = format!("fenced-program {pid} {path}");
                    let _closed = output::print(&escaped(&line).to_string());
                }
                Some(Report::StillSaving) => unmount::extend_stop_timeout(),
                Some(Report::Finished(failure)) => match Failure::check(failure) {
                    Err(error) if !is_saving => {
                        tracing::error!(%error, "the mount's worker failed")
                    }
                    result => {
                        worker.kill().await;
                        return result;
                    }
                },
                Some(_) => {}
                None => {
                    let status = worker.kill().await;
                    tracing::error!(status, "the mount's worker crashed");
                    let Some(next) = self.recover().await else {
                        break;
                    };
                    worker = next;
                }
            }
        }
        if !is_saving {
            self.inputs.announce_saving(true).await;
        }
        self.connection.detach()?;
        if self.connection.has_deferred_changes()? {
            let rescue = Command::Rescue(self.inheritance.clone());
            if let Err(error) = self.run_once(&rescue, RESCUE_LIMIT).await {
                tracing::error!(%error, "cannot commit the crashed worker's deferred changes");
            }
        }
        let files = self.connection.unsaved_files()?;
        if files > 0 || self.connection.has_unreported_loss()? {
            self.report_loss().await;
        }
        ensure!(
            files == 0,
            "unmounted without saving all writes: the worker crashed; files affected: {files}"
        );
        Ok(())
    }

    /// Starts a last worker that tells the master of a loss, because no successor will.
    async fn report_loss(&self) {
        let report = Command::ReportLoss(self.inheritance.clone());
        if let Err(error) = self.run_once(&report, REPORT_LIMIT).await {
            tracing::warn!(%error, "cannot report the lost writes to the master; no alert will fire");
        }
    }

    /// Starts a worker for a command after which it exits.
    async fn run_once(&self, command: &Command, limit: Duration) -> anyhow::Result<()> {
        let path = self.connection.info().path();
        let mut worker = self.launcher.start(Binary::Current, Some(path))?;
        worker.send(command, &self.connection.descriptors());
        let report = tokio::time::timeout(limit, worker.receive()).await;
        worker.kill().await;
        match report {
            Ok(Some((Report::Finished(failure), _))) => Failure::check(failure),
            _ => bail!("the cluster did not respond in time"),
        }
    }

    /// Returns a serving worker, or `None` if the mount is to end.
    async fn recover(&mut self) -> Option<WorkerProcess> {
        if self.is_stopping {
            return None;
        }
        self.inheritance.generation += 1;
        let crashed = Instant::now();
        let worker = {
            let restart = restart(
                &self.launcher,
                &self.connection,
                &self.inheritance,
                &mut self.next_restart,
            );
            let mut restart = std::pin::pin!(restart);
            loop {
                tokio::select! {
                    biased;
                    input = self.inputs.next() => match input {
                        Input::Stop => return None,
                        Input::Upgrade(request) => {
                            let busy = anyhow!("the worker is being restarted after a crash; try again later");
                            report_upgrade(&self.connection, request, Err(busy)).await;
                        }
                    },
                    worker = &mut restart => break worker,
                    () = sleep(CHECK_INTERVAL) => {}
                }
                if self.connection.has_ended() {
                    return None;
                }
                if let Err(error) = self.connection.release_host(crashed.elapsed()) {
                    tracing::warn!(%error, "cannot end the syncs that wait for a worker");
                }
                if self
                    .call_timeout
                    .is_some_and(|limit| crashed.elapsed() > limit)
                    && let Err(error) = self.connection.fail_requests()
                {
                    tracing::warn!(%error, "cannot fail the calls that wait for a worker");
                }
            }
        };
        self.launcher.pin(&worker);
        worker.send(&Command::Serve, &[]);
        tracing::warn!("a new worker serves the mount");
        Some(worker)
    }

    /// Whatever the result, `worker` is then the one that serves.
    async fn upgrade(&mut self, worker: &mut WorkerProcess) -> anyhow::Result<()> {
        ensure!(!self.is_stopping, "the mount is shutting down");
        let mut other = self
            .launcher
            .start(Binary::Installed, Some(self.connection.info().path()))?;
        other.send(
            &Command::Upgrade(self.inheritance.clone()),
            &self.connection.descriptors(),
        );
        self.upgrades += 1;
        let result = tokio::select! {
            result = upgrade::transfer(worker, &mut other, self.upgrades) => result,
            () = self.inputs.end.wait() => {
                self.is_stopping = true;
                Err(anyhow!("the mount is shutting down"))
            }
        };
        if result.is_ok() {
            std::mem::swap(worker, &mut other);
            self.launcher.pin(worker);
        }
        // Two workers must never use one session.
        other.kill().await;
        worker.send(&Command::Serve, &[]);
        if self.is_stopping {
            self.stop(worker);
        }
        result
    }
}

/// Starts workers until one is ready. It alternates between the binaries, because a fix may have been installed.
async fn restart(
    launcher: &Launcher,
    connection: &Connection,
    inheritance: &Inheritance,
    not_before: &mut Instant,
) -> WorkerProcess {
    let mut binaries = [Binary::Current, Binary::Installed];
    loop {
        tokio::time::sleep_until(*not_before).await;
        *not_before = Instant::now() + RESTART_INTERVAL;
        let attempt = async {
            let mut worker = launcher.start(binaries[0], Some(connection.info().path()))?;
            worker.send(
                &Command::Recover(inheritance.clone()),
                &connection.descriptors(),
            );
            let ready = tokio::time::timeout(START_LIMIT, upgrade::progress(&mut worker)).await;
            ready
                .unwrap_or_else(|_| Err(anyhow!("the new worker did not start in time")))
                .map(|()| worker)
        };
        match attempt.await {
            Ok(worker) => return worker,
            Err(error) => tracing::warn!(
                error = output::explain(&error),
                "cannot restart the mount's worker; retrying"
            ),
        }
        binaries.reverse();
    }
}

async fn report_upgrade(
    connection: &Connection,
    request: Option<reload::Request>,
    result: anyhow::Result<()>,
) {
    let error = result.err().map(|error| output::explain(&error));
    let line = match &error {
        None => format!("upgraded {}", connection.info().path().display()),
        Some(error) => {
            tracing::warn!(error, "the mount was not upgraded");
            format!("upgrade-failed {error}")
        }
    };
    // A closed stdout must not end the mount.
    let _ = output::print(&escaped(&line).to_string());
    if let Some(request) = request {
        request.respond(error.as_deref()).await;
    }
}
