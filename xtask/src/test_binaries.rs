//! Tests as programs, for those who start them many times: cargo would look at every file each time.

use std::path::PathBuf;
use std::process::Command;
use std::time::Duration;

use anyhow::{Context as _, Result};
use serde_json::Value;

use crate::workspace::Workspace;

/// What the unit tests of a library are called here.
pub(crate) const LIB: &str = "lib";
const BUILD_LIMIT: Duration = Duration::from_secs(45 * 60);

/// What cargo says of each that it has built.
pub(crate) struct TestBinaries(Vec<Value>);

/// One test program.
#[derive(Clone)]
pub(crate) struct TestBinary {
    /// The arguments of `cargo test` that select it.
    pub(crate) selector: String,
    path: PathBuf,
    /// Its package's directory.
    folder: PathBuf,
}

impl TestBinary {
    /// Starts it where cargo would.
    pub(crate) fn command(&self) -> Command {
        let mut command = polyfs_processes::command(&self.path);
        command.current_dir(&self.folder);
        command.env("CARGO_MANIFEST_DIR", &self.folder);
        command
    }
}

impl TestBinaries {
    /// Lets a `cargo test` build the integration tests of these names, or [`LIB`].
    pub(crate) fn build(cargo: &mut Command, targets: &[&str]) -> Result<Self> {
        cargo.args(["--no-run", "--message-format", "json-render-diagnostics"]);
        for target in targets {
            match *target {
                LIB => cargo.arg("--lib"),
                name => cargo.args(["--test", name]),
            };
        }
        let text = polyfs_processes::check("the build", cargo, BUILD_LIMIT)?;
        let messages = text
            .lines()
            .filter_map(|line| serde_json::from_str::<Value>(line).ok());
        Ok(Self(
            messages
                .filter(|message| message["profile"]["test"] == true)
                .collect(),
        ))
    }

    /// All that were built.
    pub(crate) fn all(&self, workspace: &Workspace) -> Vec<TestBinary> {
        let describe = |built: &Value| {
            let mut packages = workspace.packages.iter();
            let package =
                packages.find(|it| built["manifest_path"].as_str() == it.manifest_path.to_str())?;
            let target = match built["target"]["kind"][0].as_str()? {
                kind @ ("test" | "bin" | "example" | "bench") => {
                    format!("--{kind} {}", built["target"]["name"].as_str()?)
                }
                _ => "--lib".to_owned(),
            };
            Some(TestBinary {
                selector: format!("-p {} {target}", package.name),
                path: built["executable"].as_str()?.into(),
                folder: package.folder().to_owned(),
            })
        };
        self.0.iter().filter_map(describe).collect()
    }

    /// Where one of them is.
    pub(crate) fn find(
        &self,
        workspace: &Workspace,
        package: &str,
        target: &str,
    ) -> Result<PathBuf> {
        let known = workspace
            .package(package)
            .with_context(|| format!("there is no {package}"))?;
        let manifest = known.folder().join("Cargo.toml");
        let found = self.0.iter().find(|built| {
            let is_target =
                built["target"]["name"] == target || built["target"]["kind"][0] == target;
            is_target && built["manifest_path"].as_str() == manifest.to_str()
        });
        let path = found.and_then(|built| built["executable"].as_str());
        path.map(PathBuf::from)
            .with_context(|| format!("{package} has no test `{target}`"))
    }
}
