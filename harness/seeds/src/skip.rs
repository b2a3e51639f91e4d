//! Skips a test whose prerequisite is missing.

use std::io::Write as _;

/// Reports that the calling test is skipped. The test must then return.
///
/// # Panics
/// With `CI=true`, where every test must run.
#[track_caller]
pub fn skip(reason: &str) {
    let is_ci = std::env::var_os("CI").is_some_and(|it| !it.is_empty() && it != "false");
    assert!(!is_ci, "CI is set, and this test cannot run: {reason}");
    let thread = std::thread::current();
    let test = thread.name().unwrap_or("a test");
    // The test runner would capture `eprintln!`, and discard it when the test passes.
    let _ = writeln!(std::io::stderr(), "skipped {test}: {reason}");
}
