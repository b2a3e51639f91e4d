//! Has no code: its manifest unifies the dependencies' features, so that the binary and the tests share one build.
//!
//! Cargo selects features for the packages of each command, and a different selection rebuilds all dependents. This crate
//! is a default member, so `cargo run`, `cargo test` and `cargo test --workspace` select the same. `cargo install` and
//! `cargo build -p polyfs-cli` omit it. `cargo xtask tidy` reports a feature that is missing here.

use polyfs_commands as _;
