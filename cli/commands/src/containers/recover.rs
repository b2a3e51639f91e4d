//! `polyfs docker recover` and `polyfs kubernetes recover`: all steps of a recovery on one host.
//!
//! Once another survivor may act on this host's report, the node stays stopped and the reports stay on disk, until the
//! recovery has finished or `polyfs docker start` abandons it. A node that ran would be fenced out.

use std::collections::BTreeSet;
use std::path::PathBuf;
use std::time::{Duration, Instant};

use anyhow::{Context as _, bail, ensure};
use futures::future::join_all;
use polyfs_cli_support::output;
use polyfs_command_line::output_format::OutputFormat;
use polyfs_command_line::{docker_options, recovery_options};
use polyfs_daemon::encryption::{self, KeyError};
use polyfs_daemon::offline;
use polyfs_net::runtime::Net as _;
use polyfs_recovery::{self as recovery, Inventory};
use polyfs_runtime_tokio::SocketNet;
use polyfs_schema::host::Installation;
use polyfs_schema::ids::ClusterId;
use polyfs_supervisor::local_host::{LocalHost, Maintenance};

use super::exchange::{self, Contact, Shared};
use super::maintenance;
use super::report::Report;
use super::survivors::{Members, Survivors};
use crate::cluster;
use crate::recover::{self, report_file, stopped_nodes};
use crate::terminal::reporter::Reporter;

/// How long to look for other survivors. Each has a running node or this command, except for a moment in between.
const SEARCH_TIME: Duration = Duration::from_secs(15);
const ROUND_INTERVAL: Duration = Duration::from_secs(1);
/// An empty file, which makes the directory of the recovery exist.
const STARTED: &str = "started";
/// The file of the new cluster ID, until the node has started.
const RECOVERED: &str = "recovered";
/// The file of the survivors, once there are several.
const MEMBERS: &str = "members";
/// The file of the survivors whose reports are stored.
const COMMITTED: &str = "committed";

/// What the survivors have agreed on.
#[derive(Default)]
struct Agreement {
    /// Empty if this host is alone.
    reports: Vec<PathBuf>,
    /// The new ID, if another survivor has already finished.
    cluster: Option<ClusterId>,
}

pub(crate) fn run(host: &LocalHost, options: &docker_options::Recover) -> anyhow::Result<()> {
    let (maintenance, tool) = (host.maintain()?, host.tool());
    let all = host.disks()?.into_iter().map(|it| it.data);
    let (mut readable, lost): (Vec<_>, Vec<_>) = all.partition(|it| {
        offline::is_member(it).unwrap_or(false)
            && encryption::unlock(it).err() != Some(KeyError::SlotsLost)
    });
    if readable.is_empty() {
        readable = lost;
    } else {
        for path in lost {
            output::notice(&format!(
                "leaving out {}, which is empty or unreadable",
                path.display()
            ));
        }
    }
    let paths = stopped_nodes::directories(&readable)
        .with_context(|| format!("this host has no data to recover; run `polyfs {tool} rejoin` after the others have recovered"))?;
    let was_stopped = host.is_stopped();
    if !host.recovery_dir().exists() {
        ensure!(
            cluster::block_on(maintenance::available_status(host))?.is_none(),
            "nothing to recover: the cluster is available. If it was recovered without this host, run `polyfs {tool} rejoin`"
        );
    }
    let recovered = match rebuild(host, &maintenance, options, &paths) {
        Ok(cluster) => cluster,
        Err(error) => {
            let is_intact = matches!(offline::interrupted_recovery(&paths), Ok(None));
            if is_intact && !was_stopped && !host.recovery_dir().join(MEMBERS).exists() {
                maintenance.start_node()?;
            } else {
                output::notice(&format!(
                    "This host's node stays stopped. Run this command again, or `polyfs {tool} start` if no survivor has recovered."
                ));
            }
            return Err(error);
        }
    };
    output::print(&format!("Recovered as cluster {recovered}."))?;
    cluster::block_on(async {
        let replaced = replace_mounts(host, &options.engine.docker_socket, recovered).await;
        maintenance::start(host, &maintenance).await?;
        replaced.context("the node runs, but the containers still have mounts of the old cluster; restart Docker on this host")
    })?;
    output::print(&format!(
        "The agent restarts the containers with PolyFS volumes. Next: run `polyfs fsck`, and add hosts. One that returns with its old data needs `polyfs {tool} rejoin`."
    ))
}

/// Ends the mounts of the cluster that `recovered` replaces. On Kubernetes, the supervisor does so when it reads the new ID.
async fn replace_mounts(
    host: &LocalHost,
    socket: &str,
    recovered: ClusterId,
) -> anyhow::Result<()> {
    if !matches!(host.installation(), Installation::Kubernetes { .. }) {
        polyfs_docker::restart_plugin(socket).await?;
    }
    host.dir().set_cluster(recovered)
}

fn rebuild(
    host: &LocalHost,
    maintenance: &Maintenance,
    options: &docker_options::Recover,
    paths: &BTreeSet<PathBuf>,
) -> anyhow::Result<ClusterId> {
    if let Ok(bytes) = std::fs::read(host.recovery_dir().join(RECOVERED)) {
        return Ok(recovery::from_file("cluster ID", &bytes)?);
    }
    output::notice(&format!(
        "stopping this host's node, until it is recovered or you run `polyfs {} start`",
        host.tool()
    ));
    cluster::block_on(maintenance::stop(host, maintenance))?;
    maintenance.save_for_recovery(STARTED, b"")?;
    let agreement = match offline::interrupted_recovery(paths)? {
        Some(_) => Agreement::default(),
        None => cluster::block_on(agree(host, maintenance, paths))?,
    };
    let options = recovery_options::Recover {
        data: paths.iter().cloned().collect(),
        export: None,
        reports: agreement.reports,
        dry_run: false,
        yes: options.yes,
        discard_lost_regions: options.discard_lost_regions,
        discard_salvageable: options.discard_salvageable,
        format: OutputFormat::default(),
    };
    let plan = recover::rebuild(&options, agreement.cluster, &Reporter::text())?;
    let cluster = plan.context("the recovery has applied no plan")?.cluster;
    maintenance.save_for_recovery(RECOVERED, &recovery::to_file(&cluster))?;
    Ok(cluster)
}

async fn agree(
    host: &LocalHost,
    maintenance: &Maintenance,
    paths: &BTreeSet<PathBuf>,
) -> anyhow::Result<Agreement> {
    let (address, end) = (host.listen_address()?, Instant::now() + SEARCH_TIME);
    // The stopped node's process takes a moment to release the port.
    let listener = loop {
        match SocketNet.listen(&address.to_string()).await {
            Err(_) if Instant::now() < end => tokio::time::sleep(ROUND_INTERVAL / 4).await,
            listener => break listener?,
        }
    };
    let shared = Shared::default();
    let search = async {
        let paths = paths.clone();
        let (own, report) = polyfs_threads::unblock(move || {
            let mut report = Report::default();
            recover::own_report(&paths, &mut report).map(|own| (own, report))
        })
        .await??;
        let members = load(host, MEMBERS)?.unwrap_or_default();
        *shared.lock() = Some(Survivors::new(host.node_address()?, members, report.into()));
        search(host, maintenance, &own, &shared).await
    };
    tokio::select! {
        agreement = search => agreement,
        () = exchange::serve(listener, shared.clone()) => bail!("cannot accept connections"),
    }
}

async fn search(
    host: &LocalHost,
    maintenance: &Maintenance,
    own: &Inventory,
    shared: &Shared,
) -> anyhow::Result<Agreement> {
    output::notice("looking for other survivors");
    let (end, mut shown) = (Instant::now() + SEARCH_TIME, String::new());
    let others = own.addresses.iter().filter(|(node, _)| **node != own.node);
    let mut candidates: Members = others.map(|(_, address)| address.clone()).collect();
    candidates.extend(Vec::from_iter(candidates.iter().map(|it| survivor_of(it))));
    let own_address = host.node_address()?;
    loop {
        candidates.extend(shared.lock().iter().flat_map(|it| it.members().clone()));
        candidates.retain(|it| survivor_of(it) != own_address);
        let is_last_search = Instant::now() >= end || candidates.is_empty();
        let contacts = candidates.iter().map(|at| exchange::contact(at, shared));
        let contacts = join_all(contacts).await;
        {
            let mut guard = shared.lock();
            let survivors = guard.as_mut().expect("the own report was read");
            for (address, contact) in candidates.iter().zip(contacts) {
                match contact {
                    Contact::Node(other) if recovery::supersedes(other, own.cluster) => {
                        return follow(host, address, other);
                    }
                    Contact::Node(other) if other != own.cluster => {}
                    Contact::Node(_) | Contact::Preparing => survivors.add(&survivor_of(address)),
                    Contact::Other => {}
                }
            }
            if survivors.members().len() > 1 {
                maintenance.save_for_recovery(MEMBERS, &recovery::to_file(survivors.members()))?;
            }
            if is_last_search && survivors.can_commit() {
                commit(maintenance, survivors)?;
            }
            let Some(awaited) = survivors.waiting_for()?.map(|all| all.join(", ")) else {
                return Ok(Agreement {
                    reports: report_files(host, survivors.members()),
                    cluster: None,
                });
            };
            if !awaited.is_empty() && awaited != shown {
                output::notice(&format!(
                    "waiting for {awaited}; run this command there too"
                ));
                shown = awaited;
            }
        }
        tokio::time::sleep(ROUND_INTERVAL).await;
    }
}

/// A host takes part for all its disks, at the first one's port.
fn survivor_of(node_address: &str) -> String {
    crate::machine::listen::at_port(node_address, polyfs_supervisor::settings::NODE_PORT)
}

fn commit(maintenance: &Maintenance, survivors: &mut Survivors) -> anyhow::Result<()> {
    if survivors.members().len() > 1 {
        for (address, report) in survivors.reports() {
            maintenance.write_for_recovery(&report_name(address), &|file| {
                report.copy_to(&mut report_file::Writer::new(file, encryption::keys())?)
            })?;
        }
        maintenance.save_for_recovery(COMMITTED, &recovery::to_file(survivors.members()))?;
    }
    survivors.commit();
    Ok(())
}

/// Finishes from the stored reports, after the survivor at `address` has recovered.
fn follow(host: &LocalHost, address: &str, cluster: ClusterId) -> anyhow::Result<Agreement> {
    let members = load(host, COMMITTED)?.with_context(|| {
        format!(
            "the host at {address} has recovered the cluster without this one; run `polyfs {} rejoin`", host.tool()
        )
    })?;
    Ok(Agreement {
        reports: report_files(host, &members),
        cluster: Some(cluster),
    })
}

/// A lone survivor recovers from its directory, which can keep more than a report.
fn report_files(host: &LocalHost, members: &Members) -> Vec<PathBuf> {
    let all = members.iter().filter(|_| members.len() > 1);
    all.map(|address| host.recovery_dir().join(report_name(address)))
        .collect()
}

fn report_name(address: &str) -> String {
    format!("{}.report", address.replace('/', "_"))
}

fn load(host: &LocalHost, name: &str) -> anyhow::Result<Option<Members>> {
    let path = host.recovery_dir().join(name);
    if !path.try_exists()? {
        return Ok(None);
    }
    let members = recovery::from_file("list of survivors", &std::fs::read(&path)?);
    Ok(Some(members.with_context(|| {
        format!("cannot read {}", path.display())
    })?))
}
