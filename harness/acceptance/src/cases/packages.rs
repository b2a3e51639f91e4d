//! Each way to install PolyFS gives a mounted filesystem outside the checkout.

use std::path::Path;
use std::time::{Duration, Instant};

use anyhow::{Result, ensure};
use polyfs_processes as process;
use polyfs_tooling::install;
use polyfs_tooling::package::Packager;

use super::mount::Mount;
use super::{Context, Measurement, Requires, TestCase};

const LIMIT: Duration = Duration::from_secs(300);
const BUILD_LIMIT: Duration = Duration::from_secs(60 * 60);

/// The Debian package, installed in a private overlay.
pub(super) const DEB: TestCase = TestCase {
    id: "package-deb",
    title: "the .deb installs, a node serves the waypoint, and mount -t polyfs and fstab mount volumes",
    requires: Requires::Mount,
    packages: &[
        "binutils",
        "dpkg-dev",
        "e2fsprogs",
        "fuse3",
        "iproute2",
        "systemd",
    ],
    limit: Duration::from_secs(600),
    run: deb,
};

/// The tarball.
pub(super) const TARBALL: TestCase = TestCase {
    id: "package-tarball",
    title: "the tarball's binary is stripped and mounts a filesystem",
    requires: Requires::Mount,
    packages: &["binutils", "fuse3"],
    limit: LIMIT,
    run: tarball,
};

/// The README's `cargo install` command.
pub(super) const CARGO_INSTALL: TestCase = TestCase {
    id: "cargo-install",
    title: "cargo install from a git URL gives a binary that mounts a filesystem",
    requires: Requires::Mount,
    packages: &["fuse3"],
    limit: BUILD_LIMIT.saturating_add(LIMIT),
    run: cargo_install,
};

pub(super) fn packager(context: &Context) -> Packager<'_> {
    Packager {
        root: &context.root,
        binary: &context.binary,
        out: &context.scratch,
        platform: &polyfs_tooling::platform::Platform::Native,
    }
}

fn size(package: &Path) -> Result<Measurement> {
    let kib = usize::try_from(package.metadata()?.len() >> 10)?;
    Ok(Measurement::count(kib, "KiB", ""))
}

fn deb(context: &Context) -> Result<Measurement> {
    let package = packager(context).deb()?;
    let mut command = process::command("unshare");
    command
        .args(["--mount", "--net", "--pid", "--kill-child", "--mount-proc"])
        .args(["bash", "-c", include_str!("../../scripts/deb.sh"), "deb.sh"])
        .arg(&package)
        .current_dir(&context.scratch);
    process::check("deb.sh", &mut command, LIMIT)?;
    size(&package)
}

fn tarball(context: &Context) -> Result<Measurement> {
    let package = packager(context).tarball()?;
    let script = r#"tar -xzf "$1" --strip-components=1; readelf --sections bin/polyfs"#;
    let sections = context.bash("unpacking", script, &[&package], LIMIT)?;
    ensure!(!sections.contains(".symtab"), "the binary is not stripped");
    use_installed_binary(context)?;
    size(&package)
}

fn cargo_install(context: &Context) -> Result<Measurement> {
    let started = Instant::now();
    // Outside the checkout, so that its .cargo/config.toml does not apply.
    let script =
        r#"cargo install --locked --git "file://$1" --root . --target-dir "$2" polyfs-cli"#;
    let target = std::path::absolute(install::cache().join("install-target"))?;
    context.bash(
        "cargo install",
        script,
        &[&context.root, &target],
        BUILD_LIMIT,
    )?;
    let took = started.elapsed();
    use_installed_binary(context)?;
    Ok(Measurement::new(
        took.as_secs_f64(),
        "s",
        "to build and install",
    ))
}

/// Writes a file with the scratch directory's bin/polyfs, and reads it after a restart.
fn use_installed_binary(context: &Context) -> Result<()> {
    let home = &context.scratch;
    let up = || {
        let mut command = process::command(home.join("bin/polyfs"));
        command
            .args(["up", "mnt", "--data", "data"])
            .current_dir(home);
        Mount::start("polyfs up", &mut command, &home.join("mnt"), home)
    };
    let mount = up()?;
    std::fs::write(mount.point.join("file"), b"installed")?;
    mount.stop()?;
    let mount = up()?;
    ensure!(std::fs::read(mount.point.join("file"))? == b"installed");
    mount.stop().map(drop)
}
