//! The parsers for sizes, rates and durations.

pub use polyfs_command_line::units::{
    count, duration, duration_with_unit, is_ambiguous, rate, size,
};
