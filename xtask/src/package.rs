//! `cargo xtask package`: builds the binary, and makes the packages that the command line names.

use std::fs;
use std::path::PathBuf;
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use clap::ValueEnum as _;
use polyfs_processes::{self as process, Echo};
use polyfs_tooling::package::Packager;
use polyfs_tooling::platform::Platform;

use crate::arm64;
use crate::workspace::Workspace;

const BUILD_LIMIT: Duration = Duration::from_secs(2 * 3600);

/// A kind of package.
#[derive(Clone, Copy, PartialEq, Eq, clap::ValueEnum)]
enum Format {
    /// A .tar.gz to unpack in /usr/local
    Tarball,
    /// A Debian package; needs dpkg-dev
    Deb,
    /// An archive for `docker load`
    Image,
}

/// `cargo xtask package`.
#[derive(clap::Args)]
pub(crate) struct Arguments {
    /// Only these [default: all]
    #[arg(value_enum)]
    formats: Vec<Format>,
    /// Package this binary instead of building one with the dist profile
    #[arg(long, value_name = "PATH")]
    binary: Option<PathBuf>,
    /// Make packages for this target instead of this machine; a cross build needs root on Debian
    #[arg(long, value_name = "TRIPLE", value_parser = [arm64::TARGET])]
    target: Option<String>,
    /// The output directory [default: target/packages]
    #[arg(long, value_name = "DIR")]
    out: Option<PathBuf>,
}

/// Makes the packages and prints their paths.
pub(crate) fn run(arguments: &Arguments) -> Result<()> {
    let workspace = Workspace::load()?;
    let platform = match arguments.target {
        Some(_) if !cfg!(target_arch = "aarch64") => arm64::platform(&workspace)?,
        _ => Platform::Native,
    };
    let binary = match &arguments.binary {
        Some(path) => path
            .canonicalize()
            .with_context(|| format!("cannot use the binary {}", path.display()))?,
        None if platform == Platform::Native => build(&workspace)?,
        None => arm64::build(&workspace, "dist")?,
    };
    let default = workspace.target.join("packages");
    let out = std::path::absolute(arguments.out.as_ref().unwrap_or(&default))?;
    fs::create_dir_all(&out).with_context(|| format!("cannot create {}", out.display()))?;
    let packager = Packager {
        root: &workspace.root,
        binary: &binary,
        out: &out,
        platform: &platform,
    };
    let formats = match arguments.formats.as_slice() {
        [] => Format::value_variants(),
        some => some,
    };
    for format in formats {
        let path = match format {
            Format::Tarball => packager.tarball()?,
            Format::Deb => packager.deb()?,
            Format::Image => packager.image()?,
        };
        println!("{}", path.display());
    }
    Ok(())
}

fn build(workspace: &Workspace) -> Result<PathBuf> {
    let mut command = workspace.cargo(&[
        "build",
        "--locked",
        "--profile=dist",
        "--package=polyfs-cli",
    ]);
    let finished = process::run(&mut command, BUILD_LIMIT, Echo::Show)?;
    ensure!(finished.success(), "the build failed");
    Ok(workspace.target.join("dist/polyfs"))
}
