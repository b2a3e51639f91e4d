//! Bugs that are planted on purpose, to see that tests find them (docs/testing.md).
//!
//! Owns the switch. Without `--cfg planted=...` it is the constant `false`, and the wrong way is not in the program.

/// Whether the bug of that name is planted: by `--cfg planted="NAME"`, or by `POLYFS_PLANTED=NAME` in the environment of a
/// build with `--cfg planted="any"`, which serves for all of them.
#[macro_export]
macro_rules! planted {
    ($name:literal) => {
        cfg!(planted = $name) || cfg!(planted = "any") && $crate::planted::is_chosen($name)
    };
}

/// Whether the environment names it.
#[cfg(planted = "any")]
#[must_use]
pub fn is_chosen(name: &str) -> bool {
    use std::{env, string::String, sync::LazyLock};
    static CHOSEN: LazyLock<String> =
        LazyLock::new(|| env::var("POLYFS_PLANTED").unwrap_or_default());
    *CHOSEN == name
}

/// No other build asks the environment.
#[cfg(not(planted = "any"))]
#[must_use]
pub fn is_chosen(_name: &str) -> bool {
    false
}
