//! arm64 on an x86-64 Debian machine: the cross build, and `cargo xtask nightly arm64`.
//!
//! The scripts in `arm64/` unpack Debian's arm64 packages into the cache, and run the tests under QEMU.

use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Duration;

use anyhow::{Result, ensure};
use polyfs_processes::{self as process, Echo};

use crate::platform::Platform;
use crate::workspace::Workspace;
use crate::{accept, install};

pub(crate) const TARGET: &str = "aarch64-unknown-linux-gnu";
const LIMIT: Duration = Duration::from_secs(2 * 3600);
/// What the image takes from Debian, and `base-files` for the texts of the licences.
const IMAGE_PACKAGES: &[&str] = &[
    "base-files",
    "ca-certificates",
    "dash",
    "libgcc-s1",
    "openssh-client",
];
/// What the mount tests run in the guest.
#[rustfmt::skip]
const GUEST_PACKAGES: &[&str] = &[
    "acl", "attr", "bash", "busybox-static", "coreutils", "dash", "diffutils", "e2fsprogs", "findutils", "fuse3", "grep",
    "kmod", "libgcc-s1", "mawk", "mount", "procps", "python3", "sed", "tar", "util-linux", "linux-image-arm64-16k/backports",
];

/// Installs the tools that package an arm64 binary.
pub(crate) fn platform(workspace: &Workspace) -> Result<Platform> {
    install::debian(&["binutils-aarch64-linux-gnu", "qemu-user-static"])?;
    let sysroot = unpack(workspace, "image", IMAGE_PACKAGES)?;
    Ok(Platform::Arm64 { sysroot })
}

/// Fails unless Rust can build for arm64.
pub(crate) fn check_target(workspace: &Workspace) -> Result<()> {
    let mut rustc = process::command("rustc");
    rustc.args(["--print", "target-libdir", "--target", TARGET]);
    let libraries = process::check("rustc", rustc.current_dir(&workspace.root), LIMIT)?;
    ensure!(
        Path::new(libraries.trim()).is_dir(),
        "Rust has no standard library for {TARGET}; run `rustup target add {TARGET}`"
    );
    Ok(())
}

/// Cross-compiles the binary, and returns its path.
pub(crate) fn build(workspace: &Workspace, profile: &str) -> Result<PathBuf> {
    check_target(workspace)?;
    install::debian(&["gcc-aarch64-linux-gnu", "libc6-dev-arm64-cross"])?;
    let mut command = workspace.cargo(&["build", "--locked", "--package=polyfs-cli"]);
    command.args(["--profile", profile, "--target", TARGET]);
    command.env(
        "CARGO_TARGET_AARCH64_UNKNOWN_LINUX_GNU_LINKER",
        "aarch64-linux-gnu-gcc",
    );
    let finished = process::run(&mut command, LIMIT, Echo::Show)?;
    ensure!(finished.success(), "the build for {TARGET} failed");
    Ok(workspace.target.join(TARGET).join(profile).join("polyfs"))
}

/// Opens the format fixtures under qemu-user. Then boots a kernel with 16 KiB pages, whose node joins a cluster of this
/// machine, and runs the mount tests there.
pub(crate) fn test(workspace: &Workspace, native: &Path, tests: &[String]) -> Result<()> {
    ensure!(
        cfg!(target_arch = "x86_64"),
        "this test needs an x86-64 host"
    );
    let (native, foreign) = (native.to_owned(), build(workspace, "release")?);
    install::debian(&[
        "busybox-static",
        "e2fsprogs",
        "qemu-system-arm",
        "qemu-user-static",
    ])?;
    let root = unpack(workspace, "guest", GUEST_PACKAGES)?;
    let work = tempfile::tempdir_in(install::cache())?;

    let wrapper = work.path().join("polyfs");
    let mut command = script(workspace, "emulate.sh");
    process::check(
        "emulate.sh",
        command.args([&root, &foreign, &wrapper, &native]),
        LIMIT,
    )?;
    let fixtures = accept::open_fixtures(wrapper);

    let mut command = script(workspace, "boot.sh");
    command.args([&root, &native, &foreign]).arg(work.path());
    let finished = process::run(command.args(tests), LIMIT, Echo::Show)?;
    ensure!(
        finished.text.contains("all arm64 tests passed"),
        "the tests with 16 KiB pages failed"
    );
    fixtures
}

/// Unpacks arm64 packages and their dependencies into the cache, unless they are there. Returns the directory.
fn unpack(workspace: &Workspace, name: &str, packages: &[&str]) -> Result<PathBuf> {
    let directory = std::path::absolute(install::cache().join(format!("arm64-{name}")))?;
    if !directory.is_dir() {
        install::debian(&["debian-archive-keyring"])?;
        let mut command = script(workspace, "unpack.sh");
        process::check(
            "fetching arm64 packages",
            command.arg(&directory).args(packages),
            LIMIT,
        )?;
    }
    Ok(directory)
}

fn script(workspace: &Workspace, name: &str) -> Command {
    let mut command = process::command("bash");
    command.arg(workspace.root.join("xtask/src/arm64").join(name));
    command
}
