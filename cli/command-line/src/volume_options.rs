//! The arguments of `polyfs volume` and `polyfs mount --volume`, and the parsers for volume options.

use std::path::{Component, PathBuf};
use std::time::Duration;

use clap::builder::BoolishValueParser;
use clap::{Arg, Args, Subcommand, ValueEnum};
use polyfs_master::volume::DEFAULT_NAME;
use polyfs_schema::attr::MODE_ALL;
use polyfs_schema::pool::{Policy, Replicas};
use polyfs_schema::schedule::Schedule;
use polyfs_schema::snapshot::GROUP_MAX;
use polyfs_schema::snapshot::SnapshotError;
use polyfs_schema::volume::claim::is_claim_name;
use polyfs_schema::volume::{
    MountTimeout, Quota, Setting, SettingChoices, VolumeOptions, check_name,
};

use super::{mount_options, units};
use crate::CommonOptions;
use crate::policy_flags::PolicyFlags;
use crate::snapshot_flags::SnapshotFlags;
use crate::transfer_options::{CopyVolume, Export, Import};

/// A smaller quota is almost certainly a number without its unit.
const SIZE_MIN: u64 = 8 << 10;

#[derive(Subcommand, Debug)]
pub enum VolumeCommand {
    /// Create a volume. Succeeds if it already exists with the given options.
    #[command(mut_args = without_claims)]
    Create(Create),
    /// Create a writable copy of a volume or snapshot that shares its file data.
    Clone(CloneVolume),
    /// Create a volume from a directory or a tar archive. It appears only when it is complete.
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
    /// Change a volume's quota, policy, metadata mode, exclusivity, timeout, erasure coding, or the schedule, limit or visibility of its snapshots, also while it is mounted.
    Set {
        #[command(flatten)]
        target: Target,
        #[command(flatten)]
        limits: Limits,
        #[command(flatten)]
        modes: Modes,
        #[command(flatten)]
        snapshots: SnapshotFlags,
        #[command(flatten)]
        policy: PolicyFlags,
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
    /// Copy a volume's files and options into a policy: --replicas, --disks or --local.
    Copy(CopyVolume),
    /// Give an unmounted volume another name. It keeps its files, options and snapshots.
    #[command(visible_alias = "mv")]
    Rename(Rename),
    /// Stop waiting for a volume's unreachable mounts, so that it can be removed, renamed, restored or replaced. They may lose their unsynced writes.
    Release {
        #[command(flatten)]
        target: Target,
    },
}

impl VolumeCommand {
    /// The snapshot flags that were given.
    pub fn snapshot_flags(&self) -> SnapshotFlags {
        match self {
            Self::Create(create) | Self::Import(Import { create, .. }) => create.snapshots,
            Self::Clone(CloneVolume { snapshots, .. }) | Self::Set { snapshots, .. } => *snapshots,
            _ => SnapshotFlags::default(),
        }
    }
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
    #[command(flatten)]
    pub snapshots: SnapshotFlags,
    #[command(flatten)]
    pub policy: PolicyFlags,
}

impl Create {
    /// The new volume's policy, or `None` for the master's choice: an exclusive volume is local if it can have a pool.
    pub fn initial_policy(&self) -> Option<Policy> {
        let is_exclusive = self.modes.exclusive() == Some(true);
        let is_local = is_exclusive || self.modes.preset.is_some();
        let local = Policy::new(Replicas::Default, None, true);
        (self.policy.for_new(is_local)).or((is_local && !is_exclusive).then_some(local))
    }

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

/// `polyfs volume rename`.
#[derive(Args, Debug)]
pub struct Rename {
    #[command(flatten)]
    pub target: Target,
    /// Its new name.
    #[arg(value_name = "NEW", value_parser = name)]
    pub new_name: String,
    /// Rename it although a Docker service or Kubernetes needs the old name.
    #[arg(long)]
    pub force: bool,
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
    #[command(flatten)]
    pub snapshots: SnapshotFlags,
    #[command(flatten)]
    pub policy: PolicyFlags,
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
#[derive(Args, Debug, Default, PartialEq)]
pub struct Modes {
    /// Choose the options that suit a kind of program. Other flags override them.
    #[arg(long = "for", value_name = "USE", ignore_case = true)]
    pub preset: Option<Preset>,
    /// When creates, renames, deletes and attribute changes become durable. A new volume follows the cluster's
    /// default_metadata, unless it is exclusive and so deferred.
    #[arg(long, value_name = "MODE", ignore_case = true)]
    pub metadata: Option<MetadataMode>,
    /// Admit only one writable mount at a time, as a database needs. `--exclusive=false` shares the volume again, and makes its
    /// metadata durable unless --metadata is given.
    #[arg(long, value_name = "BOOL", num_args = 0..=1, require_equals = true, default_missing_value = "true", hide_possible_values = true, value_parser = BoolishValueParser::new())]
    exclusive: Option<bool>,
    /// Fail system calls with EIO after this long without progress: such as 5min, `never`, or `default`, which is never.
    /// A mount's own --timeout overrides it.
    #[arg(long, value_name = "DURATION|never", allow_hyphen_values = true, value_parser = timeout)]
    timeout: Option<MountTimeout>,
    /// Every mount raises inotify events for the changes of the others, unless this is `--notify=false`.
    #[arg(long, value_name = "BOOL", num_args = 0..=1, require_equals = true, default_missing_value = "true", hide_possible_values = true, value_parser = BoolishValueParser::new())]
    notify: Option<bool>,
    /// Take snapshots regularly and keep so many: such as 15m:4, hourly:24,daily:7 or `none`.
    #[arg(long, value_name = "RULES", value_parser = super::schedule_options::schedule)]
    pub schedule: Option<Schedule>,
    /// Erasure-code data that has not been written for this long: such as 1h, 7d or `off`. Needs at least 4 nodes.
    #[arg(long, value_name = "DURATION", allow_hyphen_values = true, value_parser = erasure_after)]
    pub erasure_after: Option<ErasureAfter>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub enum Preset {
    /// One writer, which has a local copy and waits through outages: --exclusive --local --timeout never.
    Database,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub enum MetadataMode {
    /// Before the call returns.
    Durable,
    /// In order, and at the latest at an fsync, as on ext4. Faster for small files, but a crashed or partitioned machine loses
    /// its last changes and blocks their directories for 10 s.
    Deferred,
    /// In order, just after the call returns, which it does once all replicas have the change in memory. Faster on slow disks,
    /// and no single failure loses a change.
    Replicated,
}

impl MetadataMode {
    /// The settings that choose this mode.
    pub fn switches(self) -> [(Setting, bool); 2] {
        [
            (Setting::DeferredMetadata, self == Self::Deferred),
            (Setting::ReplicatedMetadata, self == Self::Replicated),
        ]
    }
}

impl Modes {
    /// Whether the flags, or the preset, make the volume exclusive or shared.
    pub fn exclusive(&self) -> Option<bool> {
        self.exclusive.or(self.preset.map(|Preset::Database| true))
    }

    /// The flags of a policy, with the preset's in place of those that are missing.
    pub fn policy(&self, typed: &PolicyFlags) -> PolicyFlags {
        match self.preset {
            Some(Preset::Database) => typed.or_local(),
            None => typed.clone(),
        }
    }

    /// The settings that these flags and `snapshots` choose.
    pub fn choices(&self, snapshots: SnapshotFlags) -> SettingChoices {
        let metadata = self.metadata.into_iter().flat_map(MetadataMode::switches);
        let exclusive = self.exclusive().map(|is_on| (Setting::Exclusive, is_on));
        let notify = self.notify.map(|is_on| (Setting::Notify, is_on));
        let no_notify = self.notify.map(|is_on| (Setting::NoNotify, !is_on));
        let switches = snapshots.added_to(
            metadata
                .chain([exclusive, notify, no_notify].into_iter().flatten())
                .collect(),
        );
        let preset = self.preset.map(|Preset::Database| MountTimeout::NEVER);
        SettingChoices::new(&switches, self.timeout.or(preset))
    }
}

/// An erasure policy that was typed; `None` is off.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ErasureAfter(pub Option<Duration>);

/// A limit that was typed; `None` is unlimited.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Limit(pub Option<u64>);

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

pub fn name(text: &str) -> Result<String, String> {
    check_name(text)
        .map(|()| text.into())
        .map_err(|error| error.to_string())
}

pub fn snapshot_name(text: &str) -> Result<String, String> {
    name(text).map_err(|_| SnapshotError::InvalidName.to_string())
}

pub fn source(text: &str) -> Result<(String, Option<String>), String> {
    match text.split_once('@') {
        Some((volume, snapshot)) => Ok((name(volume)?, Some(snapshot_name(snapshot)?))),
        None => Ok((name(text)?, None)),
    }
}

/// The name in a removed volume's label.
pub fn bare_name(text: &str) -> &str {
    text.split_once("+removed-").map_or(text, |(name, _)| name)
}

/// An existing volume, by its name or as `NAMESPACE/CLAIM`.
pub fn name_or_claim(text: &str) -> Result<String, String> {
    match is_claim_name(text) {
        true => Ok(text.into()),
        false => name(text),
    }
}

/// One or more of those, separated by commas.
pub fn names_or_claims(text: &str) -> Result<String, String> {
    let names: Vec<_> = text
        .split(',')
        .map(name_or_claim)
        .collect::<Result<_, _>>()?;
    match (1..names.len()).find(|index| names[..*index].contains(&names[*index])) {
        Some(index) => Err(format!("{} is named twice", names[index])),
        None if names.len() > GROUP_MAX => Err(format!("name at most {GROUP_MAX} volumes")),
        None => Ok(text.into()),
    }
}

/// [`any_source`], or several volumes as for [`names_or_claims`].
pub fn any_sources(text: &str) -> Result<(String, Option<String>), String> {
    match text.split_once('@') {
        _ if !text.contains(',') => any_source(text),
        Some((volumes, snapshot)) => {
            Ok((names_or_claims(volumes)?, Some(snapshot_name(snapshot)?)))
        }
        None => Ok((names_or_claims(text)?, None)),
    }
}

/// As [`name_or_claim`], or the label of a removed volume.
pub fn name_or_label(text: &str) -> Result<String, String> {
    name_or_claim(bare_name(text)).map(|_| text.into())
}

/// [`source`] with a volume that [`name_or_label`] accepts.
pub fn any_source(text: &str) -> Result<(String, Option<String>), String> {
    match text.split_once('@') {
        Some((volume, snapshot)) => Ok((name_or_label(volume)?, Some(snapshot_name(snapshot)?))),
        None => Ok((name_or_claim(text)?, None)),
    }
}

/// Restricts the [`Target`] of a command that creates it.
pub fn without_claims(argument: Arg) -> Arg {
    match argument.get_id() == "name" {
        true => argument
            .value_parser(name)
            .help("The volume's name: letters, digits, '_', '.' and '-'"),
        false => argument,
    }
}

pub fn subdir(path: PathBuf) -> Result<PathBuf, String> {
    match path.components().any(|part| part == Component::ParentDir) {
        true => Err("write a path from the volume's root, without `..`".into()),
        false => Ok(path),
    }
}

pub fn is_unlimited(text: &str) -> bool {
    ["none", "unlimited", "off"]
        .iter()
        .any(|word| text.trim().eq_ignore_ascii_case(word))
}

pub fn size(text: &str) -> Result<Limit, String> {
    if is_unlimited(text) {
        return Ok(Limit(None));
    }
    match units::size(text)? {
        ..SIZE_MIN => Err(
            "the smallest quota is 8KiB; write a size such as 10G, or `none` for no limit".into(),
        ),
        bytes => Ok(Limit(Some(bytes))),
    }
}

pub fn files(text: &str) -> Result<Limit, String> {
    if is_unlimited(text) {
        return Ok(Limit(None));
    }
    let has_multiplier = text.trim().ends_with(['k', 'K', 'm', 'M', 'g', 'G']);
    match if has_multiplier {
        units::size(text)
    } else {
        units::count(text)
    } {
        Ok(count @ 1..) => Ok(Limit(Some(count))),
        _ => Err("write a positive number such as 5000, 100k or 2M, or `none` for no limit".into()),
    }
}

pub fn erasure_after(text: &str) -> Result<ErasureAfter, String> {
    if is_unlimited(text) || text.trim().eq_ignore_ascii_case("never") {
        return Ok(ErasureAfter(None));
    }
    // Someone who means days or months would otherwise seal data that is in use.
    if text
        .trim()
        .ends_with(|last: char| last.is_ascii_digit() || last == 'M')
    {
        return Err(
            "the unit is missing or ambiguous; write a duration such as 30m or 7d, or `off`".into(),
        );
    }
    match units::duration(text)?.as_secs() {
        0 => Err("the shortest time is 1s; write a duration such as 7d, or `off`".into()),
        seconds => Ok(ErasureAfter(Some(Duration::from_secs(seconds)))),
    }
}

fn timeout(text: &str) -> Result<MountTimeout, String> {
    if text.trim().eq_ignore_ascii_case("default") {
        return Ok(MountTimeout::DEFAULT);
    }
    match mount_options::parse(text)?.0 {
        Some(limit) => MountTimeout::after(limit).ok_or("it is too long; write `never`".into()),
        None => Ok(MountTimeout::NEVER),
    }
}

/// Names are refused: they mean different IDs on different hosts and inside containers.
pub fn id(text: &str) -> Result<u32, String> {
    let id = text.trim().parse().ok().filter(|id| *id != u32::MAX);
    id.ok_or_else(|| "write a numeric ID from 0 to 4294967294; `id NAME` shows it".into())
}

/// Octal, as `ls` shows it, or as chmod's assignments.
pub fn mode(text: &str) -> Result<u16, String> {
    let text = text.trim();
    let octal = u16::from_str_radix(text.strip_prefix("0o").unwrap_or(text), 8).ok();
    let mode = octal
        .or_else(|| listed_mode(text))
        .or_else(|| assigned_mode(text));
    mode.filter(|mode| *mode <= MODE_ALL).ok_or_else(|| {
        "write an octal mode up to 7777, such as 750 (quoted in YAML), or u=rwx,g=rx".into()
    })
}

fn listed_mode(text: &str) -> Option<u16> {
    let letters = Some(text.strip_prefix('d').unwrap_or(text)).filter(|it| it.len() == 9)?;
    letters
        .chars()
        .zip("rwx".chars().cycle())
        .try_fold(0, |mode, (letter, set)| {
            (letter == set || letter == '-').then(|| mode << 1 | u16::from(letter == set))
        })
}

fn assigned_mode(text: &str) -> Option<u16> {
    let bits = |letters: &str, known: &str, masks: &[u16]| {
        letters
            .chars()
            .try_fold(0, |bits, letter| Some(bits | masks[known.find(letter)?]))
    };
    text.split(',').try_fold(0, |mode: u16, clause| {
        let (who, what) = clause.split_once('=').filter(|(who, _)| !who.is_empty())?;
        let who: u16 = bits(who, "ugoa", &[0o4700, 0o2070, 0o1007, 0o7777])?;
        let what: u16 = bits(
            what,
            "rwxXst",
            &[0o444, 0o222, 0o111, 0o111, 0o6000, 0o1000],
        )?;
        Some((mode & !who) | (who & what))
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn options_are_accepted_as_people_type_them() {
        for text in [
            "750",
            "0750",
            "0o750",
            " 750 ",
            "rwxr-x---",
            "drwxr-x---",
            "u=rwx,g=rx",
            "a=rx,u=rwx,o=",
        ] {
            assert_eq!(mode(text), Ok(0o750), "{text}");
        }
        assert_eq!(mode("a=rwxt"), Ok(0o1777));
        assert_eq!(size("None"), Ok(Limit(None)));
        assert_eq!(size("1.5 gb"), Ok(Limit(Some(1_500_000_000))));
        assert_eq!(erasure_after(" Off"), Ok(ErasureAfter(None)));
        assert_eq!(
            erasure_after("1.5 hours").unwrap().0,
            Some(Duration::from_secs(5400))
        );
        assert_eq!(files("100k"), Ok(Limit(Some(100_000))));
    }

    #[test]
    fn typed_flags_override_the_preset() {
        for (flags, is_exclusive, is_local, timeout) in [
            ("", true, None, "never"),
            ("--timeout 5min", true, None, "300s"),
            (
                "--timeout default --replicas 5",
                true,
                Some(true),
                "default",
            ),
            ("--local=false", true, Some(false), "never"),
            ("--exclusive=false", false, Some(true), "never"),
        ] {
            let line = format!("volume create db {flags} --for Database").replace("  ", " ");
            let create =
                crate::parsed!(line, crate::Command::Volume(VolumeCommand::Create(it)) => it)
                    .unwrap();
            let settings = (create.modes.choices(create.snapshots)).over(Default::default());
            assert_eq!(settings.has(Setting::Exclusive), is_exclusive, "{flags}");
            assert_eq!(create.initial_policy().map(|it| it.is_local), is_local);
            assert_eq!(settings.timeout().to_string(), timeout);
        }
    }

    #[test]
    fn a_mounts_configuration_file_sets_no_timeout_of_a_volume() {
        use clap::CommandFactory as _;
        let flags = |line: &str| {
            let typed = Vec::from_iter(line.split(' ').map(Into::into));
            let (file, tree) = (PathBuf::from("file"), crate::Invocation::command());
            crate::configuration::flags_of_text(&file, "timeout = \"5s\"", &tree, &typed).unwrap()
        };
        assert_eq!(flags("polyfs mount /m").len(), 1);
        for verb in ["create a", "set a", "clone a b", "import a dir"] {
            assert!(flags(&format!("polyfs volume {verb}")).is_empty(), "{verb}");
        }
    }

    #[test]
    fn a_claim_names_only_an_existing_volume() {
        for (line, is_valid) in [
            ("volume show shop/db", true),
            ("volume clone shop/db@s new", true),
            ("snapshot rm db+removed-7@csi.s", true),
            ("backup restore t --volume shop/db --to-volume new", true),
            ("volume show shop/db/x", false),
            ("volume create shop/db", false),
            ("volume import shop/db dir", false),
            ("volume clone db shop/db", false),
            ("backup restore t --to-volume shop/db", false),
        ] {
            assert_eq!(
                crate::parse_line(&format!("polyfs {line}")).is_ok(),
                is_valid,
                "{line}"
            );
        }
    }

    #[test]
    fn a_bad_option_is_named_in_the_error() {
        for (flag, values) in [
            ("--size", &["", "0", "10", "-1G", "big", "99EB"][..]),
            ("--files", &["0", "-1", "1.5", "10MB", "k"]),
            ("--uid", &["", "-1", "4294967295", "postgres"]),
            ("--mode", &["", "888", "17777", "rwx", "g+w", "u=é"]),
            ("--metadata", &["", "async", "true"]),
            (
                "--erasure-after",
                &["", "0", "7", "1M", "500ms", "-1h", "on", "999y"],
            ),
            ("--timeout", &["", "0", "500ms", "-1s", "soon", "999y"]),
            ("--for", &["", "db", "true"]),
            ("--sise", &["10G"]),
        ] {
            for value in values {
                let words = ["polyfs", "volume", "create", "v", flag, value];
                let error = crate::parse(words.map(Into::into).into()).expect_err(value);
                assert!(error.to_string().contains(flag), "{error}");
            }
        }
    }
}
