//! `--snapshot-limit` of `polyfs volume create`, `clone`, `import` and `set`.

use clap::Arg;

use crate::extra_flag::{extra_flag, value};

const ID: &str = "snapshot-limit";

/// The value of `--snapshot-limit`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum SnapshotLimit {
    NotGiven,
    /// In bytes; `None` is unlimited.
    Given(Option<u64>),
}

pub(crate) fn flag() -> Arg {
    Arg::new(ID)
        .long(ID)
        .value_name("SIZE")
        .allow_hyphen_values(true)
        .value_parser(parse)
        .help("Limit the space that snapshots use, before replication: such as 10G or `none`. Above it, the oldest scheduled snapshots are removed")
}

fn parse(text: &str) -> Result<SnapshotLimit, String> {
    polyfs_command_line::snapshot_flags::limit(text).map(|it| SnapshotLimit::Given(it.0))
}

extra_flag!(SnapshotLimit, |matches| {
    value(matches, ID).unwrap_or(Self::NotGiven)
});

#[cfg(test)]
mod tests {
    use super::SnapshotLimit::{Given, NotGiven};

    #[test]
    fn every_command_with_volume_options_takes_a_size() {
        for command in ["create a", "set a", "clone a b", "import a dir"] {
            let parse = |flag: &str| {
                let parsed = crate::parse_line(&format!("polyfs volume {command} {flag}"));
                parsed.ok().map(|it| it.snapshot_limit)
            };
            assert_eq!(parse("--json"), Some(NotGiven));
            assert_eq!(parse("--snapshot-limit 1Gi"), Some(Given(Some(1 << 30))));
            assert_eq!(parse("--snapshot-limit=none"), Some(Given(None)));
            for bad in ["", "0", "24", "-1G", "20%", "99EB"] {
                assert_eq!(parse(&format!("--snapshot-limit={bad}")), None, "{bad}");
            }
        }
    }
}
