//! Volume snapshots: the commands, and the master's service behind them.

pub mod admin;
pub(crate) mod cleanup;
pub(crate) mod schedules;
pub(crate) mod service;
pub(crate) mod token_eras;
