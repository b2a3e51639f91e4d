//! `--replicas`, `--disks` and `--local` of the commands that create or change a volume, and `--tag` of nodes.

use clap::Args;
use clap::builder::BoolishValueParser;
use polyfs_schema::placement::{PolicyError, VOTERS_MAX, check_tag};
use polyfs_schema::pool::{Policy, Replicas};

/// `None` is any disk. The alias keeps clap from taking the value to be optional.
type DiskTag = Option<String>;

/// The parts of a policy that were given.
#[derive(Args, Clone, Debug, Default, PartialEq, Eq)]
pub struct PolicyFlags {
    /// Keep 1, 3, 5 or 7 copies of the file data; `all` for one on every node, or `default` for the cluster's setting.
    #[arg(long, value_name = "N", allow_negative_numbers = true, value_parser = replicas)]
    replicas: Option<Replicas>,
    /// Store the file data only on nodes with this tag, such as ssd or hdd; or `any`.
    #[arg(long, value_name = "TAG", value_parser = disks)]
    disks: Option<DiskTag>,
    /// Keep a copy of the file data on the writer's machine. It is on for a new exclusive volume; `--local=false` turns
    /// it off.
    #[arg(long = "local", value_name = "BOOL", num_args = 0..=1, require_equals = true, default_missing_value = "true", hide_possible_values = true, value_parser = BoolishValueParser::new())]
    is_local: Option<bool>,
}

impl PolicyFlags {
    pub fn is_empty(&self) -> bool {
        *self == Self::default()
    }

    /// These flags, and `--local` unless it was given.
    pub(crate) fn or_local(&self) -> Self {
        Self {
            is_local: self.is_local.or(Some(true)),
            ..self.clone()
        }
    }

    /// `base` with the parts that were given.
    pub fn over(&self, base: Policy) -> Policy {
        Policy::new(
            self.replicas.unwrap_or(base.replicas),
            self.disks.clone().unwrap_or(base.disks),
            self.is_local.unwrap_or(base.is_local),
        )
    }

    /// The new policy, if the flags change `current`. A volume without a policy behaves as one with the default.
    pub fn change(&self, current: Option<Policy>) -> Option<Policy> {
        let current = current.unwrap_or_default();
        Some(self.over(current.clone())).filter(|new| *new != current)
    }

    /// The policy of a new volume, if any flag was given.
    pub fn for_new(&self, is_exclusive: bool) -> Option<Policy> {
        (!self.is_empty()).then(|| self.over(Policy::new(Replicas::Default, None, is_exclusive)))
    }
}

pub fn replicas(text: &str) -> Result<Replicas, String> {
    let text = text.trim().to_ascii_lowercase();
    match (text.as_str(), text.parse::<u8>()) {
        ("all", _) => Ok(Replicas::All),
        ("default", _) => Ok(Replicas::Default),
        (_, Ok(count @ 1..=VOTERS_MAX)) if count % 2 == 1 => Ok(Replicas::Count(count)),
        (_, Ok(count @ 1..=VOTERS_MAX)) => Err(PolicyError::InvalidCount(count).to_string()),
        _ => Err("write 1, 3, 5, 7, `all` or `default`".into()),
    }
}

pub fn disks(text: &str) -> Result<Option<String>, String> {
    let tag = text.trim().to_ascii_lowercase();
    if tag.contains(',') {
        return Err("a volume has one tag; give its nodes a common one".into());
    }
    check_tag(&tag).map_err(|error| error.to_string())?;
    Ok(Some(tag).filter(|it| it != "any" && it != "none"))
}

/// The values of `--tag`, unchecked.
#[derive(Args, Debug)]
pub struct TagList {
    /// Tag all data disks, or the one at DIR, for a volume's --disks. May be repeated. Unless ssd, hdd or none is
    /// given, a disk also gets ssd or hdd if the kernel can tell.
    #[arg(
        long = "tag",
        env = "POLYFS_TAGS",
        value_name = "[DIR=]TAG",
        value_delimiter = ','
    )]
    pub rules: Vec<String>,
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::backup_options::BackupCommand;
    use crate::volume_options::VolumeCommand;
    use crate::{Command, parse_line};

    fn policy(line: &str) -> Result<PolicyFlags, clap::Error> {
        Ok(match parse_line(line)?.command {
            Command::Volume(VolumeCommand::Create(it)) => it.policy,
            Command::Volume(VolumeCommand::Set { policy, .. }) => policy,
            Command::Volume(VolumeCommand::Clone(it)) => it.policy,
            Command::Volume(VolumeCommand::Copy(it)) => it.policy,
            Command::Volume(VolumeCommand::Import(it)) => it.create.policy,
            Command::Backup(BackupCommand::Restore(it)) => it.policy,
            other => panic!("{other:?}"),
        })
    }

    #[test]
    fn local_takes_a_separate_value_but_not_a_name() {
        for (flags, is_local) in [
            ("db --local OFF", false),
            ("--local yes db", true),
            ("--local db", true),
            ("--local -- no", true),
        ] {
            let parsed = policy(&format!("polyfs volume create {flags}")).unwrap();
            assert_eq!(parsed.is_local, Some(is_local), "{flags}");
        }
    }

    #[test]
    fn each_part_of_a_policy_is_set_and_cleared_alone() {
        let full = Policy::new(Replicas::All, Some("ssd".into()), true);
        for command in [
            "volume create a",
            "volume set a",
            "volume copy a",
            "volume clone a b",
            "volume import a dir",
            "backup restore t --all",
        ] {
            let parse = |flags: &str| policy(&format!("polyfs {command} {flags}"));
            assert_eq!(parse("--json").unwrap().for_new(true), None);
            let on = parse("--replicas ALL --disks SSD").unwrap();
            assert_eq!(on.for_new(true), Some(full.clone()));
            assert_eq!(parse("--local").unwrap().change(Some(full.clone())), None);
            let off = parse("--replicas default --disks any --local=no").unwrap();
            assert_eq!(off.change(Some(full.clone())), Some(Policy::default()));
            assert_eq!(off.change(None), None);
            for bad in [
                "--replicas 0",
                "--replicas 2",
                "--replicas -1",
                "--replicas 9",
                "--disks=",
                "--disks a,b",
                "--local=x",
            ] {
                assert!(parse(bad).is_err(), "{bad}");
            }
        }
    }
}
