//! Seeds with snapshots and clones. Odd seeds defer metadata.

use std::ops::Range;
use std::time::Duration;

use polyfs_model::failure::said;
use polyfs_model::marks::Marks;
use polyfs_model::snapshots::{MARKS, Plan};
use polyfs_model::toy::{DEFERRED_MARKS, Programs, World, run_snapshots};

use super::{Weather, config, deferred, failures_max, judge, seeds};

const SEEDS: Range<u64> = 0..8;

fn run(seed: u64, weather: Weather) -> Result<Marks, String> {
    let mut config = config(seed, weather);
    config.calls /= 2;
    // The workload outlasts the usual calls, and a world's splits are limited.
    config.split_every = config
        .split_every
        .map(|it| it * 2 + Duration::from_millis(300));
    let plan = Plan {
        snapshots: 8,
        has_large_files: seed % 7 == 6,
        has_faults: weather.is_rough(),
    };
    let (mut world, is_deferred) = (World::new(config, seed), seed % 2 == 1);
    if is_deferred {
        world.defer_metadata(if seed % 4 == 1 {
            Programs::Bursts
        } else {
            Programs::Random
        });
    }
    world.uses_extensions = seed % 4 == 2;
    if seed % 5 == 4 {
        world.upgrade_mounts_every(80 + seed % 20);
    }
    let marks = run_snapshots(&mut world, plan);
    let judged = match is_deferred {
        true => deferred::judge(&mut world, weather, &mut Marks::of(DEFERRED_MARKS)),
        false => judge(&mut world, weather),
    };
    judged.map(|()| marks).map_err(|failure| failure.text)
}

fn passes(weather: Weather, usual: Range<u64>) {
    let is_chosen = polyfs_seeds::requested().is_some();
    let mut marks = Marks::of(MARKS);
    let fails = |seed: &u64| {
        let result = std::panic::catch_unwind(|| run(*seed, weather))
            .unwrap_or_else(|panic| Err(said(panic.as_ref())));
        match &result {
            Ok(met) => marks.add(met),
            Err(error) => eprintln!("{} seed {seed} failed: {error}", weather.name()),
        }
        result.is_err()
    };
    let failed: Vec<u64> = if is_chosen { seeds(weather) } else { usual }
        .filter(fails)
        .take(failures_max())
        .collect();
    eprintln!("{marks}");
    assert!(
        failed.is_empty(),
        "failed: {failed:?}; replay with POLYFS_SEED"
    );
    for mark in MARKS[0]
        .1
        .iter()
        .filter(|it| weather.is_rough() || **it != "writer crashed")
    {
        assert!(is_chosen || marks.times(mark) > 0, "never happened: {mark}");
    }
}

#[test]
fn with_splits() {
    passes(Weather::Growing, SEEDS);
}

/// A mount closes just before three quick splits.
#[test]
fn waits_for_a_closed_mount_do_not_add_up() {
    run(95, Weather::Growing).unwrap();
}

#[test]
fn with_faults() {
    passes(Weather::Stormy, SEEDS);
}

#[test]
fn with_both() {
    passes(Weather::Regrown, SEEDS);
}

#[test]
#[ignore = "nightly"]
fn many_more() {
    for weather in [Weather::Growing, Weather::Stormy, Weather::Regrown] {
        passes(weather, SEEDS.end..200);
    }
}
