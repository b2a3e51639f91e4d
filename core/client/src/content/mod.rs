//! The content cache: open files, their leases, reads and write-back.
//!
//! [`cache::ContentCache`] holds the state, which is private to this module. Work for the call layer is queued, as a
//! spawned task or a [`cache::Close`].

pub(super) mod barrier;
mod bases;
mod borrowed;
pub(super) mod cache;
pub(super) mod commit;
pub(super) mod context;
mod copy;
mod copy_pace;
pub(super) mod deferred_files;
mod dirty;
mod disk_lookups;
pub(super) mod disk_results;
mod dormancy;
mod effects;
pub(super) mod fenced_files;
mod file;
pub(super) mod follow_up;
mod fsync_predictor;
pub(super) mod grant;
mod group_commit;
pub(super) mod handles;
mod inode;
pub(super) mod io;
mod job;
mod leader_table;
pub(super) mod leaders;
pub(super) mod lease;
mod lease_state;
mod map;
pub(super) mod outage;
mod own_writes;
pub(super) mod pages;
mod pending_read;
mod pipeline;
mod plan;
mod positions;
pub(super) mod prefetch;
mod prefetch_state;
pub(super) mod queue;
mod queued;
mod read;
pub(super) mod recall;
mod redate;
pub(super) mod renewal;
pub(super) mod replies;
mod scatter;
pub(super) mod snapshot;
mod tail;
pub(super) mod timeouts;
mod unsaved;
pub(super) mod view_leases;
pub(super) mod waits;
pub(super) mod withdraw;
mod write;
