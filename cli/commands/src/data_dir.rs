//! The locations of data directories.

use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};

use polyfs_cli_support::output::usage;

/// The subdirectory of an additional node of `polyfs up --nodes`. `number` counts from 0.
pub(crate) fn node_directory(number: u16) -> String {
    format!("node-{}", number + 1)
}

/// `--data` if it is given, else `/var/lib/polyfs` for root and the XDG data directory for other users.
pub(crate) fn data_dir(given: Option<&Path>) -> anyhow::Result<PathBuf> {
    if let Some(given) = given {
        return Ok(given.to_path_buf());
    }
    let is_root = std::fs::metadata("/proc/self")?.uid() == 0;
    if is_root {
        return Ok(PathBuf::from("/var/lib/polyfs"));
    }
    // The XDG Base Directory Specification requires relative paths to be ignored.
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
