//! Terminal output, signals and other small pieces that the commands, the mount and the mirror runner share.

pub mod container;
pub mod format;
pub mod output;
pub mod paths;
pub mod progress;
pub mod signals;
