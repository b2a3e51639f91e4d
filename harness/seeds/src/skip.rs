//! Skips a test whose prerequisite is missing.

use std::io::Write as _;

/// Reports that the calling test is skipped. The test must then return.
///
/// # Panics
/// If `POLYFS_NO_SKIP` is set, as `.ci/run` does.
#[track_caller]
pub fn skip(reason: &str) {
    let may_skip = std::env::var_os("POLYFS_NO_SKIP").is_none();
    assert!(may_skip, "POLYFS_NO_SKIP is set, but {reason}");
    let thread = std::thread::current();
    let test = thread.name().unwrap_or("a test");
    // The test runner would capture `eprintln!`, and discard it when the test passes.
    let _ = writeln!(std::io::stderr(), "skipped {test}: {reason}");
}
