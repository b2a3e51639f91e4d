//! Requests to regions: routing, slots, flow control, retries and timeouts.
//!
//! This part calls nothing above it. A response becomes a [`receive::RequestEvent`] for the caller to handle.

pub(super) mod admission;
pub(super) mod batching;
pub(super) mod confirmations;
pub(super) mod context;
mod local_replicas;
pub(super) mod pending;
mod probes;
pub(super) mod receive;
pub(super) mod send;
mod slot_queue;
mod slots;
pub(super) mod table;
mod target;
pub(super) mod transfers;
pub(super) mod troubles;
pub(super) mod uncommitted;
pub(super) mod waits;
mod window;
