//! Tests of the client over a small scripted cluster.
#![expect(
    clippy::cast_possible_truncation,
    clippy::wildcard_enum_match_arm,
    clippy::too_many_lines,
    reason = "a failed test panics, and the cluster is a toy"
)]

mod barriers;
mod batches;
mod cached_queries;
mod clones;
mod cluster;
mod content;
mod copy;
mod deadlines;
mod denied;
mod exclusive;
mod handles;
mod handover;
mod harness;
mod interrupts;
mod locks;
mod lost_leases;
mod lost_locks;
mod mkdir;
mod names;
mod open_prediction;
mod outages;
mod own_writes;
mod pages;
mod posix;
mod prefetch;
mod real;
mod reclaim;
mod replica_reads;
mod replicated;
mod slow_links;
mod splits;
mod tails;
mod times;
mod truncation;
