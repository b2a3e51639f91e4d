//! Tests of features that span the client, the region leaders and the master.
//!
//! They use only the client's public interface. Those in `scripted` also script outages, losses and wrong responses.
#![cfg(test)]
#![expect(clippy::cast_possible_truncation, reason = "the cluster is a toy")]

mod batches;
mod cached_queries;
mod clocks;
mod clones;
mod cluster;
mod copy;
mod costs;
mod courtesy;
mod deadlines;
mod deferred;
mod large_directories;
mod locks;
mod mkdir;
mod pacing;
mod posix;
mod privileges;
mod reads;
mod recalls;
mod rng;
mod scatter;
mod scripted;
mod snapshots;
mod splits;
mod syncs;
mod tails;
mod takeover;

use polyfs_model::calls;
