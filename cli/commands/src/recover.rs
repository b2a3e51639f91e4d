//! `polyfs recover`: rebuilds a cluster from the data directories of its stopped survivors.
//!
//! All checks run before any change. Survivors on different machines exchange reports through files.

mod preview;
pub(crate) mod report_file;
pub(crate) mod stopped_nodes;

use std::collections::BTreeSet;
use std::fs::File;
use std::io::{self, BufWriter, Write};
use std::os::unix::fs::{MetadataExt as _, OpenOptionsExt as _};
use std::path::{Path, PathBuf};
use std::sync::Arc;

use anyhow::{Context as _, bail, ensure};
use polyfs_cli_support::progress;
use polyfs_command_line::recovery_options::Recover as Options;
use polyfs_daemon::{encryption, offline};
use polyfs_net::links::cluster_at;
use polyfs_recovery::{self as recovery, Inventory, Loss, Plan, Proposal, Survivors};
use polyfs_runtime_tokio::{TokioRuntime, database_dir, lock_data_dir};
use polyfs_schema::ids::ClusterId;
use polyfs_schema::kv::KvError;
use polyfs_schema::messages::List;

use crate::cluster;
use crate::machine::temp_files;
use crate::terminal::prompt::{self, Confirmation};
use crate::terminal::reporter::Reporter;

/// A data directory's share of the progress bar, of which opening it is the first half.
const READING_STEPS: usize = 200;
/// The most volumes that a refusal names. The preview lists all.
const VOLUMES_NAMED_MAX: usize = 5;

pub(crate) fn run(options: &Options, reporter: &Reporter) -> anyhow::Result<()> {
    let Some(plan) = rebuild(options, None, reporter)? else {
        return Ok(());
    };
    reporter.set("outcome", "recovered");
    reporter.set("cluster", plan.cluster.to_string());
    reporter.print(&format!("Recovered as cluster {}.", plan.cluster))?;
    if plan.stores.len() > stopped_nodes::directories(&options.data)?.len() {
        reporter
            .print("Run this command on every other survivor too; each must print the same ID.")?;
    }
    reporter.print(
        "Next: start the survivors, mount again, run `polyfs fsck`, and add nodes with empty data directories.",
    )
}

/// Returns the plan that was applied; `None` after an export or a dry run. `expected` is the new cluster ID, if another
/// survivor has already recovered.
pub(crate) fn rebuild(
    options: &Options,
    expected: Option<ClusterId>,
    reporter: &Reporter,
) -> anyhow::Result<Option<Plan>> {
    let paths = stopped_nodes::directories(&options.data)?;
    let mut locks = Vec::new();
    for path in &paths {
        let shared = stopped_nodes::lock(path)?;
        if options.dry_run || options.export.is_some() {
            locks.extend(shared);
        } else {
            drop(shared);
            check_owner(path)?;
            locks.push(lock_data_dir(path)?);
        }
    }
    let interrupted = offline::interrupted_recovery(&paths)?;
    if let Some(file) = &options.export {
        ensure!(
            interrupted.is_none(),
            "a recovery was interrupted here; finish it first, by running this command without --export"
        );
        return export(&inventories(&paths, reporter)?, file, reporter).map(|()| None);
    }
    reporter.set("resumed", interrupted.is_some());
    let plan = match interrupted {
        Some(plan) => {
            reporter.print("An earlier recovery was interrupted. This run finishes it.")?;
            plan
        }
        None => new_plan(options, &paths, reporter)?,
    };
    ensure!(
        expected.is_none_or(|cluster| cluster == plan.cluster),
        "nothing was changed: another survivor has recovered from other reports, so this node must rejoin as a new one"
    );
    if options.dry_run {
        reporter.set("outcome", "dry_run");
        return reporter
            .print("Dry run: nothing was changed.")
            .map(|()| None);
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
    let dirs = paths
        .iter()
        .map(|path| offline::open_for_changes(path).map(Arc::new));
    let bar = progress::start("rebuilding", "{percent}% {elapsed}", reporter.is_json());
    offline::apply_recovery(
        &dirs.collect::<Result<Vec<_>, _>>()?,
        &plan,
        &|done, total| {
            bar.set_position(done);
            bar.set_length(total);
        },
    )
    .context("the recovery is not finished; fix the cause and run the same command again")?;
    bar.force_draw();
    Ok(Some(plan))
}

/// The node could not read the files that another user creates in its directory.
pub(crate) fn check_owner(path: &Path) -> anyhow::Result<()> {
    database_dir::check(path).with_context(|| stopped_nodes::cannot_read(path))?;
    let database = database_dir::linked(path).unwrap_or_else(|| path.into());
    let owner = database.join("state.redb").metadata()?.uid();
    ensure!(
        owner == nix::unistd::geteuid().as_raw(),
        "the data in {} belongs to user {owner}; run this command as that user: sudo -u '#{owner}' polyfs ...",
        path.display()
    );
    Ok(())
}

fn inventories(paths: &BTreeSet<PathBuf>, reporter: &Reporter) -> anyhow::Result<Survivors> {
    let bar = stopped_nodes::reading(READING_STEPS * paths.len(), reporter.is_json());
    let mut all = Survivors::new(&temp_files::scratch());
    for (index, path) in paths.iter().enumerate() {
        let context = || format!("cannot recover from {}", path.display());
        let show = |done: usize, total: usize| {
            let own = READING_STEPS * (total + done) / (2 * total);
            bar.set_position((index * READING_STEPS + own) as u64);
        };
        let image = stopped_nodes::image(path)?;
        image.add_to(&mut all, &show).with_context(context)?;
    }
    Ok(all)
}

/// The inventory of one stopped node in `paths`, with the addresses that any of them knows. Writes their report to `file`.
pub(crate) fn own_report(
    paths: &BTreeSet<PathBuf>,
    file: &mut dyn Write,
) -> anyhow::Result<Inventory> {
    let locks = paths.iter().map(|path| stopped_nodes::lock(path));
    let _locks = locks.collect::<Result<Vec<_>, _>>()?;
    let local = inventories(paths, &Reporter::text())?;
    write_report(&local, file)?;
    let mut all = local.inventories().to_vec();
    let mut own = all.pop().context("there is no node")?;
    own.addresses
        .extend(all.into_iter().flat_map(|it| it.addresses));
    Ok(own)
}

fn failed(error: io::Error) -> KvError {
    KvError::Failed(error.to_string())
}

fn write_report(local: &Survivors, file: &mut dyn Write) -> anyhow::Result<()> {
    recovery::write_report(local, &mut |bytes| file.write_all(bytes).map_err(failed))?;
    Ok(file.flush()?)
}

fn export(local: &Survivors, path: &Path, reporter: &Reporter) -> anyhow::Result<()> {
    let write = || -> anyhow::Result<()> {
        let bar = progress::start("writing the report", "{bytes}", reporter.is_json());
        // It lists the file names of all users.
        let file = File::options()
            .write(true)
            .create_new(true)
            .mode(0o600)
            .open(path)?;
        write_report(local, &mut BufWriter::new(bar.wrap_write(&file)))?;
        Ok(file.sync_all()?)
    };
    write().with_context(|| format!("cannot create the report {}", path.display()))?;
    reporter.set("outcome", "exported");
    reporter.print(&format!(
        "Wrote {}. Keep the node stopped, copy the reports of all survivors to each, and run there: polyfs recover --data DIR --reports FILE...",
        path.display()
    ))
}

/// Reads the reports, and checks that they show this machine's nodes as they are now.
fn import(files: &[PathBuf], local: &Survivors, reporter: &Reporter) -> anyhow::Result<Survivors> {
    let bar = progress::start(
        "reading reports",
        "{percent}% {elapsed}",
        reporter.is_json(),
    );
    let sizes = files
        .iter()
        .map(|path| path.metadata().map_or(0, |it| it.len()));
    bar.set_length(2 * sizes.sum::<u64>());
    let mut all = Survivors::new(&temp_files::scratch());
    for path in files {
        let mut read = || -> anyhow::Result<()> {
            ensure!(path.metadata()?.is_file(), "it is not a regular file");
            let file = report_file::Reader::new(File::open(path)?, encryption::keys())?;
            recovery::read_report(&mut all, file.bytes(), &|offset, buffer| {
                bar.inc(buffer.len() as u64);
                file.read(offset, buffer).map_err(failed)
            })?;
            Ok(())
        };
        read().with_context(|| format!("cannot read the report {}", path.display()))?;
    }
    for (index, own) in local.inventories().iter().enumerate() {
        let (node, cluster) = (own.node, own.cluster);
        let reported = all
            .inventories()
            .iter()
            .position(|it| it.store == own.store);
        let reported = reported.with_context(|| {
            format!("no report is of {node}; export one here, and name it on every survivor")
        })?;
        ensure!(
            !recovery::supersedes(cluster, all.inventories()[reported].cluster),
            "nothing to recover: {node} is already recovered, as cluster {cluster}"
        );
        ensure!(
            all.fingerprint(reported)? == local.fingerprint(index)?,
            "{node} has run since its report was exported; stop all survivors, and export new reports on all of them"
        );
    }
    Ok(all)
}

fn new_plan(
    options: &Options,
    paths: &BTreeSet<PathBuf>,
    reporter: &Reporter,
) -> anyhow::Result<Plan> {
    let mut survivors = inventories(paths, reporter)?;
    if !options.reports.is_empty() {
        survivors = import(&options.reports, &survivors, reporter)?;
    }
    let bar = progress::start(
        "planning",
        "{human_pos} records {elapsed}",
        reporter.is_json(),
    );
    let show = |records: usize| bar.inc(records as u64);
    let mut proposal = offline::propose_spilling(&mut survivors, None, &show)?;
    // Reports have no content, and every machine must reach the same plan from them.
    if proposal.unexamined_blocks > 0 && options.reports.is_empty() {
        let images = paths.iter().map(|path| stopped_nodes::image(path));
        let resealed = offline::resealed_layouts(images.collect::<Result<_, _>>()?)?;
        proposal = offline::propose_spilling(&mut survivors, Some(&resealed), &show)?;
    }
    drop(bar);
    let survivors = survivors.inventories();
    if reporter.is_json() {
        reporter.set("preview", preview::json(survivors, &proposal));
    }
    cluster::block_on(check_unreachable(&proposal.plan, &proposal.loss))?;
    reporter.print(&preview::text(survivors, &proposal))?;
    let Proposal {
        plan,
        loss,
        salvageable,
        affected_volumes,
        unexamined_blocks,
        destroys_readable,
        ..
    } = proposal;
    if unexamined_blocks > 0 {
        reporter.print(&format!(
            "{unexamined_blocks} sealed blocks of files or snapshots may have been sealed again, narrower. Only a recovery with the data directories of all survivors on one machine, without --reports, can keep them."
        ))?;
    }
    let empty = loss
        .groups
        .iter()
        .any(|it| it.space.is_some() && it.source.is_none());
    let volumes = match affected_volumes.is_empty() {
        true => String::new(),
        false => format!(
            ", which affects {}",
            List::abridged(Vec::from_iter(affected_volumes), VOLUMES_NAMED_MAX)
        ),
    };
    ensure!(
        !empty || options.discard_lost_regions || options.dry_run,
        "nothing was changed: some regions have no replica on these nodes{volumes}. Include more survivors, or add --discard-lost-regions to give up their content"
    );
    let is_at_risk = !salvageable.is_empty() || unexamined_blocks > 0;
    ensure!(
        !is_at_risk || may_discard_blocks(options, destroys_readable),
        "nothing was changed: the recovery would delete sealed blocks that may still be readable. With the data directories of all survivors on one machine, run `polyfs salvage --data DIR --to OUT` and recover there. Add --discard-salvageable to give up the blocks that remain"
    );
    Ok(plan)
}

/// `--discard-lost-regions` covers only the blocks that may be lost anyway.
const fn may_discard_blocks(options: &Options, are_readable: bool) -> bool {
    options.dry_run || options.discard_salvageable || options.discard_lost_regions && !are_readable
}

/// Refuses to fence out a node that is running: it may have a quorum, or newer data.
async fn check_unreachable(plan: &Plan, loss: &Loss) -> anyhow::Result<()> {
    let (runtime, mut probes) = (TokioRuntime::new(), tokio::task::JoinSet::new());
    for (node, address) in loss.nodes.clone() {
        let runtime = runtime.clone();
        probes.spawn(async move { (cluster_at(&runtime, &address).await, node, address) });
    }
    for (response, node, address) in probes.join_all().await {
        if let Err(polyfs_net::runtime::NetError::Denied(reason)) = response {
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

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn readable_blocks_need_a_flag_of_their_own() {
        for (discard_lost_regions, discard_salvageable, expected) in [
            (false, false, [false, false]),
            (true, false, [true, false]),
            (false, true, [true, true]),
        ] {
            let options = Options {
                data: Vec::new(),
                export: None,
                reports: Vec::new(),
                dry_run: false,
                yes: true,
                discard_lost_regions,
                discard_salvageable,
                format: Default::default(),
            };
            let allowed = [false, true].map(|it| may_discard_blocks(&options, it));
            assert_eq!(allowed, expected);
        }
    }
}
