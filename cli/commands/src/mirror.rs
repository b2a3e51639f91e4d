//! `polyfs mirror`: translates its flags into the settings of [`polyfs_mirror_runner`].

use std::process::ExitCode;

use polyfs_command_line::mirror_options::Mirror;
use polyfs_mirror_runner::MirrorConfig;

use crate::cluster::{self, rejection};

pub(crate) fn run(options: Mirror) -> anyhow::Result<ExitCode> {
    rejection::exit_in_background(&options.common.cluster)?;
    polyfs_mirror_runner::run(&MirrorConfig {
        cluster: cluster::address(&options.common.cluster),
        volume: options.volume,
        target: options.target,
        two_way: options.two_way,
        once: options.once,
        dry_run: options.dry_run,
        restore: options.restore,
        undelete: options.undelete,
        allow_mass_delete: options.allow_mass_delete,
        reset: options.reset,
        forget: options.forget,
        state_dir: options.state_dir,
        json: options.common.json,
    })
}
