//! Volume snapshots: the master's service and background work.

pub(crate) mod cleanup;
pub(crate) mod schedules;
pub(crate) mod service;
pub(crate) mod token_eras;
