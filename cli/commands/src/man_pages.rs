//! `polyfs man-pages`: generates the manual pages from the command definitions, for packages.

use std::path::Path;

use anyhow::Context as _;
use polyfs_command_line::help;

/// Writes one page for each command.
pub(crate) fn write(directory: &Path) -> anyhow::Result<()> {
    std::fs::create_dir_all(directory)
        .and_then(|()| clap_mangen::generate_to(help::command(), directory))
        .with_context(|| format!("cannot write manual pages to {}", directory.display()))
}
