//! `--replicas`, `--disks` and `--local` of the commands that create or change a volume, and `--tag` of nodes.

use clap::builder::BoolishValueParser;
use clap::{Arg, ArgAction, ArgMatches};
use polyfs_command_line::policy_flags::{disks, replicas};
use polyfs_schema::pool::{Policy, Replicas};

use crate::extra_flag::{extra_flag, value};

const REPLICAS: &str = "replicas";
const DISKS: &str = "disks";
const LOCAL: &str = "local";
const TAG: &str = "tag";

/// The parts of a policy that were given.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct PolicyFlags {
    replicas: Option<Replicas>,
    disks: Option<Option<String>>,
    is_local: Option<bool>,
}

impl PolicyFlags {
    pub(crate) fn read(matches: &ArgMatches) -> Self {
        Self {
            replicas: value(matches, REPLICAS),
            disks: value(matches, DISKS),
            is_local: value(matches, LOCAL),
        }
    }

    pub fn is_empty(&self) -> bool {
        *self == Self::default()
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

pub(crate) fn flags() -> [Arg; 3] {
    [
        Arg::new(REPLICAS)
            .long(REPLICAS)
            .value_name("N")
            .allow_negative_numbers(true)
            .value_parser(replicas)
            .help("Keep 1, 3, 5 or 7 copies of the file data; `all` for one on every node, or `default` for the cluster's setting"),
        Arg::new(DISKS)
            .long(DISKS)
            .value_name("TAG")
            .value_parser(disks)
            .help("Store the file data only on nodes with this tag, such as ssd or hdd; or `any`"),
        Arg::new(LOCAL)
            .long(LOCAL)
            .value_name("BOOL")
            .num_args(0..=1)
            .require_equals(true)
            .default_missing_value("true")
            .hide_possible_values(true)
            .value_parser(BoolishValueParser::new())
            .help("Keep a copy of the file data on the writer's machine. It is on for a new exclusive volume; `--local=false` turns it off"),
    ]
}

extra_flag!(PolicyFlags, Self::read);

/// The values of `--tag`, unchecked and separated by commas.
#[derive(Clone, Debug, Default)]
#[non_exhaustive]
pub struct TagList(pub String);

pub(crate) fn tag_flag() -> Arg {
    Arg::new(TAG)
        .long(TAG)
        .env("POLYFS_TAGS")
        .value_name("[DIR=]TAG")
        .value_delimiter(',')
        .action(ArgAction::Append)
        .help("Tag all data disks, or the one at DIR, for a volume's --disks. May be repeated. Unless ssd, hdd or none is given, a disk also gets ssd or hdd if the kernel can tell")
}

extra_flag!(TagList, |matches| {
    let all = matches.try_get_many::<String>(TAG).ok().flatten();
    Self(Vec::from_iter(all.into_iter().flatten().cloned()).join(","))
});

#[cfg(test)]
mod tests {
    use super::*;
    use crate::parse_line;

    #[test]
    fn local_takes_a_separate_value_but_not_a_name() {
        for (flags, is_local) in [
            ("db --local OFF", false),
            ("--local yes db", true),
            ("--local db", true),
            ("--local -- no", true),
        ] {
            let parsed = parse_line(&format!("polyfs volume create {flags}")).unwrap();
            assert_eq!(parsed.policy.is_local, Some(is_local), "{flags}");
        }
    }

    #[test]
    fn each_part_of_a_policy_is_set_and_cleared_alone() {
        let full = Policy::new(Replicas::All, Some("ssd".into()), true);
        for command in [
            "volume create a",
            "volume set a",
            "volume clone a b",
            "volume import a dir",
            "backup restore t --all",
        ] {
            let parse =
                |flags: &str| parse_line(&format!("polyfs {command} {flags}")).map(|it| it.policy);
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
