//! The value given to `polyfs settings set`: its conversion to the stored form, and the warning for a risky one.

use polyfs_command_line::units;
use polyfs_master::settings::{self, SettingLine, Settings, Unit};
use polyfs_schema::escape::escaped;

/// Below this `region_size`, each terabyte of data needs more than 16,000 Raft groups.
const SMALL_REGION_BYTES: u64 = 64_000_000;

/// Converts `text` to the stored form, which every release reads alike.
pub(crate) fn normalize(name: &str, text: &str) -> Result<String, String> {
    let invalid = |cause| format!("invalid value '{}' for {name}: {cause}", escaped(text));
    if name == settings::DEFAULT_METADATA {
        return settings::check(name, text).map_err(invalid);
    }
    if name == settings::SCRUB_RATE && text.eq_ignore_ascii_case(settings::SCRUB_RATE_AUTO) {
        return Ok(settings::SCRUB_RATE_AUTO.into());
    }
    if name == settings::REPLICAS && text.eq_ignore_ascii_case(settings::REPLICAS_DEFAULT) {
        return Ok(settings::REPLICAS_DEFAULT.into());
    }
    let unit = settings::unit(name)?;
    let value = match unit {
        Unit::Count | Unit::OddCount => units::count(text),
        Unit::Bytes => units::size(text),
        Unit::BytesPerSecond => units::rate(text),
        Unit::Seconds => {
            units::duration_with_unit(text).and_then(|time| match time.subsec_nanos() {
                0 => Ok(time.as_secs()),
                _ => Err("it must be a whole number of seconds".into()),
            })
        }
    };
    let stored = value
        .and_then(|value| settings::check_value(name, value))
        .map_err(invalid)?;
    if unit == Unit::BytesPerSecond && units::is_ambiguous(text) {
        tracing::warn!("reading {text} as bytes per second; for bits, use a unit such as Mbit/s");
    }
    Ok(stored)
}

/// Whether [`risk`] can report anything for this setting.
pub(crate) fn can_be_risky(name: &str) -> bool {
    matches!(name, "replicas" | "master_replicas" | "region_size")
}

/// The warning for setting `name` to the normalized `value`, if that reduces redundancy or cannot be undone.
pub(crate) fn risk(current: &[SettingLine], name: &str, value: &str) -> Option<String> {
    let pairs = current
        .iter()
        .map(|line| (line.name.clone(), line.value.clone()));
    let mut stored = pairs.collect();
    let old = Settings::of(&stored);
    stored.insert(name.into(), value.into());
    let new = Settings::of(&stored);
    if new.region_size != old.region_size && new.region_size < SMALL_REGION_BYTES {
        let regions = (1 << 30) / new.region_size;
        return Some(format!(
            "a region_size of {value} is very small: each GiB of data can be split into {regions} regions or more, each region costs memory and CPU time, and splits cannot be undone"
        ));
    }
    let counts = [
        (old.replicas, new.replicas),
        (old.master_replicas, new.master_replicas),
    ];
    let (from, to) = counts.into_iter().find(|(from, to)| to < from)?;
    let effect = match to {
        1 => "the loss of a single disk then loses data".to_owned(),
        _ => format!(
            "with {from} or more nodes, the number of failures tolerated drops from {} to {}",
            from / 2,
            to / 2
        ),
    };
    Some(format!(
        "lowering {name} from {from} to {to} deletes any extra replicas at once; {effect}"
    ))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn stored_and_printed_values_parse_back() {
        for (name, text, stored) in [
            ("region_size", "10G", "10GB"),
            ("region_size", "1.5 GiB", "1536MiB"),
            ("dead_after", "1h30m", "90m"),
            ("move_rate", "100Mb/s", "12500kB/s"),
            ("move_rate", "1025", "1025B/s"),
            ("replicas", " 5\r", "5"),
            ("replicas", "Default", "default"),
        ] {
            assert_eq!(normalize(name, text).as_deref(), Ok(stored));
            assert_eq!(normalize(name, stored).as_deref(), Ok(stored));
            assert_eq!(settings::check(name, stored).as_deref(), Ok(stored));
        }
    }

    #[test]
    fn spellings_of_the_stored_form_keep_their_value() {
        let sizes = "TiB TB GiB GB MiB MB KiB kB B ";
        for (name, units) in [
            ("dead_after", "s m h d"),
            ("region_size", sizes),
            ("move_rate", sizes),
        ] {
            for (unit, number) in units
                .split(' ')
                .flat_map(|unit| ["1", "020 ", "4096"].map(|n| (unit, n)))
            {
                let text = format!("{number}{unit}");
                for text in [text.to_lowercase(), text.to_uppercase(), text] {
                    assert_eq!(
                        normalize(name, &text).ok(),
                        settings::check(name, &text).ok(),
                        "{text}"
                    );
                }
            }
        }
    }

    #[test]
    fn errors_name_the_value_and_the_cause() {
        for (name, text, cause) in [
            ("dead_after", "20", "s, m, h or d"),
            ("dead_after", "5.5s", "whole number of seconds"),
            ("region_size", "1.5T", "to 1TiB"),
            ("replicas", "2", "odd number"),
            ("replicas", "-1", "negative"),
        ] {
            let error = normalize(name, text).unwrap_err();
            assert!(error.contains(text) && error.contains(cause), "{error}");
        }
    }

    #[test]
    fn fewer_replicas_and_tiny_regions_are_risky() {
        let current = settings::lines(&[("replicas".into(), "5".into())].into());
        for (name, value, warning) in [
            ("replicas", "3", "from 2 to 1"),
            ("master_replicas", "1", "single disk"),
            ("region_size", "1MiB", "1024 regions"),
        ] {
            assert!(can_be_risky(name) && risk(&current, name, value).unwrap().contains(warning));
        }
        for (name, value) in [
            ("replicas", "5"),
            ("replicas", "7"),
            ("region_size", "64MB"),
        ] {
            assert_eq!(risk(&current, name, value), None);
        }
    }
}
