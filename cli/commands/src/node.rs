//! `polyfs node`: runs one node, optionally with a waypoint and a mount in the same process.

pub(crate) mod admin;
pub(crate) mod disks;
mod drain;
mod rollback;
mod stop_check;

use std::path::Path;

use polyfs_cli_support::output::usage;
use polyfs_cli_support::signals;
use polyfs_command_line::NodeOptions;
use polyfs_command_line::values;
use polyfs_daemon::node::{self, JoinConfig, JoinError, RunningNode};
use polyfs_mount::in_process::{Ended, UnmountedWithLoss};
use polyfs_runtime_tokio::{Headroom, TokioRuntime};
use polyfs_schema::level::Level;
use polyfs_schema::placement::NodeRole;
use polyfs_supervisor::local_host::LocalHost;
use polyfs_supervisor::{cgroup, install};

use crate::cluster::hosts;
use crate::containers::maintenance;
use crate::credentials::default_secret;
use crate::http::Http;
use crate::machine::listen::{advertised_address, check_address, hidden_loopback, warn_if_open};
use crate::machine::path_checks;
use crate::{cluster, mount, waypoint, webhook};

/// Runs until a signal arrives or the node fails.
pub(crate) fn run(options: &NodeOptions, database: Option<&Path>) -> anyhow::Result<()> {
    check_address(options)?;
    role(options)?;
    if let Some(mountpoint) = &options.mount {
        // Report a bad mount point before starting the node.
        polyfs_fuse::check(mountpoint)?;
        path_checks::check(&options.data, mountpoint)?;
    }
    path_checks::check_data(&options.data)?;
    crate::machine::data_disk::check(&options.data)?;
    if let Some(database) = database {
        path_checks::check_database(database, options.mount.as_deref())?;
        crate::machine::data_disk::check_database(&options.data, database)?;
    }
    // The supervisor does this too, unless it is of an earlier release.
    if is_in_host_pod()
        && let Err(error) = cgroup::disable_group_kill()
    {
        tracing::warn!("{error:#}");
    }
    cluster::block_on(serve(options, database))
}

fn role(options: &NodeOptions) -> anyhow::Result<NodeRole> {
    match (options.witness, options.copy_only) {
        (false, false) => Ok(NodeRole::Storage),
        (true, false) => Ok(NodeRole::Witness),
        (false, true) => Ok(NodeRole::CopyOnly),
        (true, true) => Err(usage(
            "a node cannot have both --witness and --copy-only; choose one",
        )),
    }
}

fn is_in_host_pod() -> bool {
    Path::new(install::MANIFEST).exists()
        && LocalHost::detect().is_some_and(|host| host.tool() == "kubernetes")
}

async fn serve(options: &NodeOptions, database: Option<&Path>) -> anyhow::Result<()> {
    let memory_bytes = crate::machine::memory::per_node(crate::machine::disk_assignment::count())?;
    maintenance::until_started().await;
    warn_if_open(&options.listen);
    let runtime = TokioRuntime::new();
    if options.mount.is_some() {
        runtime.keep_log_apart();
    }
    let advertise = advertised_address(options)?;
    let limits = node::Limits {
        headroom: match options.headroom {
            None if is_in_host_pod() => Headroom::Kubelet,
            flag => headroom(flag),
        },
        capacity_bytes: options.capacity.unwrap_or(0),
        memory_bytes: Some(memory_bytes),
        role: role(options)?,
    };
    let (data, listen) = (&options.data, &options.listen);
    let mut opened = node::open(
        &runtime,
        data,
        database,
        limits,
        listen,
        advertise.as_deref(),
    )
    .await?;
    let mut addresses = opened.saved_addresses()?;
    if advertise.is_none()
        && let Some(problem) = hidden_loopback(&options.listen, opened.address())
    {
        // A member's cluster may be on this machine alone, and must keep starting.
        match opened.is_member() {
            true => tracing::warn!("{problem}"),
            false => return Err(usage(problem)),
        }
    }
    if addresses.is_empty() {
        addresses.push(opened.address().to_owned());
    }
    opened.persist_tls_mode(default_secret::migration(&addresses))?;
    let http = Http::listen(options.http.as_deref()).await?;
    if let Some(level) = options.max_feature_level {
        opened.limit_level(Level(level));
    }

    let config = JoinConfig {
        waypoints: waypoint::for_node(&runtime, options, opened.address()).await?,
        address: opened.address().to_owned(),
        zone: opened.zone(options.zone.as_deref().or(options.no_zone.then_some("")))?,
        capacity: options.capacity.unwrap_or(0),
        expect: options.expect.unwrap_or(1),
        join_only: options.join_only,
    };
    crate::machine::boot_id::warn_without(&config.zone);
    let waypoints = config.waypoints.clone();
    let mut end = signals::listen()?;
    let mut running = tokio::select! {
        biased;
        () = end.wait() => return Ok(()),
        reason = maintenance::until_stopped() => return Err(reason),
        running = opened.serve(config) => running.map_err(classify)?,
    };
    http.attach(std::slice::from_ref(&running), &waypoints);
    crate::machine::tags::report(&*running, &options.data);
    let tasks = [
        hosts::report(&*running, crate::advice::site::own_start_command()),
        webhook::notifier::start(&*running, &waypoints),
    ];
    signals::announce("ready", &running.handle().address())?;
    let result = run_until_stopped(&mut *running, options, &mut end).await;
    drop(tasks);
    running.stop().await;
    result
}

/// The setting that `--headroom` selects.
pub(crate) const fn headroom(flag: Option<values::Headroom>) -> Headroom {
    match flag {
        None => Headroom::Automatic,
        Some(values::Headroom::Percent(percent)) => Headroom::Percent(percent),
        Some(values::Headroom::Bytes(bytes)) => Headroom::Bytes(bytes),
    }
}

/// A new node without a waypoint is a usage error.
fn classify(error: anyhow::Error) -> anyhow::Error {
    match error.downcast_ref() {
        Some(JoinError::NoWaypoint) => usage(polyfs_cli_support::output::explain(&error)),
        _ => error,
    }
}

/// Serves `--mount`, if given. The node keeps running after an external unmount.
async fn run_until_stopped(
    running: &mut dyn RunningNode,
    options: &NodeOptions,
    end: &mut signals::ShutdownSignals,
) -> anyhow::Result<()> {
    if let Some(mountpoint) = &options.mount {
        match mount::run_in_process(running, mountpoint, options.mounting, end).await {
            Ok(Ended::Signalled) => return Ok(()),
            Ok(Ended::Unmounted) => {}
            Err(error) if error.is::<UnmountedWithLoss>() => tracing::error!("{error}"),
            Err(error) => return Err(error),
        }
        tracing::warn!("unmounted; the node keeps running");
    }
    tokio::select! {
        biased;
        () = end.wait() => Ok(()),
        reason = maintenance::until_stopped() => Err(reason),
        reason = running.ended() => Err(reason),
    }
}
