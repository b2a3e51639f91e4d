//! The definition of an acceptance test.

use std::time::Duration;

use anyhow::Result;

use crate::context::{Context, Measurement};

pub(crate) struct TestCase {
    /// A short, stable name, which `--only` matches.
    pub(crate) id: &'static str,
    /// The tested behaviour, as a sentence.
    pub(crate) title: &'static str,
    pub(crate) requires: Requires,
    /// The Debian packages that it needs.
    pub(crate) packages: &'static [&'static str],
    /// The runner kills the test after this time.
    pub(crate) limit: Duration,
    pub(crate) run: fn(&Context) -> Result<Measurement>,
}

impl TestCase {
    pub(crate) fn uses_docker(&self) -> bool {
        self.packages.contains(&"docker.io")
    }
}

/// A test's prerequisites, apart from packages.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Requires {
    Nothing,
    /// root and /dev/fuse.
    Mount,
}
