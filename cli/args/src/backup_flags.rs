//! The flags of `polyfs backup` that its released option types have no field for.

use std::num::NonZeroU64;
use std::time::Duration;

use clap::{Arg, ArgAction, ArgMatches};
use polyfs_command_line::backup_flags::{cycle, rate};

use crate::extra_flag::{extra_flag, value};
use crate::policy_flags::PolicyFlags;

pub(crate) const EXCLUDE: &str = "exclude";
const BANDWIDTH_LIMIT: &str = "bandwidth-limit";
const VERIFY_EVERY: &str = "verify-every";

/// The values of these flags.
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct BackupFlags {
    /// The patterns of `--exclude`.
    pub exclude: Vec<String>,
    /// In bytes per second.
    pub bandwidth_limit: Option<NonZeroU64>,
    /// The time in which a schedule verifies all data. `None` turns that off.
    pub verify_every: Option<Duration>,
    /// How the policy of a restored volume differs from the original's.
    pub policy: PolicyFlags,
}

/// `--all` is the destination of a restore that has no other.
pub(crate) fn all_flag() -> Arg {
    Arg::new("all")
        .long("all")
        .action(ArgAction::SetTrue)
        .conflicts_with_all(["backup", "volume", "path"])
        .help("Restore every volume under its own name, with its options. Nothing is overwritten")
}

pub(crate) fn exclude_flag() -> Arg {
    Arg::new(EXCLUDE)
        .long(EXCLUDE)
        .value_name("PATTERN")
        .action(ArgAction::Append)
        .help("Omit matching files and directories: such as '*.tmp' anywhere, or /var/cache from the volume's root. May be repeated")
}

pub(crate) fn bandwidth_flag() -> Arg {
    Arg::new(BANDWIDTH_LIMIT)
        .long(BANDWIDTH_LIMIT)
        .value_name("RATE")
        .allow_hyphen_values(true)
        .value_parser(rate)
        .help("Limit the traffic with the target, such as 5MB/s or 40Mbit/s [default: none]")
}

pub(crate) fn verify_flag() -> Arg {
    Arg::new(VERIFY_EVERY)
        .long(VERIFY_EVERY)
        .value_name("DURATION")
        .default_value("30d")
        .value_parser(cycle)
        .help("Download and check a share of the data in each period, so that all of it is verified in this time; or `off`")
}

fn read(matches: &ArgMatches) -> BackupFlags {
    let patterns = matches.try_get_many::<String>(EXCLUDE).ok().flatten();
    BackupFlags {
        exclude: patterns.into_iter().flatten().cloned().collect(),
        bandwidth_limit: value::<Option<NonZeroU64>>(matches, BANDWIDTH_LIMIT).flatten(),
        verify_every: value::<Option<Duration>>(matches, VERIFY_EVERY).flatten(),
        policy: PolicyFlags::read(matches),
    }
}

extra_flag!(BackupFlags, read);

#[cfg(test)]
mod tests {
    use super::*;
    use crate::parse_line;

    #[test]
    fn a_schedule_takes_patterns_a_rate_and_a_verification_cycle() {
        let parse = |flags| parse_line(&format!("polyfs backup schedule t --keep 1h:1 {flags}"));
        let flags = parse("--exclude a,b --exclude c --bandwidth-limit 8Mbit/s");
        let flags = flags.unwrap().backup;
        assert_eq!(flags.exclude, ["a,b", "c"]);
        assert_eq!(flags.bandwidth_limit, NonZeroU64::new(1_000_000));
        assert_eq!(flags.verify_every, Some(Duration::from_secs(30 * 86_400)));
        assert_eq!(
            parse("--verify-every off").unwrap().backup.verify_every,
            None
        );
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
