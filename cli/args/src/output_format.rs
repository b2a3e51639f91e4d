//! `--json` for the commands whose options have no field for it.

use clap::{Arg, ArgAction};
use polyfs_command_line::output_format::ID;

use crate::extra_flag::{extra_flag, value};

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

extra_flag!(OutputFormat, |matches| match value(matches, ID) {
    Some(true) => Self::Json,
    _ => Self::Text,
});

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
