//! The metadata mode of the volume under test.

use std::str::FromStr;

/// A value of `polyfs volume set --metadata`.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Metadata {
    /// No single failure loses a change that has returned.
    #[default]
    Replicated,
    /// A crashed mount may lose its last changes.
    Deferred,
}

impl Metadata {
    /// The environment variable that passes the mode to acceptance tests.
    pub const VARIABLE: &str = "POLYFS_TEST_METADATA";

    /// The mode that [`Self::VARIABLE`] selects.
    pub fn from_environment() -> Self {
        std::env::var(Self::VARIABLE)
            .ok()
            .and_then(|name| name.parse().ok())
            .unwrap_or_default()
    }

    /// Its name on command lines.
    pub const fn name(self) -> &'static str {
        match self {
            Self::Replicated => "replicated",
            Self::Deferred => "deferred",
        }
    }
}

impl FromStr for Metadata {
    type Err = &'static str;

    fn from_str(name: &str) -> Result<Self, Self::Err> {
        [Self::Replicated, Self::Deferred]
            .into_iter()
            .find(|mode| mode.name() == name)
            .ok_or("use replicated or deferred")
    }
}
