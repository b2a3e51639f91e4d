//! The commands and flags of `polyfs briefcase`.

use std::path::PathBuf;

use crate::Cluster;
use crate::output_format::OutputFormat;

#[derive(clap::Subcommand, Debug)]
pub enum BriefcaseCommand {
    /// Create an empty briefcase in a new or empty directory. A forgotten passphrase cannot be recovered.
    Init(Location),
    /// Merge a briefcase with a volume or directory, in both directions. Conflicts keep both versions.
    Sync(BriefcaseSync),
    /// Work in a briefcase without a cluster. Run `polyfs umount` before you remove the stick.
    Mount(BriefcaseMount),
    /// Check every byte of a briefcase.
    Verify {
        #[command(flatten)]
        location: Location,
        /// Keep all that is intact and drop damaged files, so that the next sync copies them again.
        #[arg(long)]
        repair: bool,
        #[command(flatten)]
        format: OutputFormat,
    },
}

#[derive(clap::Args, Debug)]
pub struct Location {
    /// The briefcase: a directory, usually on a removable disk.
    pub path: PathBuf,
    /// Read the passphrase from the first line of this file, or of stdin for `-` [default: ask].
    #[arg(long, value_name = "FILE")]
    pub passphrase_file: Option<PathBuf>,
}

#[derive(clap::Args, Debug)]
#[command(group = clap::ArgGroup::new("peer").required(true).args(["volume", "dir"]))]
pub struct BriefcaseSync {
    #[command(flatten)]
    pub location: Location,
    /// Sync with this volume.
    #[arg(long, value_name = "NAME")]
    pub volume: Option<String>,
    /// Sync with this directory, which is created if it is missing. Needs no cluster.
    #[arg(long, value_name = "DIR")]
    pub dir: Option<PathBuf>,
    #[command(flatten)]
    pub cluster: Cluster,
    /// Show what would change, and change nothing.
    #[arg(long)]
    pub dry_run: bool,
    /// Apply deletions even if they remove more than half of the files.
    #[arg(long)]
    pub allow_mass_delete: bool,
    /// Sync as if for the first time: files that one side lacks are copied back, not deleted.
    #[arg(long)]
    pub reset: bool,
    /// Print the result as JSON.
    #[arg(long)]
    pub json: bool,
}

#[derive(clap::Args, Debug)]
pub struct BriefcaseMount {
    #[command(flatten)]
    pub location: Location,
    /// The mount point: an empty directory.
    pub mountpoint: PathBuf,
    /// Write nothing to the briefcase.
    #[arg(long)]
    pub read_only: bool,
    /// Continue in the background once it is mounted.
    #[arg(long)]
    pub daemon: bool,
}
