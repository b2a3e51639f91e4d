//! Tests of resuming, budgets and the state file, with fake parts and a fake clock.

use std::collections::{BTreeMap, BTreeSet};
use std::path::PathBuf;
use std::sync::Mutex;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use anyhow::{Result, bail};
use clap::{Parser, ValueEnum as _};

use super::Arguments;
use super::budget::{self, PartBudget};
use super::driver::{Driver, Mode, Request, Task};
use super::part::Part;
use super::state::State;
use super::suite::{Outcome, Suite};
use super::summary;

const SEED: u64 = 100;
const AMPLE: PartBudget = PartBudget::Share(Duration::from_secs(1000));

const fn seconds(seconds: u64) -> Duration {
    Duration::from_secs(seconds)
}

/// A state file, and parts whose items take a second each.
struct Fixture {
    directory: tempfile::TempDir,
    now: AtomicU64,
    started: Mutex<Vec<String>>,
}

type Behaviour = fn(u64) -> Result<Outcome>;

fn passes(_: u64) -> Result<Outcome> {
    Ok(Outcome::passed(1))
}

fn second_fails(index: u64) -> Result<Outcome> {
    match index {
        1 => Ok(Outcome::Failed("wrong bytes".to_owned())),
        _ => passes(index),
    }
}

fn request(mode: Mode, total: Option<u64>) -> Request {
    Request {
        mode,
        total: total.map(seconds),
        first_seed: Some(SEED),
        repeats_finished_run: false,
        binary: None,
    }
}

fn resume() -> Request {
    request(Mode::Continue, None)
}

impl Fixture {
    fn new() -> Self {
        Self {
            directory: tempfile::tempdir().unwrap(),
            now: AtomicU64::new(0),
            started: Mutex::default(),
        }
    }

    fn path(&self) -> PathBuf {
        self.directory.path().join("new/state")
    }

    /// A part with three seeds. One named `marked` checks coverage marks.
    fn task(&self, name: &'static str, budget: PartBudget, behaviour: Behaviour) -> Task<'_> {
        let open = move |first: u64| {
            let runner = move |seed: &str, _| {
                self.now.fetch_add(1, Ordering::Relaxed);
                self.started.lock().unwrap().push(format!("{name}{seed}"));
                behaviour(seed.parse::<u64>()? - first)
            };
            let replay = |seed: &str| format!("again {seed}");
            let mut suite = Suite::new("seeds", first..first + 3, replay, move || Ok(runner));
            suite.plan.checks_marks = name == "marked";
            Ok(suite.seeded())
        };
        Task {
            name: name.to_owned(),
            budget,
            is_filtered: false,
            open: Box::new(open),
        }
    }

    /// One command. Returns the items that it started, and whether it would exit with 0.
    fn try_run(
        &self,
        commit: &str,
        request: Request,
        tasks: &[Task<'_>],
    ) -> Result<(String, bool)> {
        self.now.store(0, Ordering::Relaxed);
        let mut state = State::open(&self.path())?;
        let clock = || seconds(self.now.load(Ordering::Relaxed));
        let unfinished = Driver::new(&mut state, request, &clock, &|| commit.into()).run(tasks)?;
        let started = std::mem::take(&mut *self.started.lock().unwrap());
        Ok((started.join(" "), unfinished.is_empty()))
    }

    #[track_caller]
    fn expect(&self, commit: &str, request: Request, tasks: &[Task<'_>], expected: (&str, bool)) {
        let (started, passed) = self.try_run(commit, request, tasks).unwrap();
        assert_eq!((started.as_str(), passed), expected);
    }

    #[track_caller]
    fn expect_summary(&self, part: &str, expected: &str) {
        let state = State::read(&self.path()).unwrap();
        let text = summary::render(&state, &[part.to_owned()], "new");
        assert!(text.contains(expected), "{text}");
    }
}

#[test]
fn a_run_continues_where_its_budget_ended() {
    let run = Fixture::new();
    let tasks = [run.task("a", AMPLE, passes), run.task("b", AMPLE, passes)];
    let slice = || request(Mode::Continue, Some(2));
    run.expect("old", slice(), &tasks, ("a100 a101", false));
    let row = "| `a` | 2 seeds, first seed 100 | 2 s | cut short after 2 of 3 | old |";
    run.expect_summary("a", row);
    run.expect_summary("b", "| `b` | - | 0 s | not run |");
    run.expect("new", slice(), &tasks, ("a102 b100", false));
    run.expect("new", slice(), &tasks, ("b101 b102", true));
    run.expect("new", slice(), &tasks, ("", true));
    run.expect_summary("a", "| 3 s | passed | old, new |");
    run.expect_summary("a", "2 of 3 results are not from new");
}

#[test]
fn shares_count_over_all_slices_and_come_before_extra_time() {
    let run = Fixture::new();
    let share = PartBudget::Share(seconds(1));
    let tasks = [run.task("a", share, passes), run.task("b", share, passes)];
    let slice = |time| request(Mode::Continue, Some(time));
    run.expect("new", slice(1), &tasks, ("a100", false));
    run.expect("new", slice(3), &tasks, ("b100 a101 b101", false));
    run.expect("new", resume(), &tasks, ("a102 b102", true));
}

#[test]
fn a_cap_holds_for_one_command_and_gets_no_extra_time() {
    let run = Fixture::new();
    let tasks = [run.task("a", PartBudget::Cap(seconds(2)), passes)];
    run.expect("new", resume(), &tasks, ("a100 a101", false));
    run.expect("new", resume(), &tasks, ("a102", true));
}

#[test]
fn a_failure_stays_until_its_own_seed_passes() {
    let run = Fixture::new();
    let broken = [run.task("a", AMPLE, second_fails)];
    run.expect("old", resume(), &broken, ("a100 a101 a102", false));
    let failure = "FAILED a 101 at old\n    wrong bytes\n    replay: again 101";
    run.expect_summary("a", failure);

    let fixed = [run.task("a", PartBudget::Share(seconds(1)), passes)];
    run.expect("new", resume(), &fixed, ("", false));
    let restart = |first_seed| Request {
        first_seed,
        ..request(Mode::Restart, None)
    };
    assert!(run.try_run("new", restart(Some(7)), &fixed).is_err());
    run.expect("old", restart(None), &broken, ("a100 a101 a102", false));
    let retry = || request(Mode::RetryFailed, None);
    let skips = [run.task("a", AMPLE, |_| Ok(Outcome::Skipped("no".into())))];
    run.expect("new", retry(), &skips, ("a101", false));
    run.expect("new", retry(), &fixed, ("a101", true));
    run.expect_summary("a", "| passed; 1 passed after a fix |");
}

#[test]
fn the_default_state_repeats_a_finished_run() {
    let run = Fixture::new();
    let plain = |first_seed| Request {
        first_seed,
        repeats_finished_run: true,
        ..resume()
    };
    let broken = [run.task("a", AMPLE, second_fails)];
    run.expect("new", plain(Some(SEED)), &broken, ("a100 a101 a102", false));
    let fixed = [run.task("a", AMPLE, passes)];
    run.expect("new", plain(None), &fixed, ("a101", true));
    run.expect_summary("a", "it may be flaky");
    let (started, passed) = run.try_run("new", plain(None), &fixed).unwrap();
    let first = State::read(&run.path()).unwrap().part("a").first_seed();
    let first = first.unwrap();
    assert!(passed && first >= 1_000_000);
    assert_eq!(started, format!("a{first} a{} a{}", first + 1, first + 2));
}

#[test]
fn a_part_that_ran_nothing_fails() {
    let behaviours: [Behaviour; 2] = [
        |_| Ok(Outcome::Skipped("needs cgroup v1".into())),
        |_| Ok(Outcome::passed(0)),
    ];
    for behaviour in behaviours {
        let run = Fixture::new();
        let tasks = [run.task("a", AMPLE, behaviour)];
        run.expect("new", resume(), &tasks, ("a100 a101 a102", false));
        run.expect_summary("a", "FAILED: nothing ran");
    }
}

#[test]
fn a_filter_decides_the_exit_code_but_does_not_shrink_the_part() {
    let run = Fixture::new();
    let filtered = |pattern: &'static str| {
        let task = run.task("a", AMPLE, passes);
        let open = task.open;
        [Task {
            is_filtered: true,
            open: Box::new(move |seed| Ok(open(seed)?.matching(pattern))),
            ..task
        }]
    };
    run.expect("new", resume(), &filtered("101"), ("a101", true));
    run.expect_summary("a", "cut short after 1 of 3");
    run.expect("new", resume(), &filtered("1"), ("a100 a102", true));
    run.expect("new", resume(), &filtered("none"), ("", false));
    let restart = request(Mode::Restart, None);
    run.expect("new", restart, &filtered("102"), ("a102", true));
    run.expect_summary("a", "| 3 seeds, first seed 100 | 4 s | passed |");
}

#[test]
fn an_error_stops_only_its_part_and_fails_no_item() {
    let run = Fixture::new();
    let broken = run.task("a", AMPLE, |_| bail!("no compiler"));
    let tasks = [broken, run.task("b", AMPLE, passes)];
    run.expect("new", resume(), &tasks, ("a100 b100 b101 b102", false));
    run.expect_summary("a", "FAILED: no compiler");
    let tasks = [run.task("a", AMPLE, passes)];
    run.expect("new", resume(), &tasks, ("a100 a101 a102", true));
}

#[test]
fn an_interrupted_item_runs_again_after_the_others() {
    let run = Fixture::new();
    let slow = [run.task("a", AMPLE, |_| Ok(Outcome::Interrupted))];
    let slice = request(Mode::Continue, Some(1));
    run.expect("new", slice, &slow, ("a100", false));
    let tasks = [run.task("a", AMPLE, passes)];
    run.expect("new", resume(), &tasks, ("a101 a102 a100", true));
}

fn meets(marks: &[(&str, bool)]) -> Result<Outcome> {
    let marks = marks.iter().map(|(mark, met)| ((*mark).to_owned(), *met));
    let marks = BTreeMap::from_iter(marks);
    Ok(Outcome::Passed { count: 1, marks })
}

#[test]
fn coverage_marks_add_up_across_slices_and_commits() {
    let first: Behaviour = |index| meets(&[("a", index == 1), ("b", false), ("gone", false)]);
    let endings: [(&str, Behaviour, bool); 4] = [
        ("new", |_| meets(&[("a", false), ("b", true)]), true),
        ("new", |_| meets(&[("a", false), ("b", false)]), false),
        ("old", |_| meets(&[("b", true), ("gone", true)]), true),
        ("old", |_| meets(&[("b", true), ("gone", false)]), false),
    ];
    for (commit, last, passes) in endings {
        let run = Fixture::new();
        let slice = request(Mode::Continue, Some(2));
        let tasks = [run.task("marked", AMPLE, first)];
        run.expect("old", slice, &tasks, ("marked100 marked101", false));
        let tasks = [run.task("marked", AMPLE, last)];
        run.expect(commit, resume(), &tasks, ("marked102", passes));
    }
    let run = Fixture::new();
    let tasks = [run.task("marked", AMPLE, passes)];
    assert!(!run.try_run("new", resume(), &tasks).unwrap().1);
    run.expect_summary("marked", "no seed reported coverage marks");
}

#[test]
fn a_file_that_ends_at_any_byte_loses_only_its_last_record() {
    let run = Fixture::new();
    let tasks = [run.task("a", AMPLE, passes)];
    run.expect("new", resume(), &tasks, ("a100 a101 a102", true));
    let whole = std::fs::read(run.path()).unwrap();
    for length in 0..whole.len() {
        std::fs::write(run.path(), &whole[..length]).unwrap();
        let lines = whole[..length].iter().filter(|it| **it == b'\n').count();
        let total = State::read(&run.path()).unwrap().part("a").total();
        // The header, the start and the plan come first.
        assert_eq!(total.passed, lines.saturating_sub(3), "{length}");
    }
    // A power cut can also leave zeros.
    let torn = [&whole[..whole.len() - 9], &[0; 8], b"\n"].concat();
    std::fs::write(run.path(), torn).unwrap();
    run.expect("new", resume(), &tasks, ("a102", true));
    run.expect("new", resume(), &tasks, ("", true));
}

#[test]
fn a_foreign_damaged_or_busy_file_is_refused_and_left_alone() {
    let run = Fixture::new();
    let state = State::open(&run.path()).unwrap();
    let refusal = || State::open(&run.path()).err().unwrap().to_string();
    assert!(refusal().contains("another run"));
    let header = std::fs::read_to_string(run.path()).unwrap();
    drop(state);
    for (content, cause) in [("notes\n".into(), "other"), (header + "x\ny\n", "line 2")] {
        std::fs::remove_file(run.path()).unwrap();
        std::fs::write(run.path(), &content).unwrap();
        assert!(refusal().contains(cause));
        assert_eq!(std::fs::read_to_string(run.path()).unwrap(), content);
    }
}

#[derive(Parser)]
struct CommandLine {
    #[command(flatten)]
    arguments: Arguments,
}

fn parse(line: &str) -> Result<Arguments, clap::Error> {
    let words = ["nightly"].into_iter().chain(line.split_whitespace());
    CommandLine::try_parse_from(words).map(|it| it.arguments)
}

#[test]
fn budgets_are_parsed_and_the_defaults_fit_into_ten_hours() {
    let arguments = parse("--part-budget fuzz=90s --part-budget 2h50m").unwrap();
    let cap = |time| PartBudget::Cap(seconds(time));
    assert_eq!(arguments.part_budget(Part::Fuzz), cap(90));
    assert_eq!(arguments.part_budget(Part::Tests), cap(170 * 60));
    for wrong in ["5", "0s", "-1s", "nope=1s", "fuzz="] {
        assert!(parse(&format!("--part-budget={wrong}")).is_err(), "{wrong}");
    }
    parse("kernels upgrade --binary a --old-binary b --kernel 6.1 --tests c,d").unwrap();
    let parts = Part::value_variants().iter();
    let sum: Duration = parts.map(|part| part.definition().budget).sum();
    assert!(sum <= budget::DEFAULT_TOTAL, "{sum:?}");
}

#[test]
fn the_seeds_of_a_part_are_a_range_in_any_order() {
    let (workspace, arguments) = (super::Workspace::load().unwrap(), parse("").unwrap());
    for (part, count) in [(Part::Clusters, 500), (Part::Features, 1_000)] {
        let plan = (arguments.task(part, &workspace).open)(SEED).unwrap().plan;
        let seeds: BTreeSet<u64> = plan.items.iter().map(|it| it.parse().unwrap()).collect();
        assert_eq!(seeds, (SEED..SEED + count).collect());
        assert!(plan.checks_marks);
    }
}

#[test]
fn a_passed_part_runs_the_items_that_a_later_commit_adds() {
    let fixture = Fixture::new();
    let with_items = |count: u64| Task {
        open: Box::new(move |_| {
            let runner = |item: &str, _| second_fails(item.parse()?);
            Ok(Suite::new("bugs", 0..count, str::to_owned, move || {
                Ok(runner)
            }))
        }),
        ..fixture.task("a", AMPLE, passes)
    };
    fixture.expect("old", resume(), &[with_items(1)], ("", true));
    fixture.expect("new", resume(), &[with_items(2)], ("", false));
}
