//! `cargo xtask ci`: runs `.ci/run`, which defines what CI checks.

use std::os::unix::process::CommandExt as _;
use std::process::Command;

use anyhow::{Context as _, Result};

use crate::workspace::Workspace;

/// Replaces this process with the script; returns only if the script cannot be started.
pub(crate) fn run() -> Result<()> {
    let script = Workspace::load()?.root.join(".ci/run");
    Err(Command::new("bash").arg(script).exec()).context("cannot start bash")
}
