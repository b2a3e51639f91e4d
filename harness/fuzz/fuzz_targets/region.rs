//! `cargo xtask fuzz region`
#![no_main]

libfuzzer_sys::fuzz_target!(|input: &[u8]| polyfs_fuzz::run("region", input));
