//! The switch for planted bugs, which verify that the tests detect broken rules (docs/development/testing.md).
//!
//! Without `--cfg planted=...` it is the constant `false`, and the faulty branches are compiled out.

/// Whether the bug of that name is planted: by `--cfg planted="NAME"`, or by `POLYFS_PLANTED=NAME` in the environment of a
/// build with `--cfg planted="any"`, which serves for all of them.
#[macro_export]
macro_rules! planted {
    ($name:literal) => {
        cfg!(planted = $name) || cfg!(planted = "any") && $crate::planted::is_chosen($name)
    };
}

/// Whether `POLYFS_PLANTED` names this bug.
#[cfg(planted = "any")]
#[must_use]
pub fn is_chosen(name: &str) -> bool {
    use std::{env, string::String, sync::LazyLock};
    static CHOSEN: LazyLock<String> =
        LazyLock::new(|| env::var("POLYFS_PLANTED").unwrap_or_default());
    *CHOSEN == name
}

/// Always false: only a build with `--cfg planted="any"` reads the environment.
#[cfg(not(planted = "any"))]
#[must_use]
pub fn is_chosen(_name: &str) -> bool {
    false
}
