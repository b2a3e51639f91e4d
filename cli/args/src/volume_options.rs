//! The arguments of `polyfs volume` and `polyfs mount --volume`.

use std::path::PathBuf;

use clap::builder::BoolishValueParser;
use clap::{Args, Subcommand};
pub use polyfs_command_line::volume_options::{
    ErasureAfter, Limit, MetadataMode, bare_name, is_unlimited, name, snapshot_name,
};
pub(crate) use polyfs_command_line::volume_options::{
    any_source, name_or_claim, name_or_label, source, subdir,
};
use polyfs_command_line::volume_options::{erasure_after, files, id, mode, size, without_claims};
use polyfs_master::volume::DEFAULT_NAME;
use polyfs_schema::schedule::Schedule;
use polyfs_schema::volume::{Quota, Setting, VolumeOptions};

use super::{policy_flags, snapshot_dir, snapshot_limit};
use crate::CommonOptions;
use crate::transfer_options::{Export, Import};

#[derive(Subcommand, Debug)]
pub enum VolumeCommand {
    /// Create a volume. Succeeds if it already exists with the given options.
    #[command(arg = snapshot_limit::flag(), arg = snapshot_dir::flag(), args = policy_flags::flags())]
    #[command(mut_args = without_claims)]
    Create(Create),
    /// Create a writable copy of a volume or snapshot that shares its file data.
    #[command(arg = snapshot_limit::flag(), arg = snapshot_dir::flag(), args = policy_flags::flags())]
    Clone(CloneVolume),
    /// Create a volume from a directory or a tar archive. It appears only when it is complete.
    #[command(arg = snapshot_limit::flag(), arg = snapshot_dir::flag(), args = policy_flags::flags())]
    #[command(mut_args = without_claims)]
    Import(Import),
    /// Copy a snapshot of a volume to a directory or a tar archive, also while the volume is in use.
    Export(Export),
    /// List the volumes with their usage, quotas and mounts.
    #[command(visible_alias = "ls")]
    List {
        /// Include removed volumes.
        #[arg(long, short)]
        all: bool,
        #[command(flatten)]
        common: CommonOptions,
    },
    /// Show one volume's usage, options and mounts.
    Show {
        #[command(flatten)]
        target: Target,
    },
    /// Change a volume's quota, policy, metadata mode, exclusivity, erasure coding, or the schedule, limit or visibility of its snapshots, also while it is mounted.
    #[command(arg = snapshot_limit::flag(), arg = snapshot_dir::flag(), args = policy_flags::flags())]
    Set {
        #[command(flatten)]
        target: Target,
        #[command(flatten)]
        limits: Limits,
        #[command(flatten)]
        modes: Modes,
    },
    /// Remove an unmounted volume. It can be restored for 24 hours; then its data is deleted.
    #[command(visible_aliases = ["rm", "delete"])]
    Remove {
        #[command(flatten)]
        target: Target,
        /// Delete the data now. This cannot be undone.
        #[arg(long)]
        now: bool,
    },
    /// Bring back the volume that was last removed under a name.
    Restore {
        #[command(flatten)]
        target: Target,
        /// Restore it under this name.
        #[arg(long = "as", value_name = "NAME", value_parser = name)]
        new_name: Option<String>,
    },
}

/// The volume that a command applies to.
#[derive(Args, Debug)]
pub struct Target {
    /// The volume's name: letters, digits, '_', '.' and '-'. Or its Kubernetes claim, as NAMESPACE/CLAIM. A removed one can also be named as `list --all` shows it.
    #[arg(value_parser = name_or_label)]
    pub name: String,
    #[command(flatten)]
    pub common: CommonOptions,
}

/// `polyfs volume create`.
#[derive(Args, Debug)]
pub struct Create {
    #[command(flatten)]
    pub target: Target,
    #[command(flatten)]
    limits: Limits,
    #[command(flatten)]
    pub modes: Modes,
    /// The numeric owner of the root directory [default: the user who runs this command].
    #[arg(long, allow_hyphen_values = true, value_parser = id)]
    uid: Option<u32>,
    /// The numeric group of the root directory [default: that user's group].
    #[arg(long, allow_hyphen_values = true, value_parser = id)]
    gid: Option<u32>,
    /// The permissions of the root directory, such as 750, 1777 or u=rwx,g=rx [default: 755].
    #[arg(long, allow_hyphen_values = true, value_parser = mode)]
    mode: Option<u16>,
}

impl Create {
    pub fn options(&self) -> VolumeOptions {
        VolumeOptions {
            size: self.limits.size.and_then(|limit| limit.0),
            files: self.limits.files.and_then(|limit| limit.0),
            uid: self.uid,
            gid: self.gid,
            mode: self.mode,
        }
    }
}

/// `polyfs volume clone`.
#[derive(Args, Debug)]
pub struct CloneVolume {
    /// The volume as it is now, or one of its snapshots.
    #[arg(value_name = "VOLUME[@SNAPSHOT]", value_parser = any_source)]
    pub source: (String, Option<String>),
    /// The name of the clone. Its options default to those of the source.
    #[arg(value_parser = name)]
    pub name: String,
    /// Clone this snapshot of the volume.
    #[arg(long, value_parser = snapshot_name)]
    pub snapshot: Option<String>,
    #[command(flatten)]
    pub limits: Limits,
    #[command(flatten)]
    pub modes: Modes,
    #[command(flatten)]
    pub common: CommonOptions,
}

/// The quota flags.
#[derive(Args, Debug)]
pub struct Limits {
    /// Limit the space that files use, before replication: such as 10G, 1.5TiB or `none`.
    #[arg(long, allow_hyphen_values = true, value_parser = size)]
    pub size: Option<Limit>,
    /// Limit the number of files, directories and symlinks: such as 5000, 100k, 2M or `none`.
    #[arg(long, value_name = "N", allow_hyphen_values = true, value_parser = files)]
    pub files: Option<Limit>,
}

impl Limits {
    /// `quota` with the limits that were given.
    pub fn over(&self, quota: Quota) -> Quota {
        Quota {
            bytes: self.size.map_or(quota.bytes, |limit| limit.0),
            files: self.files.map_or(quota.files, |limit| limit.0),
        }
    }
}

/// The flags for a volume's settings.
#[derive(Args, Debug)]
pub struct Modes {
    /// When creates, renames, deletes and attribute changes become durable. A new volume follows the cluster's
    /// default_metadata, unless it is exclusive and so deferred.
    #[arg(long, value_name = "MODE", ignore_case = true)]
    pub metadata: Option<MetadataMode>,
    /// Admit only one writable mount at a time, as a database needs. `--exclusive=false` shares the volume again.
    #[arg(long, value_name = "BOOL", num_args = 0..=1, require_equals = true, default_missing_value = "true", hide_possible_values = true, value_parser = BoolishValueParser::new())]
    pub exclusive: Option<bool>,
    /// Take snapshots regularly and keep so many: such as 15m:4, hourly:24,daily:7 or `none`.
    #[arg(long, value_name = "RULES", value_parser = super::schedule_options::schedule)]
    pub schedule: Option<Schedule>,
    /// Erasure-code data that has not been written for this long: such as 1h, 7d or `off`. Needs at least 4 nodes.
    #[arg(long, value_name = "DURATION", allow_hyphen_values = true, value_parser = erasure_after)]
    pub erasure_after: Option<ErasureAfter>,
}

impl Modes {
    pub fn choices(&self) -> Vec<(Setting, bool)> {
        let metadata = self
            .metadata
            .map(|mode| (Setting::DeferredMetadata, mode == MetadataMode::Deferred));
        let exclusive = self.exclusive.map(|is_on| (Setting::Exclusive, is_on));
        metadata.into_iter().chain(exclusive).collect()
    }
}

/// Which directory tree `polyfs mount` shows.
#[derive(Clone, Debug)]
pub struct MountTree {
    /// The volume to mount; `None` for the token's volume, or else `default`.
    pub volume: Option<String>,
    /// The snapshot to mount instead of the volume's present state.
    pub snapshot: Option<String>,
    /// The directory of the volume that becomes the mount's root.
    pub subdir: Option<PathBuf>,
}

impl MountTree {
    pub fn volume(&self) -> &str {
        self.volume.as_deref().unwrap_or(DEFAULT_NAME)
    }
}
