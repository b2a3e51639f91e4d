//! The locations of data directories.

use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};

use polyfs_cli_support::output::usage;

/// Where the data of another node than the first lie.
pub(crate) fn node_directory(number: u16) -> String {
    format!("node-{}", number + 1)
}

/// Where data is kept: as asked, else the system's place for root and the user's own for others (XDG).
pub(crate) fn data_dir(asked: Option<&Path>) -> anyhow::Result<PathBuf> {
    if let Some(asked) = asked {
        return Ok(asked.to_path_buf());
    }
    let is_root = std::fs::metadata("/proc/self")?.uid() == 0;
    if is_root {
        return Ok(PathBuf::from("/var/lib/polyfs"));
    }
    // What is relative is to be ignored, says the XDG Base Directory Specification: it would mean another place tomorrow.
    let absolute = |name| {
        let path = std::env::var_os(name).map(PathBuf::from);
        path.filter(|path| path.is_absolute())
    };
    let home = || absolute("HOME").map(|home| home.join(".local/share"));
    match absolute("XDG_DATA_HOME").or_else(home) {
        Some(base) => Ok(base.join("polyfs")),
        None => Err(usage(
            "no default data directory: neither XDG_DATA_HOME nor HOME is usable; pass --data DIR",
        )),
    }
}
