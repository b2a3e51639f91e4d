//! The call layer: takes each filesystem call from its arrival to its reply, using the parts below.

mod batched;
pub(super) mod completion;
pub(super) mod dispatch;
mod gather;
pub(super) mod locking;
pub(super) mod runner;
pub(super) mod sharing;
pub(super) mod signals;
pub(super) mod waits;
