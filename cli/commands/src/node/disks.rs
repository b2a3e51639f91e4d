//! `polyfs node` with several data directories: runs one child process for each, so that a disk fails alone.
//!
//! This process serves the waypoint and restarts the children. It exits when all of them have failed.

mod probe;

use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use anyhow::{Result, ensure};
use futures::future::join_all;
use polyfs_cli_support::output::usage;
use polyfs_cli_support::signals;
use polyfs_command_line::NodeOptions;
use polyfs_daemon::node::JoinError;
use polyfs_runtime_tokio::TokioRuntime;
use polyfs_supervisor::host_disks;
use polyfs_supervisor::local_host::LocalHost;
use polyfs_supervisor::service::Service;

use crate::containers::maintenance;
use crate::machine::disk_assignment::{self, Assignment};
use crate::machine::{listen, path_checks};
use crate::{cluster, waypoint};
use probe::Content;

const POLL_INTERVAL: Duration = Duration::from_millis(250);
/// How long after the first node the others may delay the `ready` line. A disk may hang.
const READY_WAIT: Duration = Duration::from_secs(10);

/// Calls `run_one` if this process has one directory, and otherwise supervises the children.
pub(crate) fn run(
    mut options: NodeOptions,
    run_one: impl FnOnce(&NodeOptions, Option<&Path>) -> Result<()>,
) -> Result<()> {
    if let Some(assignment) = Assignment::inherited() {
        assignment.enter(&mut options)?;
    } else if options.directories().len() > 1 {
        listen::check_address(&options)?;
        return cluster::block_on(serve(options));
    }
    let database = options
        .database_dir
        .as_deref()
        .map(crate::machine::data_disk::resolve_on_host);
    run_one(&options, database.as_deref())
}

async fn serve(mut options: NodeOptions) -> Result<()> {
    maintenance::until_started().await;
    let directories = match LocalHost::detect() {
        Some(host) if options.repeated == [host.node_data()] => {
            host_disks::directories(host.dir(), &options.listed.directories())
        }
        _ => options.directories(),
    };
    let mut end = signals::listen()?;
    let runtime = TokioRuntime::new();
    let (assignments, is_in_doubt) = tokio::select! {
        () = end.wait() => return Ok(()),
        assignments = prepare(&runtime, &mut options, &directories) => assignments?,
    };
    let child = |assignment: Assignment| Child {
        service: Service::new(format!("node in {}", assignment.data.display())),
        assignment,
    };
    let mut children = Vec::from_iter(assignments.into_iter().map(child));
    let result = tokio::select! {
        biased;
        () = end.wait() => Ok(()),
        reason = maintenance::until_stopped() => Err(reason),
        result = supervise(&mut children, options.mount.is_some(), is_in_doubt) => result,
    };
    // The mount may need the other nodes to save its writes.
    for mounts in [true, false] {
        let due = children
            .iter_mut()
            .filter(|it| it.assignment.mounts == mounts);
        join_all(due.map(|it| it.service.stop())).await;
    }
    result
}

/// Checks the directories and ports, and starts the waypoint. Also returns whether only unknown disks forbid a bootstrap.
async fn prepare(
    runtime: &TokioRuntime,
    options: &mut NodeOptions,
    directories: &[PathBuf],
) -> Result<(Vec<Assignment>, bool)> {
    let count = disk_assignment::check_ports(options, directories.len())?;
    crate::machine::memory::per_node(count)?;
    let disks = probe::all(directories).await?;
    let is_usable = |index: &usize| disks[*index].content.is_usable();
    let mut usable = Vec::from_iter((0..disks.len()).filter(is_usable));
    if let Some(mountpoint) = &options.mount {
        polyfs_fuse::check(mountpoint)?;
        for index in &usable {
            path_checks::check(&directories[*index], mountpoint)?;
        }
    }
    let has = |content| disks.iter().any(|it| it.content == content);
    let may_have_cluster = probe::may_have_cluster(&disks);
    if !may_have_cluster && options.waypoint.is_empty() && options.serve_waypoint.is_none() {
        return Err(usage(JoinError::NoWaypoint.to_string()));
    }
    let is_in_doubt = may_have_cluster && !has(Content::Member) && !options.join_only;
    if is_in_doubt {
        tracing::warn!(
            "a disk cannot be read and may belong to a cluster, so the others only join an existing one"
        );
    }
    usable.sort_by_key(|index| !disks[*index].has_waypoint_state);
    let main = usable.first().copied().unwrap_or_default();
    options.data.clone_from(&directories[main]);
    if usable.is_empty() && options.serve_waypoint.is_some() {
        crate::machine::data_disk::check(&options.data)?;
    }
    let advertised = listen::advertised_address(options)?;
    let advertised = advertised.as_ref().unwrap_or(&options.listen);
    let waypoints = waypoint::for_node(runtime, options, advertised).await?;
    let assign = |(index, data): (u16, &PathBuf)| Assignment {
        data: data.into(),
        index,
        count,
        parent: std::process::id(),
        waypoints: waypoints.clone(),
        join_only: may_have_cluster,
        mounts: options.mount.is_some() && usize::from(index) == main,
    };
    Ok((
        (0..count).zip(directories).map(assign).collect(),
        is_in_doubt,
    ))
}

struct Child {
    assignment: Assignment,
    service: Service,
}

/// Once all disks are mounted, stops the children and decides again whether they may bootstrap. Returns whether it has.
async fn reconsider_bootstrap(children: &mut [Child]) -> Result<bool> {
    let directories = Vec::from_iter(children.iter().map(|it| PathBuf::from(&it.assignment.data)));
    if probe::is_any_unmounted(&directories).await {
        return Ok(false);
    }
    join_all(children.iter_mut().map(|it| it.service.stop())).await;
    let join_only = probe::may_have_cluster(&probe::all(&directories).await?);
    for child in children {
        child.assignment.join_only = join_only;
    }
    Ok(true)
}

/// Returns only with an error.
async fn supervise(children: &mut [Child], has_mount: bool, mut is_in_doubt: bool) -> Result<()> {
    let (mut first_ready, mut announced) = (None::<Instant>, Vec::new());
    loop {
        if is_in_doubt && first_ready.is_none() {
            is_in_doubt = !reconsider_bootstrap(children).await?;
        }
        for Child {
            assignment,
            service,
        } in &mut *children
        {
            assignment.join_only |= first_ready.is_some();
            let mut command = assignment.command()?;
            if has_mount {
                // Ctrl-C must not reach all children at once.
                command.process_group(0);
            }
            if let Err(error) = service.poll(command).await {
                tracing::error!("{error:#}");
            }
        }
        let services = || children.iter().map(|it| &it.service);
        let failures = services().filter_map(|it| Some(it.uptime().err()?.to_string()));
        ensure!(
            services().any(Service::is_running),
            "{}",
            Vec::from_iter(failures).join("; ")
        );
        let lines = Vec::from_iter(services().flat_map(Service::status_lines));
        if !lines.is_empty()
            && (first_ready.get_or_insert_with(Instant::now).elapsed() > READY_WAIT
                || !services().any(Service::is_starting))
        {
            // Scripts expect one `ready` and one `mounted`, as from a single node.
            for (word, what) in lines.iter().filter_map(|line| line.split_once(' ')) {
                if !announced.iter().any(|it| it == word) {
                    announced.push(word.to_owned());
                    signals::announce(word, what)?;
                }
            }
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}
