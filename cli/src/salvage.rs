//! `polyfs salvage`: copies the files of stopped nodes into a local directory.

mod destination;

use std::collections::BTreeSet;
use std::io::ErrorKind;
use std::path::{Path, PathBuf};

use anyhow::{Context as _, bail, ensure};
use polyfs_node::offline::salvage::Salvage;

use self::destination::Destination;
use crate::recovery_options::Salvage as Options;
use crate::{apart, output, stopped};

pub(crate) fn run(options: &Options) -> anyhow::Result<()> {
    let (paths, to) = (
        stopped::directories(&options.data)?,
        apart::real(&options.to),
    );
    check_destination(&to, &paths)?;
    let _locks = paths
        .iter()
        .map(|path| stopped::lock(path))
        .collect::<anyhow::Result<Vec<_>>>()?;
    let mut images = Vec::new();
    for path in stopped::reading(paths.len()).wrap_iter(paths.iter()) {
        match stopped::image(path) {
            Err(error) if paths.len() > 1 => output::print(&format!("skipped: {error:#}"))?,
            opened => images.push(opened?),
        }
    }
    ensure!(
        !images.is_empty(),
        "none of the data directories can be read"
    );
    let salvage = Salvage::new(&images, options.set_aside)?;
    let copy = || {
        let mut destination = Destination::open(&to)?;
        salvage.run(&mut destination)?;
        destination.close()
    };
    let totals = copy().with_context(|| format!("cannot complete the copy in {}", to.display()))?;
    if totals.owners_changed > 0 {
        output::print(&format!(
            "{} entries belong to this user instead of their owners; run as root to keep owners",
            totals.owners_changed
        ))?;
    }
    output::print(&format!(
        "copied {} files and {} directories ({} bytes) to {}",
        totals.files,
        totals.directories,
        totals.bytes,
        to.display()
    ))?;
    if !salvage.has_quorums() {
        output::print(
            "note: these directories are not a quorum, so the other nodes may have had newer changes. Recently written files may hold older bytes or zeros",
        )?;
    }
    let problems = totals.missing + paths.len() - images.len();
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
