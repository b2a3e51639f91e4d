//! Tests of the client over a small scripted cluster.
#![expect(clippy::too_many_lines, reason = "the cluster is a toy")]

mod barriers;
mod cluster;
mod content;
mod deadlines;
mod denied;
mod diagnosis;
mod exclusive;
mod handles;
mod handover;
mod harness;
mod interrupts;
mod locks;
mod lost_leases;
mod lost_locks;
mod names;
mod open_prediction;
mod outages;
mod own_writes;
mod pages;
mod reclaim;
mod region_map;
mod slow_links;
mod times;
mod troubles;
mod truncation;
