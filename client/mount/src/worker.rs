//! The worker: runs the client and serves the kernel's requests, as its keeper commands.

use std::ffi::CString;
use std::fs::File;
use std::io::{Read as _, Seek as _, Write as _};
use std::os::fd::{AsFd as _, OwnedFd};
use std::sync::Arc;
use std::time::{Duration, Instant};

use anyhow::{Context as _, bail, ensure};
use nix::sys::memfd::{MFdFlags, memfd_create};
use nix::sys::prctl;
use nix::sys::signal::{SigSet, Signal};
use polyfs_connect::client;
use polyfs_connect::cluster::ClusterAccess;
use polyfs_connect::executor;
use polyfs_connect::mount_health::report_loss;
use polyfs_fuse::Mounted;
use polyfs_fuse::worker::{Connection, Handover, Record, Worker};
use polyfs_runtime_tokio::Credentials;
use polyfs_schema::ids::SessionId;
use polyfs_threads::unblock;

use crate::channel::{Attached, Channel, Command, Failure, Inheritance, Report};
use crate::config::MountConfig;
use crate::process::WORKER_NAME;
use crate::reporter;
use crate::trace_socket;
use crate::{background, unmount};
use crate::{disk_cache, session, stale};

/// Set in a worker's environment.
pub(crate) const VARIABLE: &str = "POLYFS_MOUNT_WORKER";

/// How long a later worker tries to reach the cluster. After a crash the keeper then starts another, with fresh settings.
const CONNECT_LIMIT: Duration = Duration::from_secs(10);

pub fn is_worker() -> bool {
    std::env::var_os(VARIABLE).is_some()
}

/// Ties a worker to its keeper; does nothing in other processes. Call it before any thread is started.
pub fn prepare_process() -> anyhow::Result<()> {
    if is_worker() {
        // Terminals and service managers signal both processes. The keeper acts on that.
        SigSet::from_iter([
            Signal::SIGINT,
            Signal::SIGTERM,
            Signal::SIGHUP,
            Signal::SIGUSR2,
        ])
        .thread_block()?;
        prctl::set_pdeathsig(Signal::SIGKILL)?;
        prctl::set_name(&CString::new(WORKER_NAME)?)?;
    }
    Ok(())
}

/// Runs until the mount has ended.
pub(crate) fn run(options: &MountConfig) -> anyhow::Result<()> {
    with_keeper(async |keeper| work(options, keeper).await)
}

/// In a worker, leaves an error from before `run` to the keeper and exits. Does nothing in other processes.
pub fn forward_error(error: &anyhow::Error) {
    if is_worker() {
        let _ = with_keeper(async |_| Failure::check(Some(Failure::of(error))));
    }
}

/// Sends the result of `task` to the keeper, which prints it, and exits.
fn with_keeper(task: impl AsyncFnOnce(&Keeper) -> anyhow::Result<()>) -> anyhow::Result<()> {
    let socket = std::io::stdout().as_fd().try_clone_to_owned()?;
    nix::unistd::dup2_stdout(File::options().write(true).open("/dev/null")?)?;
    executor::block_on(async {
        let keeper = Keeper(Channel::new(socket)?);
        let result = task(&keeper).await;
        disk_cache::finish();
        keeper.report(&Report::Finished(result.as_ref().err().map(Failure::of)));
        // The keeper takes a closed channel to mean that this process can do nothing any more.
        std::process::exit(result.is_err().into())
    })
}

struct Keeper(Channel);

impl Keeper {
    fn report(&self, report: &Report) {
        self.0.send(report, &[]);
    }

    /// Exits if the keeper was killed. The dead mount then stays attached, so that nothing is written underneath it.
    async fn command(&self) -> (Command, Attached) {
        self.0
            .receive()
            .await
            .unwrap_or_else(|| std::process::exit(1))
    }

    async fn stopped(&self) {
        while !matches!(self.command().await.0, Command::Stop) {}
    }

    async fn allowed_to_serve(&self) {
        while !matches!(self.command().await.0, Command::Serve) {}
    }
}

async fn work(options: &MountConfig, keeper: &Keeper) -> anyhow::Result<()> {
    let worker = match keeper.command().await {
        (Command::Mount, device) => return mount(options, keeper, device.single()).await,
        (Command::Recover(inheritance), attached) => {
            recover(options, inheritance, attached).await?
        }
        (Command::Upgrade(inheritance), attached) => {
            adopt(options, keeper, inheritance, attached).await?
        }
        (Command::Rescue(inheritance), attached) => {
            let access = reach_again(options, &inheritance).await?;
            let connection = Connection::from_parts(inheritance.info, attached.pair()?);
            return rescue(options, &access, connection).await.map(drop);
        }
        (Command::ReportLoss(inheritance), _) => {
            let access = reach_again(options, &inheritance).await?;
            let is_recorded = report_loss(access, reporter::mount_name(options)).await;
            ensure!(is_recorded, "the master did not record the loss");
            return Ok(());
        }
        (command, _) => bail!("unexpected first command from the keeper: {command:?}"),
    };
    leave_terminal()?;
    keeper.report(&Report::Ready);
    keeper.allowed_to_serve().await;
    let (mounted, handover, _) = worker.serve()?;
    serve(mounted, Arc::new(handover), keeper).await
}

fn leave_terminal() -> anyhow::Result<()> {
    if background::is_child() {
        background::leave_terminal()?;
    }
    Ok(())
}

async fn mount(
    options: &MountConfig,
    keeper: &Keeper,
    device: Option<OwnedFd>,
) -> anyhow::Result<()> {
    let (access, client, volume_root, root) = tokio::select! {
        biased;
        () = keeper.stopped() => return Ok(()),
        opened = session::open(options) => opened?,
    };
    options.client.apply(&client);
    disk_cache::start(options, &client, access.cluster()).await;
    reporter::start(&client, &access, options);
    let (path, mut flags) = (
        options.mountpoint.clone(),
        polyfs_fuse::MountFlags::default(),
    );
    flags.read_only = options.read_only;
    flags.nosuid = options.nosuid;
    flags.nodev = options.nodev;
    flags.noexec = options.noexec;
    flags.source.clone_from(&options.source);
    let (mounted, handover, connection) = unblock(move || {
        Worker::mount(
            &client,
            root,
            &path,
            &flags,
            device.as_ref().map(OwnedFd::as_fd),
        )
    })
    .await??;
    if background::is_child() {
        background::join_parent_group()?;
    }
    leave_terminal()?;
    let inheritance = Inheritance {
        info: connection.info().clone(),
        source: source(options, &access),
        volume_root,
        generation: 0,
    };
    keeper
        .0
        .send(&Report::Mounted(inheritance), &connection.descriptors());
    serve(mounted, Arc::new(handover), keeper).await
}

/// Workers of different builds compare this text, so its form is fixed.
fn source(options: &MountConfig, access: &ClusterAccess) -> String {
    let snapshot = options
        .snapshot
        .as_ref()
        .map_or_else(String::new, |name| format!("@{name}"));
    let mode = if stale::is_enabled() { "stale " } else { "" };
    format!(
        "{mode}volume {}{snapshot} of cluster {:032x}",
        options.volume,
        access.cluster().0
    )
}

fn own_token() -> Option<String> {
    Some(Credentials::installed()?.token()?.public_key().to_string())
}

/// The settings may have changed, but the kernel's inode numbers mean something in one volume only.
async fn reach_again(
    options: &MountConfig,
    inheritance: &Inheritance,
) -> anyhow::Result<ClusterAccess> {
    let access = session::reach(&options.cluster, Instant::now() + CONNECT_LIMIT).await?;
    let (found, mounted) = (source(options, &access), &inheritance.source);
    ensure!(
        found == *mounted,
        "the configuration selects {found}, but {mounted} is mounted; restore it, or unmount and mount again"
    );
    Ok(access)
}

/// Commits the deferred changes that a crashed worker has acknowledged.
async fn rescue(
    options: &MountConfig,
    access: &ClusterAccess,
    connection: Connection,
) -> anyhow::Result<Connection> {
    if !connection.has_deferred_changes()? {
        return Ok(connection);
    }
    let (config, access) = (
        session::client_config(options, access).await?,
        access.clone(),
    );
    let start = move |records: &[Vec<u8>]| client::rescue(&access, config, records);
    Ok(unblock(move || connection.rescue(start).map(|()| connection)).await??)
}

async fn recover(
    options: &MountConfig,
    inheritance: Inheritance,
    attached: Attached,
) -> anyhow::Result<Worker> {
    let access = reach_again(options, &inheritance).await?;
    let connection = Connection::from_parts(inheritance.info, attached.pair()?);
    let connection = rescue(options, &access, connection).await?;
    // A mount that cannot prove its epoch counts as fenced: no epoch includes the cluster's own session.
    let previous = connection.latest_session()?.unwrap_or(SessionId::CLUSTER);
    let (end, crashed) = (
        Instant::now() + CONNECT_LIMIT,
        (previous, inheritance.volume_root),
    );
    let (client, root) = session::open_session(options, &access, end, Some(crashed)).await?;
    if root != inheritance.volume_root {
        // An open session would prevent the removal of the new volume.
        let (sender, closed) = std::sync::mpsc::channel::<()>();
        client.unmount(Box::new(move || drop(sender)));
        let _ = unblock(move || closed.recv()).await;
        bail!(
            "{} was removed and created again; unmount and mount it again",
            inheritance.source
        );
    }
    options.client.apply(&client);
    disk_cache::start(options, &client, access.cluster()).await;
    reporter::start(&client, &access, options);
    Ok(Worker::recover(
        &client,
        connection,
        inheritance.generation,
    )?)
}

async fn adopt(
    options: &MountConfig,
    keeper: &Keeper,
    inheritance: Inheritance,
    attached: Attached,
) -> anyhow::Result<Worker> {
    let access = reach_again(options, &inheritance).await?;
    let config = session::client_config(options, &access).await?;
    access.await_level().await;
    let stale = match stale::is_enabled() {
        true => Some(stale::find(&access, &options.volume, Instant::now()).await?),
        false => None,
    };
    let connection = Connection::from_parts(inheritance.info, attached.pair()?);
    keeper.report(&Report::Connected);
    let (Command::Adopt, state) = keeper.command().await else {
        bail!("the keeper did not send the mount's state");
    };
    let [record, queue] = state.pair()?;
    let mut bytes = Vec::new();
    File::from(record).read_to_end(&mut bytes)?;
    let record = Record::decode(&bytes).context("cannot read the running worker's state")?;
    ensure!(
        record.token == own_token(),
        "the mount's session cannot pass to another token, or between a token and a secret; unmount and mount again"
    );
    let (client, _) = match stale {
        Some(volume) => client::import_stale(volume, config, record.client())?,
        None => client::import(access.clone(), config, record.client())?,
    };
    options.client.apply(&client);
    disk_cache::start(options, &client, access.cluster()).await;
    reporter::start(&client, &access, options);
    Ok(Worker::adopt(
        &client,
        connection,
        inheritance.generation,
        &record,
        queue,
    )?)
}

async fn serve(mounted: Mounted, handover: Arc<Handover>, keeper: &Keeper) -> anyhow::Result<()> {
    let (on_fenced, mut fenced) = tokio::sync::mpsc::unbounded_channel();
    let on_program = on_fenced.clone();
    mounted.on_fenced_program(Box::new(move |pid| {
        drop(on_program.send(Report::FencedProgram(pid)))
    }));
    mounted
        .client()
        .on_fenced(Box::new(move || drop(on_fenced.send(Report::Fenced))));
    let mut traces = trace_socket::serve(&mounted);
    let unmounted = loop {
        tokio::select! {
            biased;
            (command, attached) = keeper.command() => match command {
                Command::Stop => break false,
                Command::Sync => if let Some(pipe) = attached.single() {
                    mounted.sync_for(pipe.into());
                },
                Command::Suspend { attempt } => suspend(&handover, keeper, attempt).await,
                _ => {}
            },
            () = handover.unmounted() => break true,
            Some(report) = fenced.recv() => keeper.report(&report),
            never = &mut traces => match never {},
        }
    };
    drop(traces);
    if !unmounted {
        unmount::limit_volume_timeout(mounted.client());
    }
    keeper.report(&Report::Saving { unmounted });
    unmount::unmount_with(
        mounted,
        async || keeper.stopped().await,
        || keeper.report(&Report::StillSaving),
    )
    .await
}

/// Returns, serving again, only if the upgrade is cancelled. Otherwise the keeper kills this process.
async fn suspend(handover: &Arc<Handover>, keeper: &Keeper, attempt: u64) {
    let shared = Arc::clone(handover);
    let mut suspending = unblock(move || -> anyhow::Result<File> {
        let mut file = File::from(memfd_create(c"polyfs-upgrade", MFdFlags::MFD_CLOEXEC)?);
        let mut record = shared.suspend()?;
        record.token = own_token();
        file.write_all(&record.encode())?;
        file.rewind()?;
        Ok(file)
    });
    tokio::select! {
        result = &mut suspending => {
            match result.unwrap_or_else(|error| Err(error.into())) {
                Ok(record) => {
                    let report = Report::Suspended { attempt, failure: None };
                    keeper.0.send(&report, &[record.as_fd(), handover.queue()]);
                }
                Err(error) => keeper.report(&Report::Suspended { attempt, failure: Some(Failure::of(&error)) }),
            }
            keeper.allowed_to_serve().await;
        }
        () = keeper.allowed_to_serve() => {
            handover.cancel();
            let _ = suspending.await;
        }
    }
    handover.resume();
}
