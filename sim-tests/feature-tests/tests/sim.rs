//! The cluster simulation with all features together. [`polyfs_seeds`] selects its seeds.
#![allow(clippy::print_stdout, reason = "tests print their measurements")]

mod features;
