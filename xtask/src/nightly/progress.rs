//! The results of one part so far, and whether they amount to a pass.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use serde::{Deserialize, Serialize};

use super::suite::{Outcome, Plan};

/// One change to a part's progress, as the state file stores it.
#[derive(Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(super) enum Record {
    /// The part starts from the beginning. Only its failures are kept.
    Start {
        first_seed: u64,
    },
    /// The part's items, which a new commit may change.
    Plan(Plan),
    /// These items are to run again. Their failures are kept.
    Repeat(Vec<String>),
    Attempt(Attempt),
    /// The part could not run.
    Error(String),
}

/// One run of one item.
#[derive(Serialize, Deserialize)]
pub(super) struct Attempt {
    pub(super) item: String,
    pub(super) outcome: Outcome,
    /// The checked-out commit, as [`Workspace::commit`](crate::workspace::Workspace::commit) names it.
    pub(super) commit: String,
    /// The version of `--binary`, which need not be a build of that commit.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(super) binary: Option<String>,
    /// Of a failed item: the command that runs it alone.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(super) replay: Option<String>,
    /// The part's duration up to the end of this attempt.
    pub(super) spent_millis: u64,
}

impl Attempt {
    pub(super) const fn is_failure(&self) -> bool {
        matches!(self.outcome, Outcome::Failed(_))
    }
}

/// The coverage marks of all passed items.
#[derive(Default)]
struct Marks {
    /// The latest commit at which an item reported marks.
    commit: String,
    /// The marks of that commit. One that only earlier commits had is no longer required.
    required: BTreeSet<String>,
    met: BTreeSet<String>,
}

impl Marks {
    fn add(&mut self, commit: &str, marks: BTreeMap<String, bool>) {
        if !marks.is_empty() && commit != self.commit {
            commit.clone_into(&mut self.commit);
            self.required.clear();
        }
        for (mark, is_met) in marks {
            if is_met {
                self.met.insert(mark.clone());
            }
            self.required.insert(mark);
        }
    }

    fn problem(&self) -> Option<String> {
        if self.required.is_empty() {
            return Some("no seed reported coverage marks".to_owned());
        }
        let unmet: Vec<_> = self.required.difference(&self.met).collect();
        (!unmet.is_empty()).then(|| format!("coverage marks never occurred: {unmet:?}"))
    }
}

/// The state of some items of a part.
#[derive(Debug, Default, PartialEq, Eq)]
pub(super) struct Tally {
    pub(super) passed: usize,
    pub(super) failed: usize,
    pub(super) skipped: usize,
    pub(super) pending: usize,
    /// The units that ran.
    pub(super) size: u64,
    /// A failure of the part as a whole.
    pub(super) problem: Option<String>,
}

impl Tally {
    pub(super) const fn is_passed(&self) -> bool {
        self.size > 0 && self.failed == 0 && self.pending == 0 && self.problem.is_none()
    }

    /// Whether more time would help.
    pub(super) const fn needs_time(&self) -> bool {
        self.problem.is_none() && (self.pending > 0 || self.size == 0)
    }
}

/// The sum of a part's records.
#[derive(Default)]
pub(super) struct Progress {
    first_seed: Option<u64>,
    plan: Option<Plan>,
    /// The latest attempt of each item that ran to its end.
    results: BTreeMap<String, Attempt>,
    /// For each item that passed after a failure, whether both had the same commit.
    recovered: BTreeMap<String, bool>,
    interrupted: BTreeSet<String>,
    marks: Marks,
    error: Option<String>,
    spent: Duration,
}

impl Progress {
    pub(super) fn apply(&mut self, record: Record) {
        match record {
            Record::Start { first_seed } => {
                self.results.retain(|_, attempt| attempt.is_failure());
                *self = Self {
                    first_seed: Some(first_seed),
                    plan: self.plan.take(),
                    results: std::mem::take(&mut self.results),
                    ..Self::default()
                };
            }
            Record::Plan(plan) => (self.plan, self.error) = (Some(plan), None),
            Record::Repeat(items) => self
                .results
                .retain(|item, attempt| attempt.is_failure() || !items.contains(item)),
            Record::Attempt(attempt) => self.add(attempt),
            Record::Error(message) => self.error = Some(message),
        }
    }

    fn add(&mut self, mut attempt: Attempt) {
        self.spent = self.spent.max(Duration::from_millis(attempt.spent_millis));
        let failure = self.results.get(&attempt.item).filter(|it| it.is_failure());
        match &mut attempt.outcome {
            Outcome::Interrupted => {
                self.interrupted.insert(attempt.item);
                return;
            }
            // Only a pass clears a failure.
            Outcome::Skipped(_) if failure.is_some() => return,
            Outcome::Skipped(_) => {}
            Outcome::Failed(_) => {
                self.recovered.remove(&attempt.item);
            }
            Outcome::Passed { marks, .. } => {
                self.marks.add(&attempt.commit, std::mem::take(marks));
                if let Some(failure) = failure {
                    let is_same_commit = failure.commit == attempt.commit;
                    self.recovered.insert(attempt.item.clone(), is_same_commit);
                }
            }
        }
        self.results.insert(attempt.item.clone(), attempt);
    }

    /// Removes the marks that would change nothing, so that the state file stays small.
    pub(super) fn drop_known_marks(&self, attempt: &mut Attempt) {
        let known = &self.marks;
        if let Outcome::Passed { marks, .. } = &mut attempt.outcome
            && attempt.commit == known.commit
        {
            marks.retain(|mark, is_met| {
                !known.required.contains(mark) || (*is_met && !known.met.contains(mark))
            });
        }
    }

    pub(super) const fn first_seed(&self) -> Option<u64> {
        self.first_seed
    }

    pub(super) const fn plan(&self) -> Option<&Plan> {
        self.plan.as_ref()
    }

    pub(super) const fn spent(&self) -> Duration {
        self.spent
    }

    pub(super) const fn has_error(&self) -> bool {
        self.error.is_some()
    }

    /// The latest result of an item.
    pub(super) fn outcome(&self, item: &str) -> Option<&Outcome> {
        self.results.get(item).map(|attempt| &attempt.outcome)
    }

    /// The latest result of each item, including those that the plan no longer has.
    pub(super) fn results(&self) -> impl Iterator<Item = &Attempt> {
        self.results.values()
    }

    /// The items that passed after a failure, and whether each did so at the commit of that failure.
    pub(super) const fn recovered(&self) -> &BTreeMap<String, bool> {
        &self.recovered
    }

    pub(super) fn was_interrupted(&self, item: &str) -> bool {
        self.interrupted.contains(item)
    }

    /// The tally of the whole plan.
    pub(super) fn total(&self) -> Tally {
        match &self.plan {
            Some(plan) => self.tally(&plan.items),
            None => Tally {
                problem: self.error.clone(),
                ..Tally::default()
            },
        }
    }

    /// The tally of some items. The coverage marks count once the whole plan has passed.
    pub(super) fn tally(&self, items: &[String]) -> Tally {
        let mut tally = Tally::default();
        for item in items {
            match self.outcome(item) {
                Some(Outcome::Passed { count, .. }) => {
                    tally.passed += 1;
                    tally.size += count;
                }
                Some(Outcome::Failed(_)) => {
                    tally.failed += 1;
                    tally.size += 1;
                }
                Some(Outcome::Skipped(_)) => tally.skipped += 1,
                Some(Outcome::Interrupted) | None => tally.pending += 1,
            }
        }
        let needs_marks = |plan: &Plan| plan.checks_marks && tally.passed == plan.items.len();
        let problem = if self.error.is_some() {
            self.error.clone()
        } else if tally.pending == 0 && tally.size == 0 {
            Some("nothing ran".to_owned())
        } else if self.plan.as_ref().is_some_and(needs_marks) {
            self.marks.problem()
        } else {
            None
        };
        Tally { problem, ..tally }
    }
}
