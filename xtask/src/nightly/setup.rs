//! The options and tools that a part is given.

use std::path::PathBuf;
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use polyfs_processes::{self as process, Echo};

use crate::kernels;
use crate::workspace::Workspace;

const BUILD_LIMIT: Duration = Duration::from_hours(2);
const VERSION_LIMIT: Duration = Duration::from_mins(1);
/// How long the soak and the systemd hosts run in a sample.
const SAMPLED_ENDURANCE: Duration = Duration::from_mins(4);

/// The flags that parts read.
#[derive(clap::Args)]
#[group(id = "part-options")]
pub(super) struct Options {
    /// Use this binary instead of building polyfs in release
    #[arg(long, value_name = "PATH")]
    pub(super) binary: Option<PathBuf>,
    /// Upgrade only from this binary of a release, instead of building each release; repeatable
    #[arg(long, value_name = "PATH")]
    pub(super) old_binary: Vec<PathBuf>,
    #[command(flatten)]
    pub(super) kernels: kernels::Options,
}

impl Options {
    /// Rejects a wrong path now, not an hour later in the first part that needs it.
    pub(super) fn validate(&self) -> Result<()> {
        for binary in self.old_binary.iter().chain(&self.binary) {
            let mut command = process::command(std::path::absolute(binary)?);
            let version = process::check("--version", command.arg("--version"), VERSION_LIMIT)
                .with_context(|| format!("cannot use the binary {}", binary.display()))?;
            println!("{}: {}", binary.display(), version.trim());
        }
        Ok(())
    }
}

/// The input of a part.
#[derive(Clone, Copy)]
pub(super) struct Setup<'a> {
    pub(super) workspace: &'a Workspace,
    pub(super) options: &'a Options,
    pub(super) first_seed: u64,
    pub(super) is_sample: bool,
}

impl Setup<'_> {
    /// The polyfs under test: `--binary`, or else a release build.
    pub(super) fn binary(self) -> Result<PathBuf> {
        if let Some(path) = &self.options.binary {
            return path.canonicalize().context("--binary");
        }
        let arguments = ["build", "--release", "--locked", "--package", "polyfs-cli"];
        let mut build = self.workspace.cargo(&arguments);
        let finished = process::run(&mut build, BUILD_LIMIT, Echo::Show)?;
        ensure!(finished.success(), "the build of polyfs failed");
        Ok(self.workspace.target.join("release/polyfs"))
    }

    /// The length of a part that is one long run.
    pub(super) const fn endurance(self) -> Duration {
        match self.is_sample {
            true => SAMPLED_ENDURANCE,
            false => Duration::from_hours(1),
        }
    }

    /// ` --binary PATH` for a replay command, if it was given.
    pub(super) fn binary_flag(self) -> String {
        let path = self.options.binary.as_ref();
        path.map_or_else(String::new, |it| format!(" --binary {}", it.display()))
    }
}
