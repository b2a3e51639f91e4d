//! Whole nodes against each other, in memory and on paused time: one binary, one module for each matter.
//!
//! What several share is in [`support`]: machines, worlds of hand-made groups, and clusters that found and grow.

#![expect(
    clippy::disallowed_methods,
    reason = "the tests' own runtime waits on paused time"
)]
#![allow(clippy::print_stdout, reason = "tests tell what they did")]

mod support;

mod ailing;
mod bursts;
mod digests;
mod failover;
mod failures;
mod file_data;
mod formats;
mod fsck;
mod groups;
mod growth;
mod levels;
mod log;
mod log_tail;
mod old_pages;
mod outside;
mod poisoned;
mod quiet;
mod reads;
mod recovery;
mod refusals;
mod replica_reads;
mod rollback;
mod room;
mod sealed_blocks;
mod shards;
mod space;
mod torn;
mod versions;
mod victims;
mod votes;
