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
