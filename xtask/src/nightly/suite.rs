//! A part as the driver sees it: named items that pass or fail independently.

use std::collections::BTreeMap;
use std::time::Duration;

use anyhow::Result;
use serde::{Deserialize, Serialize};

/// The items of a part.
#[derive(Clone, Default, PartialEq, Serialize, Deserialize)]
pub(super) struct Plan {
    /// What the part's size counts, in the plural: `seeds`.
    pub(super) unit: String,
    /// Unique names, in the order in which they run.
    pub(super) items: Vec<String>,
    /// Whether the part depends on its first seed.
    pub(super) is_seeded: bool,
    /// Whether the items together must meet every coverage mark.
    pub(super) checks_marks: bool,
}

/// The result of one item.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(super) enum Outcome {
    Passed {
        /// How many of the part's units ran.
        count: u64,
        /// For each coverage mark, whether the item met it.
        #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
        marks: BTreeMap<String, bool>,
    },
    /// With the cause.
    Failed(String),
    /// This machine cannot run the item, for the given reason.
    Skipped(String),
    /// The total budget ended first. The item runs again when the part is resumed.
    Interrupted,
}

impl Outcome {
    pub(super) const fn passed(count: u64) -> Self {
        Self::Passed {
            count,
            marks: BTreeMap::new(),
        }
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

/// Runs one item, given its name and the time that the total budget leaves. An error means that no item can run: it
/// stops the part, and leaves the item without a result.
pub(super) type Runner<'a> = Box<dyn Fn(&str, Duration) -> Result<Outcome> + Sync + 'a>;

/// A part that is ready to be resumed. Creating one should be cheap: builds belong in `prepare`.
pub(super) struct Suite<'a> {
    pub(super) plan: Plan,
    /// The items that the command line asks for.
    pub(super) selected: Vec<String>,
    /// How many items run at a time.
    pub(super) jobs: usize,
    /// An item starts only if the total budget leaves this much.
    pub(super) item_time: Duration,
    /// The command that runs an item alone.
    pub(super) replay: Box<dyn Fn(&str) -> String + Sync + 'a>,
    /// Builds or installs what the items need. It is called only if an item is to run.
    pub(super) prepare: Box<dyn FnOnce() -> Result<Runner<'a>> + 'a>,
}

impl<'a> Suite<'a> {
    /// Items that run one after the other.
    pub(super) fn new<R>(
        unit: &str,
        items: impl IntoIterator<Item = impl ToString>,
        replay: impl Fn(&str) -> String + Sync + 'a,
        prepare: impl FnOnce() -> Result<R> + 'a,
    ) -> Self
    where
        R: Fn(&str, Duration) -> Result<Outcome> + Sync + 'a,
    {
        let items: Vec<String> = items.into_iter().map(|item| item.to_string()).collect();
        Self {
            selected: items.clone(),
            plan: Plan {
                unit: unit.to_owned(),
                items,
                ..Plan::default()
            },
            jobs: 1,
            item_time: Duration::ZERO,
            replay: Box::new(replay),
            prepare: Box::new(move || Ok(Box::new(prepare()?) as Runner<'a>)),
        }
    }

    /// Runs so many items at a time.
    pub(super) const fn jobs(mut self, jobs: usize) -> Self {
        self.jobs = jobs;
        self
    }

    /// Declares that the part depends on its first seed, which the summary then shows.
    pub(super) const fn seeded(mut self) -> Self {
        self.plan.is_seeded = true;
        self
    }

    /// Declares how long an item takes at least, so that none starts shortly before the total budget ends.
    pub(super) const fn item_time(mut self, time: Duration) -> Self {
        self.item_time = time;
        self
    }

    /// Runs only some items. The others remain part of the plan.
    pub(super) fn select(mut self, is_selected: impl Fn(&str) -> bool) -> Self {
        self.selected.retain(|item| is_selected(item));
        self
    }

    /// Selects the item named `pattern`, or else those whose name contains it.
    pub(super) fn matching(self, pattern: &str) -> Self {
        let is_name = self.selected.iter().any(|item| item == pattern);
        self.select(|item| item == pattern || (!is_name && item.contains(pattern)))
    }
}
