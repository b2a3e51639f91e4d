//! Lints the repository's scripts: ruff and mypy for Python, shellcheck for shell, eslint and tsc for JavaScript,
//! actionlint for workflows, and Helm for the chart and the manifest that it generates.

use std::time::Duration;

use anyhow::{Context as _, Result};
use polyfs_processes as process;

use crate::install;
use crate::workspace::Workspace;

/// Scripts that are older than these checks. The list does not grow.
const EXEMPT: &[&str] = &[
    "jepsen/kernel-clamp.py",
    "xtask/fixtures/contents.sh",
    "xtask/fixtures/make.sh",
    "harness/acceptance/scripts/contended.py",
    "harness/acceptance/scripts/limits.py",
    "harness/acceptance/scripts/posix-tour.sh",
    "harness/acceptance/scripts/signals.sh",
    "harness/acceptance/scripts/two-mounts.py",
];

/// Each linter, its flags, and the git pathspecs of its files.
const LINTERS: &[(&str, &[&str], &[&str])] = &[
    ("ruff", &["check", "--no-cache"], &["*.py"]),
    ("mypy", &["--strict", "--cache-dir=/dev/null"], &["*.py"]),
    ("shellcheck", &[], &["*.sh", ".ci/run"]),
    (
        "cc",
        &["-fsyntax-only", "-Wall", "-Wextra", "-Werror"],
        &["*.c"],
    ),
];

/// Runs every linter over the tracked scripts.
pub(crate) fn check(workspace: &Workspace) -> Result<()> {
    for (name, flags, pathspecs) in LINTERS {
        let tracked = workspace.git(&[&["ls-files", "--"], *pathspecs].concat())?;
        let files = tracked.lines().filter(|file| !EXEMPT.contains(file));
        let program = install::find(name)
            .with_context(|| format!("{name} is missing: run `cargo xtask install`"))?;
        let mut command = process::command(program);
        command
            .args(*flags)
            .args(files)
            .current_dir(&workspace.root);
        process::check(name, &mut command, Duration::from_secs(600))?;
    }
    workflows(workspace)?;
    manifest(workspace, &["--check"])?;
    let mut npm = process::command("npm");
    npm.args(["run", "lint"])
        .current_dir(install::npm_packages(workspace)?);
    process::check("eslint and tsc", &mut npm, Duration::from_secs(600))?;
    Ok(())
}

/// Runs the generator of `kubernetes/polyfs.yml` if Helm is installed. Not every machine can get it.
pub(crate) fn manifest(workspace: &Workspace, flags: &[&str]) -> Result<()> {
    let Some(helm) = install::find("helm") else {
        println!(
            "skipped kubernetes/polyfs.yml: helm is missing; install micromamba, and run `cargo xtask install`"
        );
        return Ok(());
    };
    let mut command = process::command(workspace.root.join("kubernetes/generate.sh"));
    command.args(flags).env("HELM", std::path::absolute(helm)?);
    process::check("the manifest", &mut command, Duration::from_secs(120)).map(drop)
}

/// Runs actionlint if it is installed. Not every machine can get it.
fn workflows(workspace: &Workspace) -> Result<()> {
    let Some(program) = install::find("actionlint") else {
        println!(
            "skipped the workflows: actionlint is missing; install micromamba, and run `cargo xtask install`"
        );
        return Ok(());
    };
    let tracked = workspace.git(&["ls-files", "--", ".github/workflows"])?;
    let mut command = process::command(program);
    command.args(tracked.lines()).current_dir(&workspace.root);
    process::check("actionlint", &mut command, Duration::from_secs(600)).map(drop)
}
