//! `cargo xtask fuzz records`
#![no_main]

libfuzzer_sys::fuzz_target!(|input: &[u8]| polyfs_fuzz::run("records", input));
