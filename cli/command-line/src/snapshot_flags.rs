//! `--snapshot-limit` and `--snapshot-dir` of `polyfs volume create`, `clone`, `import` and `set`.

use clap::Args;
use clap::builder::{BoolishValueParser, TypedValueParser as _};
use polyfs_schema::volume::{Setting, VolumeSettings};

use crate::units;
use crate::volume_options::{Limit, is_unlimited};

/// A smaller limit is almost certainly a number of snapshots, or lacks its unit.
const BYTES_MIN: u64 = 8 << 10;

/// Who may enter `.snapshots`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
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
        match BoolishValueParser::new().parse_ref(
            &clap::Command::new("polyfs"),
            None,
            text.as_ref(),
        ) {
            Ok(true) => Ok(Self::On),
            Ok(false) => Ok(Self::Off),
            Err(_) if text.eq_ignore_ascii_case(Self::Root.word()) => Ok(Self::Root),
            Err(_) => Err("write on, off or root"),
        }
    }
}

#[derive(Args, Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct SnapshotFlags {
    /// Limit the space that snapshots use, before replication: such as 10G or `none`. Above it, the oldest scheduled
    /// snapshots are removed.
    #[arg(long = "snapshot-limit", value_name = "SIZE", allow_hyphen_values = true, value_parser = limit)]
    pub limit: Option<Limit>,
    /// Show the snapshots, and so deleted files, in the hidden directory .snapshots of each mount. It is off for a new
    /// volume. With `root`, only root may enter it. The snapshots of backups, mirrors and copies are never shown.
    #[arg(long = "snapshot-dir", value_name = "on|off|root", num_args = 0..=1, default_missing_value = "on", value_parser = Visibility::parse)]
    pub visibility: Option<Visibility>,
}

impl SnapshotFlags {
    /// The other flags' choices, and that of `--snapshot-dir`.
    pub fn added_to(self, mut choices: Vec<(Setting, bool)>) -> Vec<(Setting, bool)> {
        if let Some(chosen) = self.visibility {
            choices.push((Setting::SnapshotDir, chosen == Visibility::On));
            choices.push((Setting::RootSnapshotDir, chosen == Visibility::Root));
        }
        choices
    }
}

/// A snapshot limit, in bytes.
pub fn limit(text: &str) -> Result<Limit, String> {
    if is_unlimited(text) {
        return Ok(Limit(None));
    }
    match units::size(text)? {
        ..BYTES_MIN => Err("write a size of at least 8KiB, such as 10G, or `none` for no limit; --schedule sets the number of snapshots".into()),
        bytes => Ok(Limit(Some(bytes))),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{Command, parsed};

    fn flags(command: &str, flag: &str) -> Option<SnapshotFlags> {
        let line = format!("volume {command} {flag}");
        parsed!(line, Command::Volume(it) => it.snapshot_flags()).ok()
    }

    #[test]
    fn each_value_replaces_any_other() {
        for word in ["on", "off", "root"] {
            let choices = flags("set a --snapshot-dir", word)
                .unwrap()
                .added_to(Vec::new());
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
            let parse = |flag: &str| flags(command, flag).map(|it| it.visibility);
            assert_eq!(parse("--json"), Some(None));
            assert_eq!(parse("--snapshot-dir"), Some(Some(Visibility::On)));
            assert_eq!(parse("--snapshot-dir OFF"), Some(Some(Visibility::Off)));
            assert_eq!(parse("--snapshot-dir=false"), Some(Some(Visibility::Off)));
            assert_eq!(parse("--snapshot-dir=/snapshots"), None);
        }
    }

    #[test]
    fn every_command_with_volume_options_takes_a_size() {
        for command in ["create a", "set a", "clone a b", "import a dir"] {
            let parse = |flag: &str| flags(command, flag).map(|it| it.limit);
            assert_eq!(parse("--json"), Some(None));
            assert_eq!(
                parse("--snapshot-limit 1Gi"),
                Some(Some(Limit(Some(1 << 30))))
            );
            assert_eq!(parse("--snapshot-limit=none"), Some(Some(Limit(None))));
            for bad in ["", "0", "24", "-1G", "20%", "99EB"] {
                assert_eq!(parse(&format!("--snapshot-limit={bad}")), None, "{bad}");
            }
        }
    }
}
