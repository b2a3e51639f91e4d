//! Seeds with snapshots and clones. Odd seeds defer metadata.

use std::time::Duration;

use polyfs_model::marks::Marks;
use polyfs_model::snapshots::{MARKS, Plan};
use polyfs_model::toy::{DEFERRED_MARKS, Programs, World, run_snapshots};
use polyfs_seeds::Sweep;

use super::{Weather, config, cover, deferred, judge};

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

fn passes(weather: Weather, sample: usize) {
    let mut required = MARKS[0].1.to_vec();
    required.retain(|mark| weather.is_rough() || *mark != "writer crashed");
    // Seeds 4 to 7 have every variant.
    let sweep = Sweep::new((4..200).chain(0..4), sample).named(weather.name());
    cover(sweep, MARKS, &required, |seed, marks| {
        run(seed, weather).map(|reached| marks.add(&reached))
    });
}

#[test]
fn with_splits() {
    passes(Weather::Growing, 4);
}

/// A mount closes just before three quick splits.
#[test]
fn waits_for_a_closed_mount_do_not_add_up() {
    run(95, Weather::Growing).unwrap();
}

#[test]
fn with_faults() {
    passes(Weather::Stormy, 2);
}

#[test]
fn with_both() {
    passes(Weather::Regrown, 2);
}
