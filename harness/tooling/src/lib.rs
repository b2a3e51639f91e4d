//! Shared by xtask and the acceptance tests: workspace metadata, test tools, earlier releases and packaging.
#![expect(
    clippy::print_stdout,
    reason = "long installations report their progress"
)]

pub mod docker28;
pub mod image;
pub mod install;
pub mod jepsen;
pub mod kubernetes;
pub mod package;
pub mod platform;
pub mod released;
pub mod workspace;
