//! The locations of data and configuration directories.

use std::path::{Path, PathBuf};

use polyfs_cli_support::output::usage;
use polyfs_command_line::installed;

/// The subdirectory of an additional node of `polyfs up --nodes`. `number` counts from 0.
pub(crate) fn node_directory(number: u16) -> String {
    format!("node-{}", number + 1)
}

/// `--data` if it is given, else `/var/lib/polyfs` for root and the XDG data directory for other users.
pub(crate) fn data_dir(given: Option<&Path>) -> anyhow::Result<PathBuf> {
    if let Some(given) = given {
        return Ok(given.to_path_buf());
    }
    let dir = default_dir("/var/lib/polyfs", "XDG_DATA_HOME", ".local/share");
    dir.ok_or_else(|| {
        usage(
            "no default data directory: neither XDG_DATA_HOME nor HOME is usable; pass --data DIR",
        )
    })
}

/// `/etc/polyfs` for root and the XDG configuration directory for other users.
pub(crate) fn config_dir() -> Option<PathBuf> {
    default_dir(installed::DIRECTORY, "XDG_CONFIG_HOME", ".config")
}

fn default_dir(for_root: &str, variable: &str, in_home: &str) -> Option<PathBuf> {
    let user = nix::unistd::geteuid();
    if user.is_root() {
        return Some(for_root.into());
    }
    // The XDG Base Directory Specification requires relative paths to be ignored.
    let absolute = |name| {
        let path = std::env::var_os(name).map(PathBuf::from);
        path.filter(|path| path.is_absolute())
    };
    // Mount helpers and cron jobs may have no HOME.
    let account = || Some(nix::unistd::User::from_uid(user).ok()??.dir).filter(|it| it.is_dir());
    let home = || Some(absolute("HOME").or_else(account)?.join(in_home));
    Some(absolute(variable).or_else(home)?.join("polyfs"))
}
