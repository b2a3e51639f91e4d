//! Deferred metadata (P12): under directory leases the mount answers changes itself, and commits them from one queue.
//!
//! The layer sits in front of the ordinary handling of calls. It answers only the common cases. For any other call it
//! drops its own copy of what the call concerns, waits for the queue, and passes the call on.
//!
//! | module | responsibility |
//! |---|---|
//! | `driver` | sends the queue, handles responses, and reports a loss |
//! | `rescue` | copies the queue to the keeper, and rebuilds it after a crash |
//! | `gate` | decides whether a call is answered, held or passed on |
//! | `turns` | orders concurrent calls by region |
//! | `names`, `files` | local answers |
//! | `ahead` | requests leases ahead of a tree walk |
//! | `ownership` | takes over directories and inodes, and gives them up |
//! | `state`, `queue`, `leases`, `lease_credits`, `inodes`, `calls` | the state |

mod ahead;
mod calls;
pub(super) mod driver;
mod files;
pub(super) mod gate;
mod inodes;
mod lease_credits;
mod leases;
mod names;
mod ownership;
mod queue;
pub(super) mod rescue;
pub(super) mod state;
mod turns;
