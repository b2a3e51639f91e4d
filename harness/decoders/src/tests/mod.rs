//! Pins the formats of the schema. These tests instantiate every type again, so they are in an unoptimised crate.

mod golden;
mod sampler;
