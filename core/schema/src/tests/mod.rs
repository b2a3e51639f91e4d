//! Tests that keep the formats compatible.

pub(super) mod golden;
mod malformed;
pub(super) mod sampler;
mod upgrades;
