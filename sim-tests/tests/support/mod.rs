//! What both swarms need: which seeds are wanted, and a seed in a process of its own.

use std::ops::Range;
use std::process::Command;

pub(crate) use polyfs_seeds::{requested, wanted};
pub(crate) use polyfs_sim_tests::logging::show_log;

/// Set in a child: the seed it runs.
pub(crate) const CHILD: &str = "POLYFS_SIM_CHILD";
/// How the lines of a child begin that are its trace.
const EVENT: &str = "event ";
/// So many of the wanted seeds are run twice.
const SAMPLE: usize = 3;
/// A run has at least so many events.
const EVENTS_MIN: usize = 10_000;

/// After so many failed seeds a test gives up: POLYFS_FAILURES, else never.
pub(crate) fn failures_max() -> usize {
    let asked = std::env::var("POLYFS_FAILURES").ok();
    asked.map_or(usize::MAX, |number| {
        number.parse().expect("POLYFS_FAILURES is a number")
    })
}

/// The seed a child is to run.
pub(crate) fn of_child() -> Option<u64> {
    let seed = std::env::var(CHILD).ok()?;
    Some(seed.parse().expect("a seed is a number"))
}

/// In a child: tells what the parent compares.
pub(crate) fn tell(trace: &[String]) {
    println!("\n{EVENT}{}", trace.join(&format!("\n{EVENT}")));
}

/// Runs the first few seeds in two processes each, and compares every event.
pub(crate) fn assert_same_traces(seeds: Range<u64>, child: &str) {
    for seed in seeds.take(SAMPLE) {
        let (one, other) = (in_child(seed, child), in_child(seed, child));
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

fn in_child(seed: u64, child: &str) -> Vec<String> {
    let program = std::env::current_exe().expect("a test knows its program");
    let output = Command::new(program)
        .args(["--exact", child, "--nocapture"])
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
