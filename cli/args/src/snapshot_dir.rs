//! `--snapshot-dir` of `polyfs volume create`, `clone`, `import` and `set`.

use clap::Arg;
use clap::builder::BoolishValueParser;
use polyfs_schema::volume::Setting;

use crate::extra_flag::{extra_flag, value};

const ID: &str = "snapshot-dir";

/// The value of `--snapshot-dir`, if it was given.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct SnapshotDir(pub Option<bool>);

impl SnapshotDir {
    /// The other flags' choices, and this one's.
    pub fn added_to(self, mut choices: Vec<(Setting, bool)>) -> Vec<(Setting, bool)> {
        choices.extend(self.0.map(|is_on| (Setting::SnapshotDir, is_on)));
        choices
    }
}

pub(crate) fn flag() -> Arg {
    Arg::new(ID)
        .long(ID)
        .value_name("on|off")
        .num_args(0..=1)
        .default_missing_value("on")
        .hide_possible_values(true)
        .value_parser(BoolishValueParser::new())
        .help("Show the snapshots, and so deleted files, in the hidden directory .snapshots of each mount. It is on for a new volume")
}

extra_flag!(SnapshotDir, |matches| Self(value(matches, ID)));

#[cfg(test)]
mod tests {
    #[test]
    fn every_command_with_volume_options_takes_a_switch() {
        for command in ["create a", "set a", "clone a b", "import a dir"] {
            let parse = |flag: &str| {
                let parsed = crate::parse_line(&format!("polyfs volume {command} {flag}"));
                parsed.ok().map(|it| it.snapshot_dir.0)
            };
            assert_eq!(parse("--json"), Some(None));
            assert_eq!(parse("--snapshot-dir"), Some(Some(true)));
            assert_eq!(parse("--snapshot-dir OFF"), Some(Some(false)));
            assert_eq!(parse("--snapshot-dir=false"), Some(Some(false)));
            assert_eq!(parse("--snapshot-dir=/snapshots"), None);
        }
    }
}
