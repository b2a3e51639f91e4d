//! The flags of `polyfs recover` and `polyfs salvage`.

use std::path::PathBuf;

use crate::output_format::OutputFormat;

/// The end of the help of `polyfs recover`.
pub const STEPS: &str = "Use this only if the missing nodes or their disks will not come back: changes that only they had are lost. \
It shows what may be lost and asks before it changes anything. If it is interrupted, run it again.

  1. Unmount everywhere and stop all surviving nodes. Leave waypoints running.
  2. If you have the space, copy the files out first:
         polyfs salvage --data DIR --to OUT
  3. With one survivor, or all survivors on this machine:
         polyfs recover --data DIR...
     With survivors on several machines, run on each:
         polyfs recover --data DIR --export NAME.report
     Then copy all reports to each, and run there:
         polyfs recover --data DIR --reports *.report
  4. Start the survivors as before, mount again, and run polyfs fsck.
  5. Start new nodes with empty data directories until polyfs status says ok.

The cluster gets a new ID. Old members that come back are fenced out, and exit.

With Docker or Kubernetes, run one of these on every surviving host instead:
  polyfs docker recover
  polyfs kubernetes recover";

#[derive(clap::Args, Debug)]
#[command(after_help = STEPS)]
pub struct Recover {
    /// The data directories of the stopped survivors on this machine.
    #[arg(long, value_name = "DIR", required = true, num_args = 1..)]
    pub data: Vec<PathBuf>,
    /// Only write a report of what they hold to this new file, for the survivors on other machines.
    #[arg(long, value_name = "FILE", conflicts_with_all = ["reports", "yes", "dry_run"])]
    pub export: Option<PathBuf>,
    /// The reports of all survivors, including this machine's. Name the same ones on every machine.
    #[arg(long, value_name = "FILE", num_args = 1..)]
    pub reports: Vec<PathBuf>,
    /// Show what may be lost, and change nothing.
    #[arg(long)]
    pub dry_run: bool,
    /// Do not ask. Without this flag and without a terminal, nothing is changed.
    #[arg(long)]
    pub yes: bool,
    /// Go on although some regions have no surviving replica: they start empty.
    #[arg(long)]
    pub discard_lost_regions: bool,
    /// Go on although that deletes sealed blocks which can still be read. Run `polyfs salvage` first.
    #[arg(long)]
    pub discard_salvageable: bool,
    #[command(flatten)]
    pub format: OutputFormat,
}

#[derive(clap::Args, Debug)]
#[command(
    after_help = "Each volume is copied to OUT/VOLUME/, from the freshest replica of each region. \
Whatever is missing is listed by path, and the exit code is then 1. Run it as root to keep owners."
)]
pub struct Salvage {
    /// The data directories of stopped nodes of one cluster; name all that are left. They are only read.
    #[arg(long, value_name = "DIR", required = true, num_args = 1..)]
    pub data: Vec<PathBuf>,
    /// Where to copy to: a new or empty directory.
    #[arg(long, value_name = "OUT")]
    pub to: PathBuf,
    /// Prefer the replicas that were set aside after a rollback.
    #[arg(long)]
    pub set_aside: bool,
    #[command(flatten)]
    pub format: OutputFormat,
}
