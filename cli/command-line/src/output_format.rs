//! `--json` of `recover`, `salvage` and `briefcase verify`, which report as they work.

use clap::{Arg, Args};

/// Differs from the ID of the other commands' `--json`.
pub const ID: &str = "offline-json";

#[derive(Args, Clone, Copy, Debug, Default)]
pub struct OutputFormat {
    /// Print the result as JSON, and all other text on stderr.
    #[arg(id = ID, long = "json")]
    pub json: bool,
}

/// A configuration file cannot set this flag: up to release 0.2.0, these commands ignored its `json` key.
pub(crate) fn is_json_flag(argument: &Arg) -> bool {
    argument.get_id() == ID
}
