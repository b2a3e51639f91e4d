//! `polyfs salvage`: copies the files of stopped nodes into a local directory.

mod destination;

use std::collections::BTreeSet;
use std::io::ErrorKind;
use std::path::{Path, PathBuf};

use anyhow::{Context as _, bail, ensure};
use polyfs_cli_support::{container, output, paths};
use polyfs_command_line::recovery_options::Salvage as Options;
use polyfs_daemon::offline::{self, SalvageSource};
use serde_json::json;

use self::destination::Destination;
use crate::recover::stopped_nodes;
use crate::terminal::reporter::Reporter;

pub(crate) fn run(options: &Options, reporter: &Reporter) -> anyhow::Result<()> {
    container::require_persistent(&options.to)?;
    let (paths, to) = (
        stopped_nodes::directories(&options.data)?,
        paths::real(&options.to),
    );
    check_destination(&to, &paths)?;
    let _locks = paths
        .iter()
        .map(|path| stopped_nodes::lock(path))
        .collect::<anyhow::Result<Vec<_>>>()?;
    let (mut images, mut skipped) = (Vec::new(), Vec::new());
    for path in stopped_nodes::reading(paths.len(), reporter.is_json()).wrap_iter(paths.iter()) {
        match stopped_nodes::image(path) {
            Err(error) if paths.len() > 1 => {
                let why = format!("{error:#}");
                reporter.print(&format!("skipped: {why}"))?;
                skipped.push(json!({ "path": path.to_string_lossy(), "why": why }));
            }
            opened => images.push(opened?),
        }
    }
    reporter.set("skipped", skipped);
    ensure!(
        !images.is_empty(),
        "none of the data directories can be read"
    );
    let unreadable = paths.len() - images.len();
    offline::salvage(images, options.set_aside, &|source| {
        copy_and_report(source, &to, unreadable, reporter)
    })
}

/// `unreadable` is the number of data directories that were skipped.
fn copy_and_report(
    source: &dyn SalvageSource,
    to: &Path,
    unreadable: usize,
    reporter: &Reporter,
) -> anyhow::Result<()> {
    let copy = || {
        let mut destination = Destination::open(to, reporter)?;
        source.copy_to(&mut destination)?;
        destination.close()
    };
    let totals = copy().with_context(|| format!("cannot complete the copy in {}", to.display()))?;
    reporter.set("files", totals.files);
    reporter.set("directories", totals.directories);
    reporter.set("bytes", totals.bytes);
    reporter.set("owners_changed", totals.owners_changed);
    reporter.set("quorum", source.has_quorums());
    if totals.owners_changed > 0 {
        reporter.print(&format!(
            "{} entries belong to this user instead of their owners; run as root to keep owners",
            totals.owners_changed
        ))?;
    }
    reporter.print(&format!(
        "copied {} files and {} directories ({} bytes) to {}",
        totals.files,
        totals.directories,
        totals.bytes,
        to.display()
    ))?;
    if !source.has_quorums() {
        reporter.print(
            "note: these directories are not a quorum, so the other nodes may have had newer changes. Recently written files may hold older bytes or zeros",
        )?;
    }
    let problems = totals.missing + unreadable;
    ensure!(
        problems == 0,
        "the copy is incomplete: {problems} problems are listed above, and missing bytes read as zeros. Add the data directories of other nodes, if any are left"
    );
    Ok(())
}

fn check_destination(to: &Path, data: &BTreeSet<PathBuf>) -> anyhow::Result<()> {
    if let Some(around) = data.iter().find(|path| to.starts_with(path)) {
        let (to, around) = (to.display(), around.display());
        return Err(output::usage(format!(
            "--to {to} is inside the data directory {around}; name a directory outside it"
        )));
    }
    match std::fs::read_dir(to).map(|mut entries| entries.next()) {
        Ok(Some(_)) => bail!(
            "{} is not empty; name a new or empty directory with --to",
            to.display()
        ),
        Err(error) if error.kind() != ErrorKind::NotFound => {
            Err(error).with_context(|| format!("cannot copy to {}", to.display()))
        }
        _ => Ok(()),
    }
}
