//! `--json` for the commands whose options have no field for it.
//!
//! Their option types are released with only public fields, so a new field would break the code that constructs them.

use clap::{Arg, ArgAction, ArgMatches, Args, Command, FromArgMatches};

/// Differs from the ID of the other commands' `--json`.
const ID: &str = "offline-json";

/// Whether `recover`, `salvage` or `briefcase verify` was given `--json`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum OutputFormat {
    Text,
    Json,
}

pub(crate) fn json_flag() -> Arg {
    Arg::new(ID)
        .long("json")
        .action(ArgAction::SetTrue)
        .help("Print the result as JSON, and all other text on stderr")
}

/// A configuration file cannot set this flag: up to release 0.2.0, these commands ignored its `json` key.
pub(crate) fn is_json_flag(argument: &Arg) -> bool {
    argument.get_id() == ID
}

impl FromArgMatches for OutputFormat {
    fn from_arg_matches(matches: &ArgMatches) -> Result<Self, clap::Error> {
        match (matches.subcommand(), matches.try_get_one(ID)) {
            (Some((_, inner)), _) => Self::from_arg_matches(inner),
            (None, Ok(Some(&true))) => Ok(Self::Json),
            (None, _) => Ok(Self::Text),
        }
    }

    fn update_from_arg_matches(&mut self, matches: &ArgMatches) -> Result<(), clap::Error> {
        Self::from_arg_matches(matches).map(|format| *self = format)
    }
}

// Each command declares the flag itself.
impl Args for OutputFormat {
    fn augment_args(command: Command) -> Command {
        command
    }

    fn augment_args_for_update(command: Command) -> Command {
        command
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_offline_commands_accept_json() {
        let format = |line: &str| crate::parse_line(line).expect(line).format;
        for line in [
            "polyfs recover --data a b",
            "polyfs salvage --data a --to out",
            "polyfs briefcase verify stick",
        ] {
            assert_eq!(format(line), OutputFormat::Text);
            assert_eq!(format(&format!("{line} --json")), OutputFormat::Json);
        }
        assert_eq!(format("polyfs up /mnt"), OutputFormat::Text);
    }
}
