//! The commands and flags of `polyfs backup`.

use std::ffi::OsString;
use std::path::PathBuf;
use std::time::Duration;

use clap::{ArgAction, ArgGroup, Args, Subcommand};
use polyfs_command_line::backup_options::{id, rules};
use polyfs_schema::schedule::Schedule;

use crate::backup_flags::{all_flag, bandwidth_flag, exclude_flag, verify_flag};
use crate::extra_flag::extra_flag;
use crate::volume_options::{name, name_or_claim};
use crate::{CommonOptions, units};

#[derive(Subcommand, Debug)]
pub enum BackupCommand {
    /// Back up a volume as it is now, also while it is in use. The first backup on a target sets its passphrase.
    #[command(args = [exclude_flag(), bandwidth_flag()])]
    Create(Create),
    /// Keep running, back up volumes regularly, remove expired backups, and verify the others.
    #[command(args = [exclude_flag(), bandwidth_flag(), verify_flag()])]
    Schedule(ScheduleBackups),
    /// List the backups on a target, oldest first. Needs no cluster.
    #[command(visible_alias = "ls")]
    List {
        #[command(flatten)]
        location: Location,
        /// List only the backups of this volume.
        #[arg(long, value_name = "NAME", value_parser = name_or_claim)]
        volume: Option<String>,
    },
    /// Check every byte that the backups need, and name the files that are lost. Needs no cluster.
    #[command(arg = bandwidth_flag())]
    Verify(Verify),
    /// Remove backups, and delete the data that earlier runs found unused. Needs no cluster.
    Prune(Prune),
    /// Restore a backup to a new volume or a directory. If it is interrupted, run it again to continue.
    #[command(arg = bandwidth_flag())]
    #[command(args = crate::policy_flags::flags().map(|it| it.conflicts_with("to_dir")))]
    Restore(Restore),
    /// Stop tracking a volume's backups on a target: drop their status, and the snapshot kept for the next one.
    ///
    /// The backups themselves stay.
    Forget {
        /// The volume's name.
        #[arg(value_parser = name_or_claim)]
        volume: String,
        /// The target, as `polyfs status` shows it.
        target: OsString,
        #[command(flatten)]
        common: CommonOptions,
    },
}

#[derive(Args, Debug)]
#[non_exhaustive]
pub struct Pin {
    #[command(flatten)]
    pub location: Location,
    /// The backup, from `polyfs backup list`.
    #[arg(value_parser = id, required_unless_present = "backup")]
    pub id: Option<String>,
    /// The same, written as for the other commands.
    #[arg(long, value_name = "ID", value_parser = id, conflicts_with = "id")]
    pub backup: Option<String>,
}

#[derive(Args, Debug)]
pub struct Location {
    /// A directory, sftp://USER@HOST/PATH or s3://BUCKET/PREFIX.
    pub target: OsString,
    /// Read the passphrase from the first line of this file, or of stdin for `-` [default: ask].
    #[arg(long, value_name = "FILE")]
    pub passphrase_file: Option<PathBuf>,
    #[command(flatten)]
    pub common: CommonOptions,
}

#[derive(Args, Debug)]
pub struct Create {
    /// The volume's name.
    #[arg(value_parser = name_or_claim)]
    pub volume: String,
    #[command(flatten)]
    pub location: Location,
    /// Claim a target that another cluster wrote to, which can then no longer write there.
    #[arg(long)]
    pub take_over: bool,
    /// Read all data, instead of asking the cluster what has changed. Only new data is sent.
    #[arg(long)]
    pub read_all: bool,
}

#[derive(Args, Debug)]
pub struct ScheduleBackups {
    #[command(flatten)]
    pub location: Location,
    /// How many backups to keep, such as hourly:24,daily:7. The shortest interval is the time between backups.
    #[arg(long, value_name = "RULES", value_parser = rules)]
    pub keep: Schedule,
    /// Back up only these volumes [default: all, also those that are created later].
    #[arg(long, value_name = "NAME", value_delimiter = ',', value_parser = name_or_claim)]
    pub volume: Vec<String>,
    /// Make the backups that are due, and exit.
    #[arg(long)]
    pub once: bool,
    #[command(flatten)]
    pub grace: Grace,
}

#[derive(Args, Debug)]
pub struct Grace {
    /// How long unused data stays, so that a restore of a removed backup can finish.
    #[arg(long, value_name = "DURATION", default_value = "24h", value_parser = units::duration)]
    pub grace: Duration,
}

#[derive(Args, Debug)]
pub struct Verify {
    #[command(flatten)]
    pub location: Location,
    /// Check only this backup.
    #[arg(long, value_name = "ID", value_parser = id)]
    pub backup: Option<String>,
    /// Mark bad packs, so that the next backup stores their data again, and replace whatever has a second copy.
    #[arg(long)]
    pub repair: bool,
}

#[derive(Args, Debug)]
pub struct Prune {
    #[command(flatten)]
    pub location: Location,
    /// Keep only the newest backup of so many periods, such as hourly:24,daily:7 [default: keep all].
    #[arg(long, value_name = "RULES", value_parser = rules)]
    pub keep: Option<Schedule>,
    /// Keep the newest N backups of each volume, besides those of --keep.
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u32).range(1..))]
    pub keep_last: Option<u32>,
    /// Apply --keep and --keep-last only to these volumes.
    #[arg(long, value_name = "NAME", value_delimiter = ',', value_parser = name_or_claim)]
    pub volume: Vec<String>,
    /// Remove these backups, even a volume's newest.
    #[arg(long, value_name = "ID", value_delimiter = ',', value_parser = id)]
    pub backup: Vec<String>,
    #[command(flatten)]
    pub grace: Grace,
    /// Show what would be removed, and change nothing.
    #[arg(long)]
    pub dry_run: bool,
}

#[derive(Args, Debug)]
#[command(group = ArgGroup::new("destination").required(true).args(["to_volume", "to_dir", "all"]), arg = all_flag())]
pub struct Restore {
    #[command(flatten)]
    pub location: Location,
    /// The backup, from `polyfs backup list` [default: the newest].
    #[arg(long, value_name = "ID", value_parser = id)]
    pub backup: Option<String>,
    /// Restore a backup of this volume [default: the one that --to-volume names, or the only one].
    #[arg(long, value_name = "NAME", value_parser = name_or_claim)]
    pub volume: Option<String>,
    /// Create this volume, with the options of the original. It appears only when it is complete.
    #[arg(long, value_name = "NAME", value_parser = name)]
    pub to_volume: Option<String>,
    /// Write to this new or empty directory. Needs no cluster.
    #[arg(long, value_name = "DIR")]
    pub to_dir: Option<PathBuf>,
    /// Restore only this file or directory, given from the volume's root. It keeps that path in the destination. May be
    /// repeated.
    #[arg(long, value_name = "PATH", action = ArgAction::Append)]
    pub path: Option<OsString>,
}

/// Every `--path` of a restore. [`Restore::path`] has only the first.
#[derive(Clone, Debug, Default)]
#[non_exhaustive]
pub struct RestorePaths(pub Vec<OsString>);

extra_flag!(RestorePaths, |matches| {
    let paths = matches.try_get_many::<OsString>("path").ok().flatten();
    Self(paths.into_iter().flatten().cloned().collect())
});

#[derive(Args, Debug)]
#[non_exhaustive]
pub struct BackupChoice {
    /// The backup, from `polyfs backup list` [default: the newest].
    #[arg(long, value_name = "ID", value_parser = id)]
    pub backup: Option<String>,
    /// Use a backup of this volume [default: the only one].
    #[arg(long, value_name = "NAME", value_parser = name_or_claim)]
    pub volume: Option<String>,
}

#[derive(Args, Debug)]
#[non_exhaustive]
pub struct Ls {
    #[command(flatten)]
    pub location: Location,
    /// A directory or file, given from the volume's root, which is /.
    pub path: Option<OsString>,
    #[command(flatten)]
    pub choice: BackupChoice,
    /// Include the content of subdirectories.
    #[arg(long, short = 'R', short_alias = 'r')]
    pub recursive: bool,
}

#[derive(Args, Debug)]
#[non_exhaustive]
pub struct Dump {
    #[command(flatten)]
    pub location: Location,
    /// A file or directory, given from the volume's root, which is /.
    pub path: OsString,
    #[command(flatten)]
    pub choice: BackupChoice,
}

#[derive(Args, Debug)]
#[non_exhaustive]
pub struct ChangePassphrase {
    #[command(flatten)]
    pub location: Location,
    /// Read the new passphrase from the first line of this file, or of stdin for `-` [default: ask].
    #[arg(long, value_name = "FILE")]
    pub new_passphrase_file: Option<PathBuf>,
}
