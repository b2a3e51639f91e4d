//! The one broken build that has all bugs in it: `--cfg planted="any"` is added for the crates of this workspace alone, by a
//! compiler wrapper. (A cargo feature would leak into the product, and `build.rustflags` would build every dependency again.)
//!
//! Owns that wrapper. Cargo keeps what is built through one under other names, as it does for clippy, and only tests are
//! built: so no sound build ever takes a broken part.

use std::os::unix::fs::PermissionsExt;
use std::process::Command;

use anyhow::Result;

use super::Planted;
use crate::test_binaries::TestBinaries;
use crate::workspace::Workspace;

const WRAPPER: &str = "#!/bin/sh\nexec \"$@\" -Cdebuginfo=0 --cfg 'planted=\"any\"'\n";

/// See the module.
pub(super) struct Broken(TestBinaries);

impl Broken {
    /// Builds the finders of these bugs.
    pub(super) fn build(workspace: &Workspace, bugs: &[&Planted]) -> Result<Self> {
        let wrapper = workspace.target.join("plant");
        if std::fs::read_to_string(&wrapper).ok().as_deref() != Some(WRAPPER) {
            std::fs::create_dir_all(&workspace.target)?;
            std::fs::write(&wrapper, WRAPPER)?;
            std::fs::set_permissions(&wrapper, std::fs::Permissions::from_mode(0o755))?;
        }
        let mut targets: Vec<&str> = bugs.iter().map(|bug| bug.target()).collect();
        targets.sort_unstable();
        targets.dedup();
        let mut cargo = workspace.cargo(&["test", "--locked", "--workspace"]);
        cargo.env("RUSTC_WORKSPACE_WRAPPER", wrapper);
        TestBinaries::build(&mut cargo, &targets).map(Self)
    }

    /// The tests that are to find a bug, with that one switched on.
    pub(super) fn finder(&self, workspace: &Workspace, bug: &Planted) -> Result<Command> {
        let mut command =
            polyfs_processes::command(self.0.find(workspace, &bug.package, bug.target())?);
        command.args(["--include-ignored", "--nocapture", &bug.test]);
        command.envs(&bug.env).env("POLYFS_PLANTED", &bug.name);
        Ok(command)
    }
}
