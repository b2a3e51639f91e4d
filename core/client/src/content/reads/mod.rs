//! Reads from the regions and the disk cache, and prefetches.

pub(super) mod borrowed;
pub(super) mod disk_lookups;
pub(crate) mod disk_results;
pub(super) mod pending_read;
pub(super) mod positions;
pub(crate) mod prefetch;
pub(super) mod prefetch_state;
pub(super) mod read;
