//! `cargo xtask fuzz kubernetes`
#![no_main]

libfuzzer_sys::fuzz_target!(|input: &[u8]| polyfs_fuzz::run("kubernetes", input));
