//! `cargo xtask nightly kernels`: the mount tests on Debian's kernels, under QEMU.
//!
//! Owns the list of kernels and the verdict. The scripts in `kernels/` fetch a kernel, boot it and run the tests.

use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use polyfs_processes::{self as process, Echo};

use crate::workspace::Workspace;
use crate::{install, jepsen};

struct Kernel {
    version: &'static str,
    suite: &'static str,
    /// Mirrors drop old suites, so a failed download skips this kernel.
    optional: bool,
}

/// Newest first. Linux 6.17 and later zero the end of a file's last page at write-back.
const KERNELS: [Kernel; 4] = [
    Kernel {
        version: "newest",
        suite: "sid",
        optional: false,
    },
    Kernel {
        version: "6.12",
        suite: "trixie",
        optional: false,
    },
    Kernel {
        version: "6.1",
        suite: "bookworm",
        optional: false,
    },
    Kernel {
        version: "5.10",
        suite: "bullseye",
        optional: true,
    },
];

const PACKAGES: &[&str] = &[
    "binutils",
    "busybox-static",
    "debian-archive-keyring",
    "fuse3",
    "python3",
    "qemu-system-x86",
    "xz-utils",
];
const STEP_LIMIT: Duration = Duration::from_secs(3600);
/// The exit code of fetch.sh when the mirror lacks the kernel.
const UNAVAILABLE: i32 = 3;

/// Options of the `kernels` part.
#[derive(clap::Args)]
#[command(next_help_heading = "Options of kernels")]
pub(crate) struct Options {
    /// Boot only this kernel
    #[arg(long, value_name = "VERSION", value_parser = KERNELS.map(|kernel| kernel.version))]
    pub(crate) kernel: Option<String>,
    /// Run only these test scripts, such as page-cache, exercise, user-exercise or hidden-cache_races
    #[arg(long, value_name = "NAME", value_delimiter = ',')]
    pub(crate) tests: Vec<String>,
}

pub(crate) fn versions() -> [&'static str; KERNELS.len()] {
    KERNELS.map(|kernel| kernel.version)
}

/// Runs the given mount tests, or all, on one kernel. Returns `false` if the kernel is optional and unavailable.
pub(crate) fn test(
    workspace: &Workspace,
    binary: &Path,
    version: &str,
    tests: &[String],
) -> Result<bool> {
    ensure!(
        cfg!(target_arch = "x86_64"),
        "the guests run the host's programs, so they need an x86-64 host"
    );
    let kernel = KERNELS.iter().find(|kernel| kernel.version == version);
    let kernel = kernel.with_context(|| format!("there is no kernel {version}"))?;
    install::debian(PACKAGES)?;
    let scripts = workspace.root.join("xtask/src/kernels");
    let Some(root) = fetch(&scripts, kernel)? else {
        return Ok(false);
    };
    let exerciser = jepsen::build(&workspace.root, &workspace.target)?;
    ensure!(
        boot(&scripts, &root, binary, &exerciser, tests)?,
        "mount tests failed on the kernel `{version}`"
    );
    Ok(true)
}

/// The unpacked kernel's directory, or `None` if an optional kernel is unavailable.
fn fetch(scripts: &Path, kernel: &Kernel) -> Result<Option<PathBuf>> {
    let directory = std::path::absolute(install::cache().join("kernels").join(kernel.suite))?;
    let mut command = process::command("bash");
    command
        .arg(scripts.join("fetch.sh"))
        .arg(kernel.suite)
        .arg(&directory);
    let finished = process::run(&mut command, STEP_LIMIT, Echo::Show)?;
    if kernel.optional && finished.status.and_then(|status| status.code()) == Some(UNAVAILABLE) {
        return Ok(None);
    }
    ensure!(
        finished.success(),
        "cannot fetch the kernel `{}`",
        kernel.version
    );
    Ok(Some(directory.join("root")))
}

/// Whether all tests passed.
fn boot(
    scripts: &Path,
    root: &Path,
    binary: &Path,
    exerciser: &Path,
    tests: &[String],
) -> Result<bool> {
    let work = root.with_file_name(format!("boot-{}", std::process::id()));
    std::fs::create_dir(&work)?;
    let mut command = process::command("bash");
    command
        .arg(scripts.join("boot.sh"))
        .args([root, binary, exerciser, &work])
        .args(tests);
    let finished = process::run(&mut command, STEP_LIMIT, Echo::Show);
    std::fs::remove_dir_all(&work)?;
    Ok(finished?.text.contains("all guest tests passed"))
}
