//! The flags that several commands of `polyfs backup` share, and the parser of the verification cycle.

use std::num::NonZeroU64;
use std::time::Duration;

use clap::Args;

use crate::units;
use crate::volume_options::is_unlimited;

pub(crate) const EXCLUDE: &str = "exclude";
/// A lower rate probably lacks its unit.
const RATE_MIN: u64 = 10_000;

// The aliases keep clap from taking a flag or its value to be optional.
type Rate = Option<NonZeroU64>;
/// The time in which a schedule verifies all data. `None` turns that off.
pub type Cycle = Option<Duration>;

#[derive(Args, Debug)]
pub struct Exclusions {
    /// Omit matching files and directories: such as '*.tmp' anywhere, or /var/cache from the volume's root. May be
    /// repeated.
    #[arg(long = EXCLUDE, value_name = "PATTERN")]
    pub patterns: Vec<String>,
}

#[derive(Args, Clone, Copy, Debug)]
pub struct Bandwidth {
    /// Limit the traffic with the target, such as 5MB/s or 40Mbit/s [default: none].
    #[arg(long, value_name = "RATE", allow_hyphen_values = true, value_parser = rate)]
    bandwidth_limit: Option<Rate>,
}

impl Bandwidth {
    /// In bytes per second.
    pub const fn limit(self) -> Option<NonZeroU64> {
        self.bandwidth_limit.flatten()
    }
}

pub fn rate(text: &str) -> Result<Option<NonZeroU64>, String> {
    if is_unlimited(text) {
        return Ok(None);
    }
    match units::rate(text)? {
        1..RATE_MIN => Err("the lowest limit is 10kB/s; add a unit, such as 5MB/s".into()),
        rate => Ok(NonZeroU64::new(rate)),
    }
}

pub fn cycle(text: &str) -> Result<Option<Duration>, String> {
    if is_unlimited(text) {
        return Ok(None);
    }
    match crate::schedule_options::interval(text)?.0 {
        0 => Err("write a duration such as 30d, or `off`".into()),
        seconds => Ok(Some(Duration::from_secs(seconds.into()))),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::backup_options::BackupCommand;
    use crate::{Command, parse_line, parsed};

    #[test]
    fn a_schedule_takes_patterns_a_rate_and_a_verification_cycle() {
        let parse = |flags| {
            let line = format!("backup schedule t --keep 1h:1 {flags}");
            parsed!(line, Command::Backup(BackupCommand::Schedule(it)) => it)
        };
        let flags = parse("--exclude a,b --exclude c --bandwidth-limit 8Mbit/s");
        let flags = flags.unwrap();
        assert_eq!(flags.exclude.patterns, ["a,b", "c"]);
        assert_eq!(flags.bandwidth.limit(), NonZeroU64::new(1_000_000));
        assert_eq!(flags.verify_every, Some(Duration::from_secs(30 * 86_400)));
        assert_eq!(parse("--verify-every off").unwrap().verify_every, None);
        for bad in [
            "--bandwidth-limit 500",
            "--verify-every 0s",
            "--verify-every 1M",
        ] {
            assert!(parse(bad).is_err(), "{bad}");
        }
    }

    #[test]
    fn all_excludes_any_other_choice_of_source_or_destination() {
        assert!(parse_line("polyfs backup restore t --all").is_ok());
        assert!(parse_line("polyfs backup restore t").is_err());
        for other in ["--to-dir", "--to-volume", "--volume", "--path"] {
            let line = format!("polyfs backup restore t --all {other} a");
            assert!(parse_line(&line).is_err(), "{line}");
        }
    }
}
