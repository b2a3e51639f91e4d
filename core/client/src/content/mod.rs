//! The content cache: open files, their leases, reads and write-back.
//!
//! [`state::cache::ContentCache`] holds the state, which is private to this module. Work for the call layer is queued, as a
//! spawned task or a [`state::cache::Close`].

pub(crate) mod calls;
pub(crate) mod leases;
pub(crate) mod reads;
pub(crate) mod state;
pub(crate) mod write_back;
