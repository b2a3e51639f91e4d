//! Explains a failing seed: finds a smaller run that fails in the same way, and draws it.
//!
//! This module decides which failures are the same, and summarises the result. `toy::Case` shrinks the run, and
//! `polyfs_timeline` renders the page.

mod drawing;

use std::panic::AssertUnwindSafe;
use std::path::Path;

use polyfs_model::failure::{law, said};
use polyfs_model::toy::{Case, Config, Parts, Tell, World};

use super::{Failure, Weather, config, judge};

/// The most runs in one shrink.
const RUNS_MAX: u32 = 3000;

/// A failing seed after shrinking.
struct Explained {
    seed: u64,
    weather: Weather,
    before: Parts,
    after: Parts,
    runs: u32,
    failure: Failure,
}

/// Shrinks a failing seed, draws it in `file` (a page, or only the timeline if the name ends in .svg) and prints a
/// summary.
pub(crate) fn explain(seed: u64, weather: Weather, file: &Path) {
    let caught = |world: &mut World| failure_of(world, weather);
    // Most of the following runs may panic. Report that only once, at the end.
    let hook = std::panic::take_hook();
    std::panic::set_hook(Box::new(|_| {}));
    let (mut case, first) = Case::of(config(seed, weather), seed, caught);
    let law = first.as_ref().map(|failure| law(&failure.text).to_owned());
    let before = case.parts();
    let is_same = |failure: Failure| Some(self::law(&failure.text)) == law.as_deref();
    let runs = case.shrink(RUNS_MAX, |world| caught(world).is_some_and(is_same));
    let mut world = case.world(Tell::Keep);
    let last = caught(&mut world);
    std::panic::set_hook(hook);
    let Some(failure) = last else {
        eprintln!("seed {seed} does not fail when it is gone through again: {law:?}");
        return;
    };
    let explained = Explained {
        seed,
        weather,
        before,
        after: case.parts(),
        runs,
        failure,
    };
    let timeline = drawing::timeline(&world, &explained.failure);
    let text = if file.extension().is_some_and(|extension| extension == "svg") {
        timeline.to_svg()
    } else {
        drawing::page(&explained, &world, timeline).to_html()
    };
    std::fs::write(file, text).expect("the picture can be written");
    eprintln!("{}", summary(&explained));
    for call in drawing::calls(&world) {
        eprintln!("  {}", call.join("  "));
    }
    eprintln!("drawn: {}", file.display());
}

/// Runs and checks a world, catching panics.
fn failure_of(world: &mut World, weather: Weather) -> Option<Failure> {
    let judged = std::panic::catch_unwind(AssertUnwindSafe(|| judge(world, weather)));
    match judged {
        Ok(judged) => judged.err(),
        Err(panic) => Some(Failure::of(said(panic.as_ref()))),
    }
}

fn summary(explained: &Explained) -> String {
    let Explained {
        seed,
        weather,
        before,
        after,
        runs,
        failure,
    } = explained;
    let first = failure.text.lines().next().unwrap_or_default();
    let left = after.named().into_iter().zip(before.named());
    let left: Vec<String> = left
        .map(|((what, after), (_, before))| format!("{after} of {before} {what}"))
        .collect();
    format!(
        "seed {seed} of {} weather made small in {runs} runs: {}\n{first}",
        weather.name(),
        left.join(", ")
    )
}

/// A shrunk run is a valid run: if the original passes, it passes too.
#[test]
fn a_passing_run_still_passes_when_shrunk() {
    for (seed, weather) in [
        (300, Weather::Crowded),
        (301, Weather::Rough),
        (302, Weather::Stormy),
        (303, Weather::Regrown),
        (304, Weather::Growing),
    ] {
        let run = |world: &mut World| failure_of(world, weather).map(|failure| failure.text);
        let config = Config {
            calls: 100,
            ..config(seed, weather)
        };
        let (mut case, failure) = Case::of(config, seed, run);
        assert_eq!(failure, None);
        let runs = case.shrink(15, |world| {
            assert_eq!(run(world), None, "seed {seed} with less in it");
            false
        });
        assert_eq!(runs, 15, "less was left out than there is");
    }
}
