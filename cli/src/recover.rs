//! `polyfs recover`: rebuilds a cluster from the data directories of its stopped survivors.
//!
//! Owns the checks that come before any change, and the exchange of reports between machines.

mod preview;

use std::collections::BTreeSet;
use std::io::Write as _;
use std::os::unix::fs::{MetadataExt as _, OpenOptionsExt as _};
use std::path::{Path, PathBuf};
use std::sync::Arc;

use anyhow::{Context as _, bail, ensure};
use polyfs_core::recovery::{self, Inventory, Loss, Plan};
use polyfs_node::links::cluster_at;
use polyfs_node::offline::rebuild;
use polyfs_node::store::StoreConfig;
use polyfs_runtime_tokio::{ReadOnlyDir, TokioDir, TokioRuntime, lock_data_dir};

use crate::prompt::{self, Confirmation};
use crate::recovery_options::Recover as Options;
use crate::{cluster, output, progress, stopped};

pub(crate) fn run(options: &Options) -> anyhow::Result<()> {
    let paths = stopped::directories(&options.data)?;
    let mut locks = Vec::new();
    for path in &paths {
        let shared = stopped::lock(path)?;
        if options.dry_run || options.export.is_some() {
            locks.extend(shared);
        } else {
            drop(shared);
            check_owner(path)?;
            locks.push(lock_data_dir(path)?);
        }
    }
    let dirs: Vec<_> = paths
        .iter()
        .map(|path| Arc::new(ReadOnlyDir::new(path)))
        .collect();
    let interrupted = rebuild::interrupted(&dirs)?;
    if let Some(file) = &options.export {
        ensure!(
            interrupted.is_none(),
            "a recovery was interrupted here; finish it first, by running this command without --export"
        );
        return export(&inventories(&paths)?, file);
    }
    let plan = match interrupted {
        Some(plan) => {
            output::print("An earlier recovery was interrupted. This run finishes it.")?;
            plan
        }
        None => new_plan(options, inventories(&paths)?)?,
    };
    if options.dry_run {
        return output::print("Dry run: nothing was changed.");
    }
    if !options.yes {
        match prompt::confirm("Recover the cluster? This cannot be undone.")? {
            Confirmation::Yes => {}
            Confirmation::No => bail!("cancelled; nothing was changed"),
            Confirmation::NoTerminal => bail!(
                "nothing was changed: there is no terminal to confirm on; add --yes to recover"
            ),
        }
    }
    let dirs = paths.iter().map(|path| TokioDir::open(path).map(Arc::new));
    let bar = progress::start("rebuilding", "{percent}% {elapsed}", false);
    rebuild::apply_with_progress(
        &dirs.collect::<Result<Vec<_>, _>>()?,
        &plan,
        &StoreConfig::default(),
        &|done, total| {
            bar.set_position(done);
            bar.set_length(total);
        },
    )
    .context("the recovery is not finished; fix the cause and run the same command again")?;
    drop(bar);
    output::print(&format!("Recovered as cluster {}.", plan.cluster))?;
    if plan.stores.len() > paths.len() {
        output::print(
            "Run this command on every other survivor too; each must print the same ID.",
        )?;
    }
    output::print(
        "Next: start the survivors, mount again, run `polyfs fsck`, and add nodes with empty data directories.",
    )
}

/// The node could not read the files that another user creates in its directory.
pub(crate) fn check_owner(path: &Path) -> anyhow::Result<()> {
    let owner = path.join("state.redb").metadata()?.uid();
    ensure!(
        owner == nix::unistd::geteuid().as_raw(),
        "the data in {} belongs to user {owner}; run this command as that user: sudo -u '#{owner}' polyfs ...",
        path.display()
    );
    Ok(())
}

fn inventories(paths: &BTreeSet<PathBuf>) -> anyhow::Result<Vec<Inventory>> {
    let bar = stopped::reading(2 * paths.len());
    let read = |path: &PathBuf| {
        let image = stopped::image(path)?;
        bar.inc(1);
        let inventory = image.inventory();
        bar.inc(1);
        inventory.with_context(|| format!("cannot recover from {}", path.display()))
    };
    paths.iter().map(read).collect()
}

fn export(local: &[Inventory], path: &Path) -> anyhow::Result<()> {
    let write = || {
        // It lists the file names of all users.
        let mut file = std::fs::File::options()
            .write(true)
            .create_new(true)
            .mode(0o600)
            .open(path)?;
        file.write_all(&recovery::to_file(&local))?;
        file.sync_all()
    };
    write().with_context(|| format!("cannot create the report {}", path.display()))?;
    output::print(&format!(
        "Wrote {}. Keep the node stopped, copy the reports of all survivors to each, and run there: polyfs recover --data DIR --reports FILE...",
        path.display()
    ))
}

/// Reads the reports, and checks that they show this machine's nodes as they are now.
fn import(files: &[PathBuf], local: &[Inventory]) -> anyhow::Result<Vec<Inventory>> {
    let mut all = Vec::new();
    for file in files {
        let read = || -> anyhow::Result<Vec<Inventory>> {
            ensure!(file.metadata()?.is_file(), "it is not a regular file");
            Ok(recovery::from_file(
                "recovery report",
                &std::fs::read(file)?,
            )?)
        };
        all.extend(read().with_context(|| format!("cannot read the report {}", file.display()))?);
    }
    for own in local {
        let (node, cluster) = (own.node, own.cluster);
        let reported = all.iter().find(|it| it.store == own.store);
        let reported = reported.with_context(|| {
            format!("no report is of {node}; export one here, and name it on every survivor")
        })?;
        ensure!(
            !recovery::supersedes(cluster, reported.cluster),
            "nothing to recover: {node} is already recovered, as cluster {cluster}"
        );
        ensure!(
            reported == own,
            "{node} has run since its report was exported; stop all survivors, and export new reports on all of them"
        );
    }
    Ok(all)
}

fn new_plan(options: &Options, mut survivors: Vec<Inventory>) -> anyhow::Result<Plan> {
    if !options.reports.is_empty() {
        survivors = import(&options.reports, &survivors)?;
    }
    let (plan, loss) = rebuild::plan(&survivors)?;
    cluster::block_on(check_unreachable(&plan, &loss))?;
    output::print(&preview::text(&survivors, &loss))?;
    let empty = loss
        .groups
        .iter()
        .any(|it| it.space.is_some() && it.source.is_none());
    ensure!(
        !empty || options.discard_lost_regions || options.dry_run,
        "nothing was changed: some regions have no replica on these nodes. Include more survivors, or add --discard-lost-regions to give up their content"
    );
    Ok(plan)
}

/// Refuses to fence out a node that is running: it may have a quorum, or newer data.
async fn check_unreachable(plan: &Plan, loss: &Loss) -> anyhow::Result<()> {
    let (runtime, mut probes) = (TokioRuntime::new(), tokio::task::JoinSet::new());
    for (node, address) in loss.nodes.clone() {
        let runtime = runtime.clone();
        probes.spawn(async move { (cluster_at(&runtime, &address).await, node, address) });
    }
    for (response, node, address) in probes.join_all().await {
        if let Err(polyfs_node::runtime::NetError::Denied(reason)) = response {
            anyhow::bail!(
                "cannot check whether {node} is still running at {address}: {reason}. Nothing was changed"
            );
        }
        ensure!(
            !response.is_ok_and(
                |other| other != plan.cluster && recovery::is_related(other, plan.cluster)
            ),
            "{node} is still running at {address}; nothing was changed. If `polyfs status` says the cluster is unavailable, stop that node and include it as a survivor (see `polyfs recover --help`)"
        );
    }
    Ok(())
}
