//! The state that outlives a worker, across a crash or an upgrade.

pub(crate) mod journal;
pub(crate) mod open_files;
mod queue_log;
pub(crate) mod record;
