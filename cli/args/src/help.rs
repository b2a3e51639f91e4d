//! The layout of `--help`: groups of commands, and examples.

use clap::Command;
use polyfs_command_line::help::decorated;

use crate::extra_commands::all_commands;

/// The definition of the command line, with the groups and examples of its help.
pub fn command() -> Command {
    decorated(all_commands())
}
