//! Conformance suites that each runtime runs in its tests.
//!
//! A node must not be able to distinguish the simulated runtime from the production one. A suite panics when the
//! contract is violated. Only built with the feature `testing`.

mod dir;
mod machine;
mod net;

pub use dir::dir;
pub use machine::runtime;
pub use net::net;
