//! What a fuzzer calls: one function for each kind of bytes that come from outside, and one that lets calls meet the
//! reference filesystem.
//!
//! Owns what must hold whatever the bytes are: nothing panics, what was decoded comes back when it is encoded, and what
//! was accepted can be read. Deliberately knows no fuzzer: `fuzz_targets/` hands these functions to libFuzzer, and
//! `tests/corpus.rs` runs the inputs of `corpus/` through them. Where those come from is `examples/seeds.rs`'s business.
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

/// What is fuzzed, and how.
#[derive(Clone, Copy, Debug)]
pub struct Target {
    /// Its name, also that of its binary and of its folder in `corpus/`.
    pub name: &'static str,
    /// Takes any bytes, and panics when something does not hold.
    pub run: fn(&[u8]),
}

/// All of them.
pub const TARGETS: &[Target] = &[
    Target {
        name: "briefcase",
        run: polyfs_briefcase::exercise_decoders,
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

/// Hands an input to the target of that name.
///
/// # Panics
/// When there is no such target, and when something does not hold.
pub fn run(name: &str, input: &[u8]) {
    let target = TARGETS.iter().find(|target| target.name == name);
    (target.expect("a target of that name").run)(input);
}
