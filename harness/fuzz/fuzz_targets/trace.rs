//! `cargo xtask fuzz trace`
#![no_main]

libfuzzer_sys::fuzz_target!(|input: &[u8]| polyfs_fuzz::run("trace", input));
