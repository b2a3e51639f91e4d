//! Checks that a run has reached its marks, and that it is the same in two processes.

use std::ops::Range;
use std::process::Command;

use polyfs_model::marks::{Marks, Table};

/// In a child process, the seed to run.
const CHILD: &str = "POLYFS_SIM_CHILD";
/// The prefix of the lines that hold a child's trace.
const EVENT: &str = "event ";
/// The most seeds whose traces one test compares.
const COMPARED_MAX: usize = 3;
/// A run has at least so many events.
const EVENTS_MIN: usize = 10_000;

/// The names of all marks in a table.
#[must_use]
pub fn all_marks(table: &Table) -> Vec<&'static str> {
    table
        .iter()
        .flat_map(|(_, marks)| *marks)
        .copied()
        .collect()
}

/// The `required` marks that have not occurred.
#[must_use]
pub fn missing<'a>(marks: &Marks, required: &[&'a str]) -> Vec<&'a str> {
    required
        .iter()
        .copied()
        .filter(|mark| marks.times(mark) == 0)
        .collect()
}

/// Compares every event of a seed in two child processes. They run `test`, which must be the calling test.
///
/// # Panics
/// If the traces differ.
#[expect(clippy::print_stdout, reason = "the parent process reads the trace")]
pub fn assert_deterministic(test: &str, seeds: Range<u64>, trace: fn(u64) -> Vec<String>) {
    if let Ok(seed) = std::env::var(CHILD) {
        let trace = trace(seed.parse().expect("a seed is a number"));
        // With one write: the standard output flushes each line.
        let text = trace.join(&format!("\n{EVENT}"));
        return println!("\n{EVENT}{text}");
    }
    for seed in seeds.take(COMPARED_MAX) {
        let (one, other) = (in_child(seed, test), in_child(seed, test));
        assert!(one.len() >= EVENTS_MIN, "only {} events", one.len());
        if let Some(difference) = first_difference(&one, &other) {
            panic!("seed {seed} in two processes: {difference}");
        }
    }
}

fn first_difference(one: &[String], other: &[String]) -> Option<String> {
    let at = (0..one.len().max(other.len())).find(|at| one.get(*at) != other.get(*at))?;
    let [here, there] =
        [one, other].map(|trace| trace.get(at).map_or("the end", |event| event.trim()));
    Some(format!(
        "event {at} is `{here}` in one and `{there}` in the other"
    ))
}

fn in_child(seed: u64, test: &str) -> Vec<String> {
    let program = std::env::current_exe().expect("a test knows its program");
    let output = Command::new(program)
        .args(["--exact", test, "--nocapture"])
        .env(CHILD, seed.to_string())
        .output()
        .expect("a test can run itself");
    let said = String::from_utf8_lossy(&output.stdout);
    assert!(
        output.status.success(),
        "seed {seed}: {said}\n{}",
        String::from_utf8_lossy(&output.stderr)
    );
    let events = said.lines().filter_map(|line| line.strip_prefix(EVENT));
    events.map(str::to_owned).collect()
}

#[test]
fn the_first_difference_of_two_traces_is_named() {
    let trace = |events: &str| events.split(' ').map(str::to_owned).collect::<Vec<_>>();
    let against = |other| first_difference(&trace("a b c"), &trace(other));
    assert_eq!(against("a b c"), None);
    assert_eq!(
        against("a x y").as_deref(),
        Some("event 1 is `b` in one and `x` in the other")
    );
    assert_eq!(
        against("a b c d").as_deref(),
        Some("event 3 is `the end` in one and `d` in the other")
    );
}
