//! The arguments of `polyfs snapshot schedule`, and the parser for schedules.

use clap::Args;
use polyfs_schema::schedule::{Interval, Schedule};

use super::units;
use super::volume_options::{is_unlimited, name_or_claim};
use crate::CommonOptions;

const ADVICE: &str =
    "write INTERVAL:COUNT for each rule, such as 15m:4 or hourly:24,daily:7, or `none`";

/// `polyfs snapshot schedule`.
#[derive(Args, Debug)]
pub struct ScheduleOptions {
    /// The volume [default: show all schedules].
    #[arg(value_parser = name_or_claim)]
    pub volume: Option<String>,
    /// How often to take a snapshot and how many to keep: such as 15m:4, hourly:24,daily:7 or `none`. It replaces the schedule.
    #[arg(value_parser = schedule)]
    pub rules: Option<Schedule>,
    #[command(flatten)]
    pub common: CommonOptions,
}

/// Rules may also be separated by `+`, because `docker run --mount` splits its value at commas.
pub fn schedule(text: &str) -> Result<Schedule, String> {
    let mut schedule = Schedule::default();
    if is_unlimited(text) {
        return Ok(schedule);
    }
    for rule in text.split([',', ';', '+']) {
        let (every, keep) = rule.split_once([':', '=']).ok_or(ADVICE)?;
        let (every, keep) = (
            interval(every)?,
            keep.trim().parse::<u64>().map_err(|_| ADVICE)?,
        );
        if schedule
            .0
            .insert(every, keep.try_into().unwrap_or(u16::MAX))
            .is_some()
        {
            return Err(format!("the interval {every} appears twice"));
        }
    }
    schedule.check().map(|()| schedule)
}

pub(crate) fn interval(text: &str) -> Result<Interval, String> {
    let text = text.trim();
    if text.ends_with('M') {
        return Err(format!(
            "{text:?} could be minutes or months; write `min`, or days such as 30d"
        ));
    }
    let span = units::duration_with_unit(match text.to_ascii_lowercase().as_str() {
        "hourly" => "1h",
        "daily" => "1d",
        "weekly" => "7d",
        "monthly" => "30d",
        "yearly" => "365d",
        _ => text,
    })?;
    match span.subsec_nanos() {
        0 => Ok(Interval(span.as_secs().try_into().unwrap_or(u32::MAX))),
        _ => Err("an interval is a whole number of seconds".into()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn schedules_are_accepted_as_people_type_them() {
        for text in [
            "1h:24,1d:7",
            "Daily=7, hourly=24",
            "60min:24+24h:7",
            " 1 hour : 24; 1 day : 7",
        ] {
            assert_eq!(schedule(text).unwrap().to_string(), "1h:24,1d:7", "{text}");
        }
        assert_eq!(schedule("Off").unwrap().to_string(), "none");
    }

    #[test]
    fn a_bad_schedule_names_its_fault() {
        for (text, expected) in [
            ("", "INTERVAL:COUNT"),
            ("hourly", "INTERVAL:COUNT"),
            ("1h:7d", "INTERVAL:COUNT"),
            ("0 * * * *", "INTERVAL:COUNT"),
            ("02:30", "duration"),
            ("1M:12", "months"),
            ("0s:1", "from 1s"),
            ("500ms:1", "whole number"),
            ("1h:0", "at least 1"),
            ("1h:600,1d:600", "at most 1000"),
            ("1h:65537", "at most 1000"),
            ("1h:1,60m:2", "twice"),
        ] {
            let error = schedule(text).expect_err(text);
            assert!(error.contains(expected), "{text}: {error}");
        }
    }
}
