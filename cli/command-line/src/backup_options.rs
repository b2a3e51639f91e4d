//! The commands and flags of `polyfs backup`.

use std::ffi::OsString;
use std::path::PathBuf;
use std::time::Duration;

use clap::{ArgGroup, Args, Subcommand};
use polyfs_schema::schedule::Schedule;

use crate::backup_flags::{Bandwidth, Cycle, Exclusions, cycle};
use crate::policy_flags::PolicyFlags;
use crate::volume_options::{name, name_or_claim, names_or_claims};
use crate::{CommonOptions, schedule_options, units};

#[derive(Subcommand, Debug)]
pub enum BackupCommand {
    /// Back up a volume as it is now, also while it is in use. The first backup on a target sets its passphrase.
    Create(Create),
    /// Keep running, back up volumes regularly, remove expired backups, and verify the others.
    Schedule(ScheduleBackups),
    /// List the backups on a target, oldest first. Needs no cluster.
    List {
        #[command(flatten)]
        location: Location,
        /// List only the backups of this volume.
        #[arg(long, value_name = "NAME", value_parser = name_or_claim)]
        volume: Option<String>,
    },
    /// Check every byte that the backups need, and name the files that are lost. Needs no cluster.
    Verify(Verify),
    /// Remove backups, and delete the data that earlier runs found unused. Needs no cluster.
    Prune(Prune),
    /// Restore a backup to a new volume or a directory, or a whole stack. If it is interrupted, run it again to continue.
    Restore(Restore),
    /// Stop tracking the backups on a target: drop their status, and the snapshot kept for the next one.
    ///
    /// The backups themselves stay.
    #[command(allow_missing_positional = true)]
    Forget {
        /// The volume's name [default: all volumes].
        #[arg(value_parser = name_or_claim)]
        volume: Option<String>,
        /// The target, as `polyfs status` shows it.
        target: OsString,
        #[command(flatten)]
        common: CommonOptions,
    },
    /// List the files in a backup. Needs no cluster.
    ///
    /// Without PATH, --backup or --recursive, it lists the backups, as `list` does.
    Ls(Ls),
    /// Write a file from a backup, or a directory as tar, to standard output. Needs no cluster.
    Dump(Dump),
    /// Change the passphrase of all backups on a target. Needs no cluster.
    Passphrase(ChangePassphrase),
    /// Keep a backup, whatever the retention rules say. Needs no cluster.
    Pin(Pin),
    /// Let a pinned backup expire again. Needs no cluster.
    Unpin(Pin),
}

#[derive(Args, Debug)]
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
    /// The volume's name, or several such as db,wal, which are backed up at one instant.
    #[arg(value_parser = names_or_claims)]
    pub volume: String,
    #[command(flatten)]
    pub location: Location,
    /// Claim a target that another cluster wrote to, which can then no longer write there.
    #[arg(long)]
    pub take_over: bool,
    /// Read all data, instead of asking the cluster what has changed. Only new data is sent.
    #[arg(long)]
    pub read_all: bool,
    #[command(flatten)]
    pub exclude: Exclusions,
    #[command(flatten)]
    pub bandwidth: Bandwidth,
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
    #[command(flatten)]
    pub exclude: Exclusions,
    #[command(flatten)]
    pub bandwidth: Bandwidth,
    /// Download and check a share of the data in each period, so that all of it is verified in this time; or `off`.
    #[arg(long, value_name = "DURATION", default_value = "30d", value_parser = cycle)]
    pub verify_every: Cycle,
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
    #[command(flatten)]
    pub bandwidth: Bandwidth,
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
#[command(group = ArgGroup::new("destination").required(true).args(["to_volume", "to_dir", "all", "stack"]))]
#[command(
    mut_arg("replicas", |it| it.conflicts_with("to_dir")),
    mut_arg("disks", |it| it.conflicts_with("to_dir")),
    mut_arg("is_local", |it| it.conflicts_with("to_dir"))
)]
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
    #[arg(long, value_name = "PATH")]
    pub path: Vec<OsString>,
    /// Restore every volume under its own name, with its options. Nothing is overwritten.
    #[arg(long, conflicts_with_all = ["backup", "volume", "path"])]
    pub all: bool,
    /// Restore the volumes of a stack or Compose project to one instant: the newest, or that of --backup. They replace
    /// existing volumes, which can be brought back for a day.
    #[arg(long, value_name = "NAME", value_parser = name, conflicts_with_all = ["volume", "path"])]
    pub stack: Option<String>,
    #[command(flatten)]
    pub bandwidth: Bandwidth,
    #[command(flatten)]
    pub policy: PolicyFlags,
}

#[derive(Args, Debug)]
pub struct BackupChoice {
    /// The backup, from `polyfs backup list` [default: the newest].
    #[arg(long, value_name = "ID", value_parser = id)]
    pub backup: Option<String>,
    /// Use a backup of this volume [default: the only one].
    #[arg(long, value_name = "NAME", value_parser = name_or_claim)]
    pub volume: Option<String>,
}

#[derive(Args, Debug)]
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
pub struct Dump {
    #[command(flatten)]
    pub location: Location,
    /// A file or directory, given from the volume's root, which is /.
    pub path: OsString,
    #[command(flatten)]
    pub choice: BackupChoice,
    #[command(flatten)]
    pub bandwidth: Bandwidth,
}

#[derive(Args, Debug)]
pub struct ChangePassphrase {
    #[command(flatten)]
    pub location: Location,
    /// Read the new passphrase from the first line of this file, or of stdin for `-` [default: ask].
    #[arg(long, value_name = "FILE")]
    pub new_passphrase_file: Option<PathBuf>,
}

pub fn rules(text: &str) -> Result<Schedule, String> {
    match schedule_options::schedule(text)? {
        none if none.0.is_empty() => Err("write at least one rule, such as daily:7".into()),
        rules => Ok(rules),
    }
}

pub fn id(text: &str) -> Result<String, String> {
    let text = text.trim().to_ascii_lowercase();
    match text.len() == 12 && text.bytes().all(|it| it.is_ascii_hexdigit()) {
        true => Ok(text),
        false => Err("an ID has 12 hexadecimal digits; see `polyfs backup list TARGET`".into()),
    }
}
