//! Simulations of whole nodes and clusters. [`polyfs_seeds`] selects their seeds.
#![allow(clippy::print_stdout, reason = "tests print their measurements")]

mod clusters;
mod deferred;
mod erasure;
mod gray;
mod links;
mod nodes;
mod scenarios;
mod sequences;
mod single_node;
mod snapshots;
mod support;
mod tokens;
mod volumes;
mod witness;
