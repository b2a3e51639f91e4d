//! File locks and their delegations. This part only keeps state; `calls::locking` sends the requests.

pub(super) mod delegations;
pub(super) mod reclaim;
pub(super) mod table;
