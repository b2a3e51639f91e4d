//! The arguments of `polyfs snapshot`.

use clap::Subcommand;

use super::volume_options::name_or_label;
use crate::CommonOptions;

#[derive(Subcommand, Debug)]
pub enum SnapshotCommand {
    /// Take a snapshot of a volume, also while it is in use.
    Create(SnapshotTarget),
    /// List the snapshots of one volume or of all, oldest first.
    #[command(visible_alias = "ls")]
    List {
        /// The volume [default: all volumes].
        #[arg(value_parser = name_or_label)]
        volume: Option<String>,
        #[command(flatten)]
        common: CommonOptions,
    },
    /// Delete a snapshot. Its clones are not affected.
    #[command(visible_aliases = ["rm", "delete"])]
    Remove(SnapshotTarget),
    /// Return an unmounted volume to a snapshot. Its present state is kept under another name.
    Restore(SnapshotTarget),
    /// Have the cluster take snapshots regularly and remove the oldest, or show such schedules.
    Schedule(super::schedule_options::ScheduleOptions),
}

/// The snapshot that a command applies to.
#[derive(Debug)]
pub struct SnapshotTarget {
    /// The volume's name, or several with commas between them.
    pub volume: String,
    /// The snapshot's name.
    pub name: String,
    pub common: CommonOptions,
}
