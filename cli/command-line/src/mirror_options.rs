//! The flags of `polyfs mirror`.

use std::ffi::OsString;
use std::path::PathBuf;

use clap::Args;

use crate::CommonOptions;

/// `polyfs mirror`.
#[derive(Args, Debug)]
pub struct Mirror {
    /// The volume to mirror, such as default.
    #[arg(value_parser = super::volume_options::name)]
    pub volume: String,
    /// A directory, `sftp://USER@HOST/PATH`, `s3://BUCKET/PREFIX` or `ftp://USER@HOST/PATH`.
    pub target: OsString,
    /// Also copy the target's changes into the volume. Conflicts keep both versions.
    #[arg(long)]
    pub two_way: bool,
    /// Synchronise once and exit, instead of following changes. Without --two-way, it copies one instant of the volume.
    #[arg(long)]
    pub once: bool,
    /// List what would change, and exit without changing anything.
    #[arg(long)]
    pub dry_run: bool,
    /// Copy the target into the volume once, creating the volume if necessary. The target is not changed.
    #[arg(long, conflicts_with = "two_way")]
    pub restore: bool,
    /// With --restore, also bring back the files that were deleted within this time, such as 2h, from the target's trash.
    #[arg(long, value_name = "TIME", requires = "restore", conflicts_with_all = ["two_way", "forget"], value_parser = super::units::duration_with_unit)]
    pub undelete: Option<std::time::Duration>,
    /// Carry out deletions even if they affect more than half of the files.
    #[arg(long)]
    pub allow_mass_delete: bool,
    /// Discard the saved state first, as needed after the target was emptied or replaced, or if it mirrors another volume. Nothing is deleted.
    #[arg(long)]
    pub reset: bool,
    /// Remove a stopped mirror from `polyfs status` and discard its saved state. The target's files stay.
    #[arg(long, conflicts_with_all = ["dry_run", "restore"])]
    pub forget: bool,
    /// Where to keep state [default: /var/lib/polyfs-mirror as root, else ~/.local/state/polyfs-mirror].
    #[arg(long, value_name = "DIR", env = "POLYFS_STATE_DIR")]
    pub state_dir: Option<PathBuf>,
    #[command(flatten)]
    pub common: CommonOptions,
}
