//! Tests that keep the formats compatible.

mod malformed;
mod properties;
mod upgrades;
