//! The fuzz targets: one for each kind of external input, and one that checks calls against the reference filesystem.
//!
//! For any input, nothing may panic, decoded values must round-trip, and accepted data must be readable. This crate
//! does not depend on a fuzzer: `fuzz_targets/` passes these functions to libFuzzer, and `tests/corpus.rs` replays
//! `corpus/` through them. `examples/seeds.rs` generates the seed inputs.
#![warn(missing_docs)]

mod cache;
mod config;
mod frames;
mod log;
mod messages;
mod mirror;
mod records;
mod region;
mod requests;
pub mod samples;
mod snapshot;
pub mod values;

pub use log::fold;
pub use region::play;

/// A fuzz target.
#[derive(Clone, Copy, Debug)]
pub struct Target {
    /// Its name, which is also that of its binary and of its folder in `corpus/`.
    pub name: &'static str,
    /// Accepts any bytes, and panics if an invariant is violated.
    pub run: fn(&[u8]),
}

/// All targets.
pub const TARGETS: &[Target] = &[
    Target {
        name: "briefcase",
        run: polyfs_briefcase::exercise_decoders,
    },
    Target {
        name: "backup",
        run: polyfs_backup::exercise_decoders,
    },
    Target {
        name: "tar",
        run: polyfs_transfer::tar::exercise_decoders,
    },
    Target {
        name: "trace",
        run: polyfs_fuse::trace::exercise_decoders,
    },
    Target {
        name: "kubernetes",
        run: polyfs_kubernetes::exercise_decoders,
    },
    Target {
        name: "cache",
        run: cache::run,
    },
    Target {
        name: "messages",
        run: messages::run,
    },
    Target {
        name: "mirror",
        run: mirror::run,
    },
    Target {
        name: "values",
        run: values::run,
    },
    Target {
        name: "frames",
        run: frames::run,
    },
    Target {
        name: "log",
        run: log::run,
    },
    Target {
        name: "records",
        run: records::run,
    },
    Target {
        name: "snapshot",
        run: snapshot::run,
    },
    Target {
        name: "config",
        run: config::run,
    },
    Target {
        name: "requests",
        run: requests::run,
    },
    Target {
        name: "region",
        run: region::run,
    },
];

/// Runs the named target on an input.
///
/// # Panics
/// If there is no such target, or an invariant is violated.
pub fn run(name: &str, input: &[u8]) {
    let target = TARGETS.iter().find(|target| target.name == name);
    (target.expect("a target of that name").run)(input);
}
