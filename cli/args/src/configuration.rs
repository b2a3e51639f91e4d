//! Translates a configuration file into flags.

pub use polyfs_command_line::configuration::{
    PIPED, PIPED_VARIABLE, before_operands, flags_not_typed, flags_of_text,
};
