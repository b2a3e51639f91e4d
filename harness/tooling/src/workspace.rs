//! The workspace as cargo sees it: its root, its target directory, its packages and what they depend on.
//!
//! Deliberately reads `cargo metadata --no-deps` only: it works offline and takes milliseconds.

use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use serde::Deserialize;

use polyfs_processes as process;

/// The output of `cargo metadata`.
#[derive(Deserialize)]
pub struct Workspace {
    /// Where Cargo.toml of the workspace lies.
    #[serde(rename = "workspace_root")]
    pub root: PathBuf,
    /// Where cargo builds.
    #[serde(rename = "target_directory")]
    pub target: PathBuf,
    /// The members.
    pub packages: Vec<Package>,
}

/// One member.
#[derive(Deserialize)]
pub struct Package {
    /// `polyfs-core`, say.
    pub name: String,
    /// Its Cargo.toml.
    pub manifest_path: PathBuf,
    /// What its Cargo.toml names, of every kind.
    pub dependencies: Vec<Dependency>,
    /// Its library, binaries, tests and examples.
    pub targets: Vec<Target>,
}

/// One target of a member.
#[derive(Deserialize)]
pub struct Target {
    /// Its root module.
    pub src_path: PathBuf,
    /// Whether `cargo test` runs its tests.
    pub test: bool,
}

/// One dependency as a manifest names it.
#[derive(Deserialize)]
pub struct Dependency {
    /// The package's name.
    pub name: String,
    /// None for a normal one, else `dev` or `build`.
    pub kind: Option<String>,
}

impl Workspace {
    /// Asks cargo about the workspace that the current directory lies in.
    pub fn load() -> Result<Self> {
        let output = process::command("cargo")
            .args(["metadata", "--no-deps", "--format-version", "1"])
            .output()
            .context("cannot start cargo")?;
        ensure!(
            output.status.success(),
            "cargo metadata: {}",
            String::from_utf8_lossy(&output.stderr)
        );
        serde_json::from_slice(&output.stdout).context("cannot parse the output of cargo metadata")
    }

    /// `cargo TASK` in the workspace's root.
    pub fn cargo(&self, task: &[&str]) -> std::process::Command {
        let mut command = process::command("cargo");
        command.args(task).current_dir(&self.root);
        command
    }

    /// The member of that name.
    pub fn package(&self, name: &str) -> Option<&Package> {
        self.packages.iter().find(|package| package.name == name)
    }

    /// `git ARGS` in the root; its standard output.
    pub fn git(&self, arguments: &[&str]) -> Result<String> {
        let mut command = process::command("git");
        command.args(arguments).current_dir(&self.root);
        process::check("git", &mut command, Duration::from_secs(120))
    }

    /// The commit that is checked out, with a mark when the tree differs from it.
    pub fn commit(&self) -> String {
        self.git(&["describe", "--always", "--dirty", "--abbrev=12"])
            .map_or_else(|_| "unknown".to_owned(), |text| text.trim().to_owned())
    }
}

impl Package {
    /// The folder that holds it.
    pub fn folder(&self) -> &Path {
        self.manifest_path.parent().unwrap_or(&self.manifest_path)
    }
}
