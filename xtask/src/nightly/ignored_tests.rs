//! The parts that run what `cargo test` omits: the ignored tests, and all seeds of the others. Each test has a process
//! of its own.

use std::collections::BTreeMap;
use std::time::Duration;

use anyhow::{Context as _, Result};
use polyfs_processes::{self as process, Echo};

use super::setup::Setup;
use super::suite::{Outcome, Suite};
use crate::sim;
use crate::test_binaries::{TestBinaries, TestBinary};

const GRAY_TESTS: &str = "gray::";
const GRAY_SEEDS: u64 = 200;
const SCALE_TESTS: &str = "sim_tests::large::scale::";
/// Ignored for another reason than their length. One generates test data, and the other needs a server.
const NOT_LONG: [&str; 2] = ["::write_a_sample", "::a_real_server_conforms_and_restores"];
/// Makes `polyfs-seeds` select all seeds of a test.
const ALL_SEEDS: &str = "POLYFS_ALL_SEEDS";
/// Makes it select one.
const SEED: &str = "POLYFS_SEED";
const TEST_LIMIT: Duration = Duration::from_secs(2 * 3600);
const SEED_LIMIT: Duration = Duration::from_mins(10);
const LIST_LIMIT: Duration = Duration::from_secs(120);

pub(super) fn long(setup: Setup<'_>) -> Result<Suite<'_>> {
    let is_long = |test: &str| {
        let has_own_part = test.contains(SCALE_TESTS) || test.starts_with(GRAY_TESTS);
        !has_own_part && !NOT_LONG.iter().any(|name| test.ends_with(name))
    };
    Ok(open(setup, is_long, Echo::Hide)?.jobs(sim::cores()))
}

/// These measure, so they run alone and show their output.
pub(super) fn scale(setup: Setup<'_>) -> Result<Suite<'_>> {
    open(setup, |test| test.contains(SCALE_TESTS), Echo::Show)
}

/// An item is `TEST/SEED`.
pub(super) fn gray(setup: Setup<'_>) -> Result<Suite<'_>> {
    let tests = list(setup, &["sim"], |test| test.starts_with(GRAY_TESTS))?;
    let seeds = setup.first_seed..setup.first_seed + GRAY_SEEDS;
    let with_seeds = |test| seeds.clone().map(move |seed| format!("{test}/{seed}"));
    let items = Vec::from_iter(tests.keys().flat_map(with_seeds));
    let replay = |item: &str| {
        let (test, seed) = item.rsplit_once('/').unwrap_or_default();
        format!("{SEED}={seed} cargo test {test} -- --include-ignored --exact")
    };
    let runner = move |item: &str, _| {
        let (test, seed) = item.rsplit_once('/').context("no seed")?;
        let (binary, test) = tests.get(test).context("no such test")?;
        Ok(
            match run(binary, test, (SEED, seed), SEED_LIMIT, Echo::Hide)? {
                Outcome::Interrupted => Outcome::Failed("it hangs".to_owned()),
                outcome => outcome,
            },
        )
    };
    Ok(Suite::new("seeds", items, replay, || Ok(runner)).jobs(sim::cores()))
}

/// The wanted tests of these targets, or of all, by the arguments of `cargo test` that select each.
fn list(
    setup: Setup<'_>,
    targets: &[&str],
    is_wanted: fn(&str) -> bool,
) -> Result<BTreeMap<String, (TestBinary, String)>> {
    let workspace = setup.workspace;
    let mut cargo = workspace.cargo(&["test", "--locked", "--workspace"]);
    cargo.args(targets.is_empty().then_some("--tests"));
    let mut tests = BTreeMap::new();
    for binary in TestBinaries::build(&mut cargo, targets)?.all(workspace) {
        let mut list = binary.command();
        list.args(["--list", "--format", "terse"]);
        let listed = process::check("listing the tests", &mut list, LIST_LIMIT)?;
        let names = listed.lines().filter_map(|it| it.strip_suffix(": test"));
        for test in names.filter(|test| is_wanted(test)) {
            let item = format!("{} {test}", binary.selector);
            tests.insert(item, (binary.clone(), test.to_owned()));
        }
    }
    Ok(tests)
}

fn open(setup: Setup<'_>, is_wanted: fn(&str) -> bool, echo: Echo) -> Result<Suite<'_>> {
    let tests = list(setup, &[], is_wanted)?;
    let items = Vec::from_iter(tests.keys().cloned());
    let replay =
        |item: &str| format!("{ALL_SEEDS}=1 cargo test {item} -- --include-ignored --exact");
    let runner = move |item: &str, left| {
        let (binary, test) = tests.get(item).context("no such test")?;
        run(binary, test, (ALL_SEEDS, "1"), left, echo)
    };
    Ok(Suite::new("tests", items, replay, || Ok(runner)))
}

fn run(
    binary: &TestBinary,
    test: &str,
    (variable, seeds): (&str, &str),
    left: Duration,
    echo: Echo,
) -> Result<Outcome> {
    let mut command = binary.command();
    command.args([test, "--include-ignored", "--exact"]);
    command.args((echo == Echo::Show).then_some("--nocapture"));
    command.env_remove(SEED).env_remove("POLYFS_SEEDS");
    command.env(variable, seeds);
    let finished = process::run(&mut command, left.min(TEST_LIMIT), echo)?;
    let outcome = if finished.status.is_none() && left < TEST_LIMIT {
        Outcome::Interrupted
    } else if finished.success() && finished.text.contains("ok. 1 passed") {
        println!("{test}: passed");
        Outcome::passed(1)
    } else {
        Outcome::Failed(sim::why(&finished))
    };
    Ok(outcome)
}
