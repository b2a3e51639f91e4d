//! The cluster settings: their names, defaults, bounds, help texts and value formats.
//!
//! They are stored as text in group 0. Their effects are implemented elsewhere.

use alloc::collections::BTreeMap;
use alloc::format;
use alloc::string::String;
use alloc::vec::Vec;
use core::ops::RangeInclusive;
use core::time::Duration;

pub use polyfs_schema::admin::SettingLine;
use polyfs_schema::limits::{DEAD_AFTER, MRG_REPLICAS_GOAL, REGION_REPLICAS_GOAL};
use polyfs_schema::messages::SettingHelp;

/// The default rate limit of a node's outgoing Raft snapshots, in bytes per second.
pub const MOVE_RATE_DEFAULT: u64 = 200_000_000;
/// The default `region_size`. With this value, regions grow with the data.
pub(crate) const REGION_SIZE_DEFAULT: u64 = 1 << 30;

/// The name of the setting for the number of a region's voters.
pub const REPLICAS: &str = "replicas";
/// Its value that withdraws a chosen number. Earlier releases read it as three.
pub const REPLICAS_DEFAULT: &str = "default";

/// The name of the setting that gives new volumes their metadata mode. Admin clients apply it.
pub const DEFAULT_METADATA: &str = "default_metadata";
/// Its value for replies after the commit.
pub const DURABLE: &str = "durable";
/// Its default, for replies before the commit. Earlier releases read it as [`DURABLE`].
pub const REPLICATED: &str = "replicated";
/// Its value for replies from the mount.
pub const DEFERRED: &str = "deferred";

/// The name of the setting that limits each node's scrub.
pub const SCRUB_RATE: &str = "scrub_rate";
/// Its default, which limits only scheduled passes.
pub const SCRUB_RATE_AUTO: &str = "auto";
/// That limit in bytes per second: 2.7 TB a day.
pub const SCRUB_RATE_SCHEDULED: u64 = 32_000_000;

/// The name of the setting for the URL that problems are posted to. It is a secret, and so has a record of its own.
pub const WEBHOOK: &str = "webhook";
/// Its default.
pub const OFF: &str = "off";
/// What is shown in place of its URL.
pub const ON: &str = "on";

/// The numeric settings, with defaults for those that were not set.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Settings {
    /// The number of a region's voters; odd.
    pub replicas: usize,
    /// The number of group 0's voters; odd.
    pub master_replicas: usize,
    /// A node without a heartbeat for this long is dead.
    pub dead_after: Duration,
    /// The size in bytes at which a data region is split at the latest. The default rises with the data.
    pub region_size: u64,
    /// The requests per second at which a region is split.
    pub split_load: u64,
    /// The most replicas that a node receives at a time, and the most that it sends.
    pub moves_per_node: usize,
    /// The rate limit of a node's outgoing Raft snapshots, in bytes per second.
    pub move_rate: u64,
}

/// What a setting measures.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Unit {
    /// A whole number.
    Count,
    /// An odd number.
    OddCount,
    /// A duration.
    Seconds,
    /// A size.
    Bytes,
    /// A rate.
    BytesPerSecond,
}

struct Setting {
    name: &'static str,
    unit: Unit,
    default: u64,
    bounds: RangeInclusive<u64>,
    help: SettingHelp,
}

const ALL: [Setting; 7] = [
    Setting {
        name: REPLICAS,
        unit: Unit::OddCount,
        default: REGION_REPLICAS_GOAL as u64,
        bounds: 1..=7,
        help: SettingHelp::Replicas,
    },
    Setting {
        name: "master_replicas",
        unit: Unit::OddCount,
        default: MRG_REPLICAS_GOAL as u64,
        bounds: 1..=7,
        help: SettingHelp::MasterReplicas,
    },
    Setting {
        name: "dead_after",
        unit: Unit::Seconds,
        default: DEAD_AFTER.as_secs(),
        bounds: 5..=30 * 86_400,
        help: SettingHelp::DeadAfter,
    },
    Setting {
        name: "region_size",
        unit: Unit::Bytes,
        default: REGION_SIZE_DEFAULT,
        bounds: 1 << 10..=1 << 40,
        help: SettingHelp::RegionSize,
    },
    Setting {
        name: "split_load",
        unit: Unit::Count,
        default: 10_000,
        bounds: 1..=1_000_000_000,
        help: SettingHelp::SplitLoad,
    },
    Setting {
        name: "moves_per_node",
        unit: Unit::Count,
        default: 4,
        bounds: 1..=1024,
        help: SettingHelp::MovesPerNode,
    },
    Setting {
        name: "move_rate",
        unit: Unit::BytesPerSecond,
        default: MOVE_RATE_DEFAULT,
        bounds: 1 << 10..=1 << 40,
        help: SettingHelp::MoveRate,
    },
];

const SCRUB: Setting = Setting {
    name: SCRUB_RATE,
    unit: Unit::BytesPerSecond,
    default: SCRUB_RATE_SCHEDULED,
    bounds: 1 << 10..=1 << 40,
    help: SettingHelp::ScrubRate,
};

/// The scrub rate among a master's settings, in bytes per second; `None` for [`SCRUB_RATE_AUTO`].
#[must_use]
pub fn scrub_rate(lines: &[SettingLine]) -> Option<u64> {
    SCRUB.read(&lines.iter().find(|it| it.name == SCRUB_RATE)?.value)
}

impl Unit {
    /// The unit's suffixes and their factors, the largest first.
    const fn suffixes(self) -> &'static [(&'static str, u64)] {
        match self {
            Self::Count | Self::OddCount => &[("", 1)],
            Self::Seconds => &[("d", 86_400), ("h", 3600), ("m", 60), ("s", 1)],
            Self::Bytes | Self::BytesPerSecond => &[
                ("TiB", 1 << 40),
                ("TB", 1_000_000_000_000),
                ("GiB", 1 << 30),
                ("GB", 1_000_000_000),
                ("MiB", 1 << 20),
                ("MB", 1_000_000),
                ("KiB", 1 << 10),
                ("kB", 1000),
                ("B", 1),
                ("", 1),
            ],
        }
    }

    /// Reads the stored form. The command line converts all other spellings to it.
    fn read(self, text: &str) -> Option<u64> {
        // A bit rate must not be taken for bytes.
        if self == Self::BytesPerSecond
            && text.ends_with("b/s")
            && (text.ends_with("kb/s") || text.contains(char::is_uppercase))
        {
            return Some(Self::Bytes.read(text.strip_suffix("/s")?)? / 8);
        }
        let text = match self {
            Self::BytesPerSecond => text.strip_suffix("/s").unwrap_or(text),
            Self::Count | Self::OddCount | Self::Seconds | Self::Bytes => text,
        };
        let digits = text.bytes().take_while(u8::is_ascii_digit).count();
        let (number, suffix) = text.split_at(digits);
        let mut suffixes = self.suffixes().iter();
        let (_, factor) = suffixes.find(|(known, _)| known.eq_ignore_ascii_case(suffix.trim()))?;
        number.parse::<u64>().ok()?.checked_mul(*factor)
    }

    fn write(self, value: u64) -> String {
        let mut suffixes = self.suffixes().iter();
        let fitting = suffixes.find(|(_, factor)| value.is_multiple_of(*factor));
        let (suffix, factor) = fitting.expect("every unit has a suffix for 1");
        let rate = if self == Self::BytesPerSecond {
            "/s"
        } else {
            ""
        };
        format!("{}{suffix}{rate}", value / factor)
    }
}

impl Setting {
    fn read(&self, text: &str) -> Option<u64> {
        let is_odd_enough = |value: &u64| self.unit != Unit::OddCount || value % 2 == 1;
        let value = self.unit.read(text).filter(is_odd_enough);
        value.filter(|value| self.bounds.contains(value))
    }

    fn value(&self, stored: &BTreeMap<String, String>) -> u64 {
        let set = stored.get(self.name).and_then(|text| self.read(text));
        set.unwrap_or(self.default)
    }
}

impl Settings {
    /// The effective settings, given the stored values.
    #[must_use]
    pub fn of(stored: &BTreeMap<String, String>) -> Self {
        let [replicas, masters, dead, size, load, moves, rate] = ALL.map(|one| one.value(stored));
        let count = |value| usize::try_from(value).expect("counts have small bounds");
        Self {
            replicas: count(replicas),
            master_replicas: count(masters),
            dead_after: Duration::from_secs(dead),
            region_size: size,
            split_load: load,
            moves_per_node: count(moves),
            move_rate: rate,
        }
    }
}

/// Whether the operator has set `replicas` to a number, even to the default one.
pub(crate) fn has_chosen_replicas(stored: &BTreeMap<String, String>) -> bool {
    stored
        .get(REPLICAS)
        .is_some_and(|it| it != REPLICAS_DEFAULT)
}

/// All settings, for display.
#[must_use]
pub fn lines(stored: &BTreeMap<String, String>) -> Vec<SettingLine> {
    let line = |setting: Setting| SettingLine {
        name: setting.name.into(),
        value: setting.unit.write(setting.value(stored)),
        default: setting.unit.write(setting.default),
        help: setting.help.released_text(),
    };
    let scrub = SettingLine {
        name: SCRUB_RATE.into(),
        value: stored
            .get(SCRUB_RATE)
            .map_or(SCRUB_RATE_AUTO, String::as_str)
            .into(),
        default: SCRUB_RATE_AUTO.into(),
        help: SCRUB.help.released_text(),
    };
    let metadata = SettingLine {
        name: DEFAULT_METADATA.into(),
        value: stored
            .get(DEFAULT_METADATA)
            .map_or(REPLICATED, String::as_str)
            .into(),
        default: REPLICATED.into(),
        help: SettingHelp::DefaultMetadata.released_text(),
    };
    ALL.map(line).into_iter().chain([metadata, scrub]).collect()
}

/// Formats a duration like a setting's value.
#[must_use]
pub fn span(time: Duration) -> String {
    Unit::Seconds.write(time.as_secs())
}

/// Checks that a setting of this name exists.
///
/// # Errors
/// A message that lists the settings.
pub fn check_name(name: &str) -> Result<(), String> {
    if [DEFAULT_METADATA, WEBHOOK].contains(&name) {
        return Ok(());
    }
    find(name).map(drop)
}

fn find(name: &str) -> Result<Setting, String> {
    let found = ALL
        .into_iter()
        .chain([SCRUB])
        .find(|setting| setting.name == name);
    found.ok_or_else(|| {
        if name == DEFAULT_METADATA {
            return format!("{name} is {DURABLE}, {REPLICATED} or {DEFERRED}");
        }
        let names = ALL.map(|setting| setting.name).join(", ");
        format!("there is no such setting; these are: {names}, {DEFAULT_METADATA}, {SCRUB_RATE}, {WEBHOOK}")
    })
}

/// The unit of a setting.
///
/// # Errors
/// When there is no such setting, or it is not a number.
pub fn unit(name: &str) -> Result<Unit, String> {
    find(name).map(|setting| setting.unit)
}

/// The stored form of `value`, which is given in the setting's [`Unit`].
///
/// # Errors
/// When there is no such setting, or the value is out of bounds.
pub fn check_value(name: &str, value: u64) -> Result<String, String> {
    check(name, &unit(name)?.write(value))
}

/// Validates a value, and returns its stored form.
///
/// # Errors
/// A message that says what is wrong with the name or the value.
pub fn check(name: &str, text: &str) -> Result<String, String> {
    if name == SCRUB_RATE && text.eq_ignore_ascii_case(SCRUB_RATE_AUTO) {
        return Ok(SCRUB_RATE_AUTO.into());
    }
    if name == REPLICAS && text.eq_ignore_ascii_case(REPLICAS_DEFAULT) {
        return Ok(REPLICAS_DEFAULT.into());
    }
    let mode = [DURABLE, REPLICATED, DEFERRED]
        .into_iter()
        .find(|mode| mode.eq_ignore_ascii_case(text));
    if let Some(mode) = mode.filter(|_| name == DEFAULT_METADATA) {
        return Ok(mode.into());
    }
    let setting = find(name)?;
    let write = |value| setting.unit.write(value);
    setting.read(text).map(write).ok_or_else(|| {
        let kind = match setting.unit {
            Unit::Count => "a whole number",
            Unit::OddCount => "an odd number",
            Unit::Seconds => "a duration in s, m, h or d",
            Unit::Bytes => "a size",
            Unit::BytesPerSecond if name == SCRUB_RATE => "auto or a rate",
            Unit::BytesPerSecond => "a rate",
        };
        let (least, most) = (write(*setting.bounds.start()), write(*setting.bounds.end()));
        format!("{name} is {kind}, from {least} to {most}")
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn values_are_read_as_people_write_them_and_stored_in_one_form() {
        let mut stored = BTreeMap::new();
        for (name, text, kept) in [
            ("replicas", "Default", "default"),
            ("replicas", "5", "5"),
            ("master_replicas", "1", "1"),
            ("dead_after", "120s", "2m"),
            ("region_size", "4096", "4KiB"),
            ("split_load", "50", "50"),
            ("moves_per_node", "2", "2"),
            ("move_rate", "80Mb/s", "10MB/s"),
            ("move_rate", "30 mb", "30MB/s"),
            ("default_metadata", "Deferred", "deferred"),
            ("default_metadata", "replicated", "replicated"),
            ("scrub_rate", "Auto", "auto"),
            ("scrub_rate", "5 MB", "5MB/s"),
        ] {
            assert_eq!(check(name, text).as_deref(), Ok(kept));
            stored.insert(name.into(), kept.into());
        }
        let wanted = Settings {
            replicas: 5,
            master_replicas: 1,
            dead_after: Duration::from_secs(120),
            region_size: 4096,
            split_load: 50,
            moves_per_node: 2,
            move_rate: 30_000_000,
        };
        assert_eq!(Settings::of(&stored), wanted);
        assert_eq!(scrub_rate(&lines(&stored)), Some(5_000_000));
        assert_eq!(scrub_rate(&lines(&BTreeMap::new())), None);
        for line in lines(&BTreeMap::new()) {
            assert_eq!(check(&line.name, &line.default), Ok(line.value));
        }
    }

    #[test]
    fn a_wrong_value_is_refused_with_the_bounds() {
        for (name, text, says) in [
            ("replicas", "2", "odd number, from 1 to 7"),
            ("replicas", "", "odd"),
            ("dead_after", "20", "s, m, h or d"),
            ("dead_after", "1s", "from 5s"),
            ("region_size", "99999999999TiB", "to 1TiB"),
            ("moves_per_node", "0", "from 1"),
            ("scrub_rate", "0", "auto or a rate, from 1KiB/s"),
            ("default_metadata", "1", "durable, replicated or deferred"),
            ("replicas", "deferred", "odd"),
            ("replica", "3", "replicas, master_replicas"),
        ] {
            let refusal = check(name, text).expect_err(name);
            assert!(refusal.contains(says), "{refusal}");
        }
    }
}
