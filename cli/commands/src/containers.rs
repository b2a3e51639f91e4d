//! `polyfs docker` and `polyfs kubernetes`, and the maintenance and recovery of a host, which they share.

pub(crate) mod docker;
mod exchange;
pub(crate) mod kubernetes;
pub(crate) mod maintenance;
mod recover;
mod report;
mod survivors;
