//! The options that a stack file last declared for a volume. Level 10.

use alloc::collections::BTreeMap;
use alloc::string::String;

use serde::{Deserialize, Serialize};

use crate::time::Timestamp;

/// The most options in a declaration.
pub const OPTIONS_MAX: usize = 64;
/// The most bytes in all its keys and values.
pub const OPTIONS_BYTES_MAX: usize = 2048;
/// The option for `.snapshots`.
pub const SNAPSHOT_DIR: &str = "snapshot-dir";
/// A declaration that is further ahead of the master's clock was dated by a wrong one.
const AHEAD_SECONDS_MAX: i64 = 3600;

/// What an agent compares a stack file with, to tell an edit from a change by `polyfs volume set`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Declaration {
    /// When it was deployed, in milliseconds since the Unix epoch.
    pub time_ms: u64,
    /// The keys and values. The master interprets only [`SNAPSHOT_DIR`], when it raises the feature level.
    pub options: BTreeMap<String, String>,
}

impl Declaration {
    /// A declaration with these fields.
    #[must_use]
    pub const fn new(time_ms: u64, options: BTreeMap<String, String>) -> Self {
        Self { time_ms, options }
    }

    /// Whether the master accepts it.
    #[must_use]
    pub fn is_valid(&self) -> bool {
        let sizes = self
            .options
            .iter()
            .map(|(key, value)| key.len() + value.len());
        self.options.len() <= OPTIONS_MAX && sizes.sum::<usize>() <= OPTIONS_BYTES_MAX
    }

    /// Whether it replaces `stored`: it is not older, or `stored` is over an hour ahead of `now`.
    #[must_use]
    pub fn replaces(&self, stored: &Self, now: Timestamp) -> bool {
        let stored_seconds = (stored.time_ms / 1000).cast_signed();
        self.time_ms >= stored.time_ms || stored_seconds - AHEAD_SECONDS_MAX > now.seconds
    }
}

/// Whether the options of a stack or the parameters of a StorageClass open `.snapshots` to every user.
#[must_use]
pub fn opens_snapshot_dir(options: &BTreeMap<String, String>) -> bool {
    options.iter().any(|(key, value)| {
        let mut words = ["", "on", "true", "t", "yes", "y", "1"].into_iter();
        key.replace('_', "-") == SNAPSHOT_DIR && words.any(|it| value.eq_ignore_ascii_case(it))
    })
}
