//! Content leases: admission, grants, recalls, takeovers and failover (P8).
//!
//! | layer | responsibility |
//! |---|---|
//! | `session_end` | revoking everything that an ended session holds |
//! | `grants`, `returns`, `renewal` | the messages of clients |
//! | `fencing`, `tails` | the entries that fence a former holder; the recovery of its appends |
//! | `context` | lends the components below, and the views |
//! | `waiters`, `takeovers`, `marks` | queries that wait for a lease; holders being fenced; the change feed's writing marks |
//! | `polyfs_leases`, `inheritance`, `holders` | current leases; leases of earlier leaders; sessions that may hold any |

pub(super) mod context;
pub(super) mod fencing;
pub(super) mod grants;
mod holders;
mod inheritance;
pub(super) mod marks;
pub(super) mod renewal;
pub(super) mod returns;
pub(super) mod session_end;
pub(super) mod tails;
mod takeovers;
mod waiters;
