//! `--snapshot-dir` of `polyfs volume create`, `clone`, `import` and `set`.

use clap::Arg;
use clap::builder::{BoolishValueParser, TypedValueParser as _};
use polyfs_schema::volume::{Setting, VolumeSettings};

use crate::extra_flag::{extra_flag, value};

const ID: &str = "snapshot-dir";

/// Who may enter `.snapshots`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum Visibility {
    /// Every user.
    On,
    /// The directory does not exist.
    Off,
    /// Only root.
    Root,
}

impl Visibility {
    /// That of a volume with these settings.
    pub const fn of(settings: VolumeSettings) -> Self {
        if settings.has(Setting::RootSnapshotDir) {
            Self::Root
        } else if settings.has(Setting::SnapshotDir) {
            Self::On
        } else {
            Self::Off
        }
    }

    /// As the flag takes it.
    pub const fn word(self) -> &'static str {
        match self {
            Self::On => "on",
            Self::Off => "off",
            Self::Root => "root",
        }
    }

    fn parse(text: &str) -> Result<Self, &'static str> {
        match BoolishValueParser::new().parse_ref(&clap::Command::new(ID), None, text.as_ref()) {
            Ok(true) => Ok(Self::On),
            Ok(false) => Ok(Self::Off),
            Err(_) if text.eq_ignore_ascii_case(Self::Root.word()) => Ok(Self::Root),
            Err(_) => Err("write on, off or root"),
        }
    }
}

/// The value of `--snapshot-dir`, if it was given.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct SnapshotAccess(pub Option<Visibility>);

impl SnapshotAccess {
    /// The other flags' choices, and this one's.
    pub fn added_to(self, mut choices: Vec<(Setting, bool)>) -> Vec<(Setting, bool)> {
        if let Some(chosen) = self.0 {
            choices.push((Setting::SnapshotDir, chosen == Visibility::On));
            choices.push((Setting::RootSnapshotDir, chosen == Visibility::Root));
        }
        choices
    }
}

/// [`SnapshotAccess`] as a switch, for callers of release 0.3.0. `root` counts as off.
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
        .value_name("on|off|root")
        .num_args(0..=1)
        .default_missing_value("on")
.value_parser(Visibility::parse)
        .help("Show the snapshots, and so deleted files, in the hidden directory .snapshots of each mount. It is on for a new volume. With `root`, only root may enter it: use that for a web server's files")
}

extra_flag!(SnapshotAccess, |matches| Self(value(matches, ID)));
extra_flag!(SnapshotDir, |matches| Self(
    value(matches, ID).map(|it: Visibility| it == Visibility::On)
));

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_value_replaces_any_other() {
        for word in ["on", "off", "root"] {
            let parsed = crate::parse_line(&format!("polyfs volume set a --snapshot-dir {word}"));
            let choices = parsed.unwrap().snapshot_access.added_to(Vec::new());
            for before in [VolumeSettings(0), VolumeSettings(u64::MAX)] {
                let after = before.with_all(&choices);
                assert_eq!(Visibility::of(after).word(), word);
                assert_eq!(after.has(Setting::SnapshotDir), word == "on");
            }
        }
    }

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
