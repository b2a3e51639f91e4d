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
mod cut;
mod deadlines;
mod deferred;
mod denied;
mod foresight;
mod handles;
mod handover;
mod harness;
mod held;
mod interrupts;
mod locks;
mod lost;
mod mkdir;
mod names;
mod outages;
mod pages;
mod posix;
mod prefetch;
mod real;
mod replica_reads;
mod replicated;
mod slow_links;
mod snapshots;
mod times;
