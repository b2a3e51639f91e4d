//! Simulations of whole nodes, with the real store and consensus, on the simulated runtime.
//!
//! | module | role |
//! |---|---|
//! | [`cluster`] | the driver of simulated clusters, with its faults, checkers and workloads |
//! | [`sequences`] | short sequences of operations, with a power cut at every write and sync |
//! | [`workload`] | random calls of mounts, and their history |
//!
//! The reference filesystem and fsck define what is correct.
#![warn(missing_docs)]

pub mod alarms;
pub mod cluster;
mod file;
pub mod logging;
mod marks;
pub mod runs;
pub mod sequences;
mod verdict;
pub mod workload;
