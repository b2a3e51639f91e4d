//! Shared test machinery: a reference filesystem, a workload generator, a linearizability checker, and a toy network
//! and consensus on which core's state machines run.
//!
//! The reference is a second, minimal statement of what PolyFS should do. This crate uses no async runtime, no disk and
//! no real consensus.

pub mod availability;
pub mod burst;
pub mod calls;
mod content;
pub mod deferred;
pub mod failure;
pub mod generate;
pub mod history;
pub mod linearize;
pub mod marks;
pub mod reference;
pub mod script;
pub mod snapshots;
pub mod toy;
pub mod words;
