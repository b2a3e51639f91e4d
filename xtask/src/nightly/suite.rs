//! A part as the driver sees it: named items that pass or fail independently.

use std::time::Duration;

use anyhow::Result;

use crate::sim::Coverage;

/// The result of one item.
pub(super) enum Outcome {
    Passed {
        /// How many of the part's units ran.
        count: u64,
        coverage: Coverage,
    },
    /// With the cause.
    Failed(String),
    /// This machine cannot run the item, for the given reason.
    Skipped(String),
    /// It takes too long for a sample.
    Interrupted,
}

impl Outcome {
    pub(super) fn passed(count: u64) -> Self {
        let coverage = Coverage::default();
        Self::Passed { count, coverage }
    }
}

impl From<Result<()>> for Outcome {
    fn from(result: Result<()>) -> Self {
        match result {
            Ok(()) => Self::passed(1),
            Err(error) => Self::Failed(format!("{error:#}")),
        }
    }
}

/// Runs one item, given its name and the time after which it may be interrupted. An error means that no item can run.
pub(super) type Runner<'a> = Box<dyn Fn(&str, Duration) -> Result<Outcome> + Sync + 'a>;

/// The items of a part.
pub(super) struct Suite<'a> {
    /// What the part's size counts, in the plural: `seeds`.
    pub(super) unit: &'static str,
    pub(super) items: Vec<String>,
    /// Whether all items together must meet every coverage mark.
    pub(super) checks_marks: bool,
    /// How many items run at a time.
    pub(super) jobs: usize,
    /// The command that runs an item alone.
    pub(super) replay: Box<dyn Fn(&str) -> String + Sync + 'a>,
    /// Builds or installs what the items need.
    pub(super) prepare: Box<dyn FnOnce() -> Result<Runner<'a>> + 'a>,
}

impl<'a> Suite<'a> {
    /// Items that run one after the other.
    pub(super) fn new<R>(
        unit: &'static str,
        items: impl IntoIterator<Item = impl ToString>,
        replay: impl Fn(&str) -> String + Sync + 'a,
        prepare: impl FnOnce() -> Result<R> + 'a,
    ) -> Self
    where
        R: Fn(&str, Duration) -> Result<Outcome> + Sync + 'a,
    {
        Self {
            unit,
            items: items.into_iter().map(|item| item.to_string()).collect(),
            checks_marks: false,
            jobs: 1,
            replay: Box::new(replay),
            prepare: Box::new(move || Ok(Box::new(prepare()?) as Runner<'a>)),
        }
    }

    /// Runs so many items at a time.
    pub(super) const fn jobs(mut self, jobs: usize) -> Self {
        self.jobs = jobs;
        self
    }

    /// Keeps only some items, which then need not meet every coverage mark.
    pub(super) fn select(mut self, is_selected: impl Fn(&str) -> bool) -> Self {
        let count = self.items.len();
        self.items.retain(|item| is_selected(item));
        self.checks_marks &= self.items.len() == count;
        self
    }

    /// Selects the item named `pattern`, or else those whose name contains it.
    pub(super) fn matching(self, pattern: &str) -> Self {
        let is_name = self.items.iter().any(|item| item == pattern);
        self.select(|item| item == pattern || (!is_name && item.contains(pattern)))
    }
}
