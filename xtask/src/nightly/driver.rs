//! Runs the items that a command asks for, part by part, and records each result at once.

use std::collections::BTreeMap;
use std::hash::{BuildHasher as _, RandomState};
use std::sync::Mutex;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};

use super::budget::{self, PartBudget};
use super::progress::{Attempt, Record, Tally};
use super::state::State;
use super::suite::{Outcome, Suite};
use super::summary;

/// Which items a command runs.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Mode {
    /// Those without a result.
    Continue,
    /// Those that failed or were skipped.
    RetryFailed,
    /// All.
    Restart,
}

/// What the command line asks of all parts.
pub(super) struct Request {
    pub(super) mode: Mode,
    /// `--budget`.
    pub(super) total: Option<Duration>,
    pub(super) first_seed: Option<u64>,
    /// If every item already has a result: retry the failures, or start again if there are none.
    pub(super) repeats_finished_run: bool,
    /// The version of `--binary`.
    pub(super) binary: Option<String>,
}

/// A selected part.
pub(super) struct Task<'a> {
    pub(super) name: String,
    pub(super) budget: PartBudget,
    /// Whether the command line selects only some of its items.
    pub(super) is_filtered: bool,
    /// Lists its items, given the first seed.
    pub(super) open: Box<dyn Fn(u64) -> Result<Suite<'a>> + 'a>,
}

/// One command's work on a run.
pub(super) struct Driver<'a> {
    state: &'a mut State,
    request: Request,
    /// The time since the command started.
    clock: &'a (dyn Fn() -> Duration + Sync),
    commit: &'a dyn Fn() -> String,
    /// The selected items of the parts that were opened.
    selected: BTreeMap<String, Vec<String>>,
    /// Items started and parts that could not run.
    attempts: usize,
}

impl<'a> Driver<'a> {
    pub(super) fn new(
        state: &'a mut State,
        request: Request,
        clock: &'a (dyn Fn() -> Duration + Sync),
        commit: &'a dyn Fn() -> String,
    ) -> Self {
        Self {
            state,
            request,
            clock,
            commit,
            selected: BTreeMap::new(),
            attempts: 0,
        }
    }

    /// Returns the parts whose selected items have not all passed.
    pub(super) fn run(mut self, tasks: &[Task<'_>]) -> Result<Vec<String>> {
        self.run_in_mode(tasks, self.request.mode)?;
        let was_finished = self.request.mode == Mode::Continue
            && self.attempts == 0
            && !tasks.iter().any(|task| self.tally(task).needs_time());
        if was_finished && self.request.repeats_finished_run {
            let has_passed = tasks.iter().all(|task| self.tally(task).is_passed());
            let mode = if has_passed {
                Mode::Restart
            } else {
                Mode::RetryFailed
            };
            self.run_in_mode(tasks, mode)?;
        }
        let unfinished = tasks.iter().filter(|task| !self.tally(task).is_passed());
        Ok(unfinished.map(|task| task.name.clone()).collect())
    }

    fn tally(&self, task: &Task<'_>) -> Tally {
        let progress = self.state.part(&task.name);
        match self.selected.get(&task.name) {
            Some(items) => progress.tally(items),
            None => progress.total(),
        }
    }

    fn run_in_mode(&mut self, tasks: &[Task<'_>], mode: Mode) -> Result<()> {
        // Nothing is discarded unless every part accepts the request.
        let seeds = tasks.iter().map(|task| self.new_first_seed(task, mode));
        for (task, seed) in tasks.iter().zip(seeds.collect::<Result<Vec<_>>>()?) {
            if let Some(first_seed) = seed {
                self.state
                    .append(&task.name, Record::Start { first_seed })?;
            }
        }
        let commit = (self.commit)();
        for task in tasks {
            let progress = self.state.part(&task.name);
            let total = progress.total();
            let (has_work, time) = match mode {
                Mode::RetryFailed => (total.failed + total.skipped > 0, task.budget.for_retries()),
                Mode::Continue | Mode::Restart if task.is_filtered => {
                    (true, task.budget.for_retries())
                }
                Mode::Continue | Mode::Restart => {
                    // A later commit may have added items.
                    let is_outdated = progress.results().any(|it| it.commit != commit);
                    let has_work = !total.is_passed() || is_outdated;
                    (has_work, task.budget.remaining(progress.spent()))
                }
            };
            if has_work {
                self.run_part(task, mode, time)?;
            }
        }
        if mode == Mode::RetryFailed {
            return Ok(());
        }
        self.use_extra_time(tasks)
    }

    /// The first seed of a part that has to start from its beginning.
    fn new_first_seed(&self, task: &Task<'_>, mode: Mode) -> Result<Option<u64>> {
        let (name, wanted) = (&task.name, self.request.first_seed);
        let progress = self.state.part(name);
        let Some(current) = progress.first_seed() else {
            return Ok(Some(wanted.unwrap_or_else(fresh_seed)));
        };
        let has_failures = progress.total().failed > 0;
        let is_seeded = progress.plan().is_none_or(|plan| plan.is_seeded);
        if is_seeded && wanted.is_some_and(|seed| seed != current) {
            ensure!(
                !has_failures,
                "{name} has failures among the seeds from {current}; fix them and pass --retry-failed"
            );
            ensure!(
                mode == Mode::Restart
                    || self.request.repeats_finished_run
                    || progress.results().next().is_none(),
                "{name} has results for the seeds from {current}; pass --restart to discard them"
            );
            return Ok(wanted);
        }
        let seed = if has_failures { Some(current) } else { wanted };
        let restarts = mode == Mode::Restart && !task.is_filtered;
        Ok(restarts.then(|| seed.unwrap_or_else(fresh_seed)))
    }

    /// Divides the remaining time among the parts that their share cut short.
    fn use_extra_time(&mut self, tasks: &[Task<'_>]) -> Result<()> {
        loop {
            let before = self.attempts;
            let wants_more = |task: &&Task<'_>| {
                matches!(task.budget, PartBudget::Share(_)) && self.tally(task).needs_time()
            };
            let unfinished: Vec<_> = tasks.iter().filter(wants_more).collect();
            for (index, task) in unfinished.iter().enumerate() {
                let parts = unfinished.len() - index;
                let time = budget::extra(self.request.total, (self.clock)(), parts);
                self.run_part(task, Mode::Continue, time)?;
            }
            if self.attempts == before {
                return Ok(());
            }
        }
    }

    /// Fails only if the state cannot be written.
    fn run_part(&mut self, task: &Task<'_>, mode: Mode, time: Duration) -> Result<()> {
        if time.is_zero() || budget::total_left(self.request.total, (self.clock)()).is_zero() {
            return Ok(());
        }
        let before = self.attempts;
        if let Err(error) = self.resume(task, mode, time) {
            self.attempts += 1;
            let record = Record::Error(format!("{error:#}"));
            self.state.append(&task.name, record).context(error)?;
        }
        let tally = self.tally(task);
        if self.attempts > before || tally.problem.is_some() {
            println!("--- {}: {}", task.name, summary::verdict(&tally));
        }
        Ok(())
    }

    fn resume(&mut self, task: &Task<'_>, mode: Mode, time: Duration) -> Result<()> {
        let name = &task.name;
        let first_seed = self.state.part(name).first_seed();
        let suite = (task.open)(first_seed.context("the part has no first seed")?)?;
        self.selected.insert(name.clone(), suite.selected.clone());
        let progress = self.state.part(name);
        if progress.plan() != Some(&suite.plan) || progress.has_error() {
            self.state.append(name, Record::Plan(suite.plan.clone()))?;
        }
        if mode == Mode::Restart && task.is_filtered {
            let record = Record::Repeat(suite.selected.clone());
            self.state.append(name, record)?;
        }
        let progress = self.state.part(name);
        let mut due = suite.selected.clone();
        due.retain(|item| match progress.outcome(item) {
            Some(Outcome::Passed { .. }) => false,
            Some(Outcome::Failed(_) | Outcome::Skipped(_)) => mode != Mode::Continue,
            Some(Outcome::Interrupted) | None => mode != Mode::RetryFailed,
        });
        // An item that is longer than a slice must not block the others.
        due.sort_by_key(|item| progress.was_interrupted(item));
        let left = budget::total_left(self.request.total, (self.clock)());
        if due.is_empty() || left <= suite.item_time {
            return Ok(());
        }
        println!("--- {name}: {} to run", due.len());
        self.run_items(name, suite, &due, time)
    }

    /// Starts items until `time` has passed, and waits for those that are running.
    fn run_items(
        &mut self,
        name: &str,
        suite: Suite<'_>,
        due: &[String],
        time: Duration,
    ) -> Result<()> {
        let commit = (self.commit)();
        let runner = (suite.prepare)()?;
        let (clock, request) = (self.clock, &self.request);
        let (started, spent) = (clock(), self.state.part(name).spent());
        let (next, attempts) = (AtomicUsize::new(0), AtomicUsize::new(0));
        let state = Mutex::new(&mut *self.state);
        let work = || -> Result<()> {
            loop {
                let left = budget::total_left(request.total, clock());
                if clock().saturating_sub(started) >= time || left <= suite.item_time {
                    return Ok(());
                }
                let Some(item) = due.get(next.fetch_add(1, Ordering::Relaxed)) else {
                    return Ok(());
                };
                attempts.fetch_add(1, Ordering::Relaxed);
                let mut attempt = Attempt {
                    item: item.clone(),
                    outcome: runner(item, left)?,
                    commit: commit.clone(),
                    binary: request.binary.clone(),
                    replay: None,
                    spent_millis: u64::try_from((spent + clock() - started).as_millis())?,
                };
                if attempt.is_failure() {
                    attempt.replay = Some((suite.replay)(item));
                    println!("{}", summary::failure(name, &attempt, usize::MAX));
                }
                let mut state = state.lock().expect("no worker panics");
                state.append(name, Record::Attempt(attempt))?;
            }
        };
        let stop_others = |_: &anyhow::Error| next.store(due.len(), Ordering::Relaxed);
        let result = std::thread::scope(|scope| {
            let spawn = |_| scope.spawn(|| work().inspect_err(stop_others));
            let workers: Vec<_> = (0..suite.jobs.max(1)).map(spawn).collect();
            workers.into_iter().try_for_each(|worker| {
                let ended = worker.join();
                ended.unwrap_or_else(|panic| std::panic::resume_unwind(panic))
            })
        });
        self.attempts += attempts.into_inner();
        result
    }
}

/// A multiple of 10,000, above the seeds of CI and of the scenarios, and below 2^31.
fn fresh_seed() -> u64 {
    (100 + RandomState::new().hash_one(0) % 200_000) * 10_000
}
