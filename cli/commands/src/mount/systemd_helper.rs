//! What systemd runs around a mount: `polyfs systemd-helper`, and the generator (docs/design/containers.md#boot-and-shutdown).
//!
//! These are not commands for users, and take no settings from a unit's environment.

pub(crate) mod generator;
mod shutdown;
pub(crate) mod unit_name;

use std::path::{Path, PathBuf};

use anyhow::Context as _;
use clap::Parser;
use polyfs_cli_support::output::usage;
use polyfs_supervisor::host_disks::resolve;

use crate::mount::guard;

const COMMAND: &str = "systemd-helper";
/// The name of a symbolic link to this binary.
const GENERATOR: &str = "polyfs-fstab-generator";

/// Steps of the PolyFS systemd units.
#[derive(Parser)]
#[command(name = COMMAND)]
enum Step {
    /// Make an empty mount point immutable.
    Guard {
        /// If that fails, mount a read-only tmpfs there.
        #[arg(long)]
        cover: bool,
        point: PathBuf,
    },
    /// At shutdown, save a mount's writes, and again once the services have stopped.
    Save { point: PathBuf },
    /// At shutdown, end a mount once the services have stopped.
    Stop { point: PathBuf },
}

/// `None` if this process was started for something else.
pub(crate) fn run_if_invoked() -> Option<anyhow::Result<()>> {
    let mut words = std::env::args_os();
    if Path::new(&words.next()?).ends_with(GENERATOR) {
        let directory = words
            .next()
            .ok_or_else(|| usage("name the output directory"));
        return Some(directory.and_then(|it| generator::run(it.as_ref())));
    }
    (words.next()? == COMMAND).then(|| run(&Step::parse_from(std::env::args_os().skip(1))))
}

fn run(step: &Step) -> anyhow::Result<()> {
    let (Step::Guard { point, .. } | Step::Save { point } | Step::Stop { point }) = step;
    let point = resolve(Path::new("/"), &std::path::absolute(point)?);
    let (verb, result) = match step {
        Step::Guard { cover, .. } => {
            let protected = guard::protect(&point, *cover);
            ("guard", protected.map_err(Into::into))
        }
        Step::Save { .. } => ("save", shutdown::save(&point)),
        Step::Stop { .. } => ("save", shutdown::stop(&point)),
    };
    result.with_context(|| format!("cannot {verb} {}", point.display()))
}
