//! Builds `polyfs-jepsen`, and assembles its command line.

use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Duration;

use anyhow::Result;
use polyfs_processes as process;

/// The environment variable that names a `polyfs-jepsen` which is already built.
const PREBUILT: &str = "POLYFS_JEPSEN";
const BUILD_LIMIT: Duration = Duration::from_secs(15 * 60);

/// `polyfs-jepsen run`, built first: which workload under which nemesis, each a name or `all`, and for how long.
pub fn scenario(
    (root, target): (&Path, &Path),
    (workload, nemesis): (&str, &str),
    seconds: u64,
) -> Result<Command> {
    let mut command = process::command(build(root, target)?);
    command
        .args(["run", "--workload", workload, "--nemesis", nemesis])
        .args(["--seconds", &seconds.to_string()]);
    Ok(command)
}

/// With the whole workspace, as the tests are built: another choice of features would build all of it again.
/// `POLYFS_JEPSEN` skips cargo, which would wait for any other build in the same target directory.
pub fn build(root: &Path, target: &Path) -> Result<PathBuf> {
    if let Some(path) = std::env::var_os(PREBUILT) {
        return Ok(path.into());
    }
    let mut build = process::command("cargo");
    build
        .args(["build", "--quiet", "--locked", "--workspace"])
        .args(["--bin", "polyfs-jepsen"])
        .env("CARGO_TARGET_DIR", target)
        .current_dir(root);
    process::check("the build of polyfs-jepsen", &mut build, BUILD_LIMIT)?;
    Ok(target.join("debug/polyfs-jepsen"))
}
