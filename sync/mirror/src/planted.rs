//! The switch for planted bugs (docs/development/testing.md) in crates that do not depend on core.

use std::{env, sync::LazyLock};

/// Whether the named bug is planted. Without `--cfg planted=...` this is the constant `false`.
#[macro_export]
macro_rules! planted {
    ($name:literal) => {
        cfg!(planted = $name) || cfg!(planted = "any") && $crate::planted::is_chosen($name)
    };
}

/// Whether `POLYFS_PLANTED` names the bug.
#[must_use]
pub fn is_chosen(name: &str) -> bool {
    static CHOSEN: LazyLock<String> =
        LazyLock::new(|| env::var("POLYFS_PLANTED").unwrap_or_default());
    *CHOSEN == name
}
