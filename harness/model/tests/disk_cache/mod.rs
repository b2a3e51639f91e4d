//! Seeds whose mounts share a disk cache, with tree walks, upgrades, deferred metadata, snapshots and clones.

use std::ops::Range;

use polyfs_model::failure::said;
use polyfs_model::generate::Mix;
use polyfs_model::marks::Marks;
use polyfs_model::snapshots::Plan;
use polyfs_model::toy::{
    Config, DEFERRED_MARKS, Programs, World, disk_cache_hits, enable_disk_cache, run_snapshots,
};

use super::{Weather, config, deferred, failures_max, judge, seeds};

const SEEDS: Range<u64> = 0..12;

/// Returns the number of hits.
fn run(seed: u64, weather: Weather) -> Result<u64, String> {
    let config = Config {
        clients: 3,
        file_bytes_max: 9000,
        mix: Mix::Content,
        ..config(seed, weather)
    };
    let (mut world, is_deferred) = (World::new(config, seed), seed % 4 == 3);
    enable_disk_cache(&mut world);
    world.walks_trees = seed.is_multiple_of(2);
    if is_deferred {
        world.defer_metadata(Programs::Random);
    }
    if seed % 5 == 4 {
        world.upgrade_mounts_every(40 + seed % 20);
    }
    if seed % 6 == 5 && weather == Weather::Stormy {
        run_snapshots(
            &mut world,
            Plan {
                snapshots: 4,
                has_large_files: false,
                has_faults: true,
            },
        );
    }
    let checked = match is_deferred {
        true => deferred::judge(&mut world, weather, &mut Marks::of(DEFERRED_MARKS)),
        false => judge(&mut world, weather),
    };
    checked
        .map(|()| disk_cache_hits(&world))
        .map_err(|failure| failure.text)
}

fn passes(usual: Range<u64>) {
    let is_chosen = polyfs_seeds::requested().is_some();
    for weather in [Weather::Stormy, Weather::Regrown] {
        let mut hits = 0;
        let fails = |seed: &u64| {
            let result = std::panic::catch_unwind(|| run(*seed, weather))
                .unwrap_or_else(|panic| Err(said(panic.as_ref())));
            match &result {
                Ok(count) => hits += count,
                Err(error) => eprintln!("{} seed {seed} failed: {error}", weather.name()),
            }
            result.is_err()
        };
        let seeds = if is_chosen {
            seeds(weather)
        } else {
            usual.clone()
        };
        let failed: Vec<u64> = seeds.filter(fails).take(failures_max()).collect();
        eprintln!("{}: {hits} hits", weather.name());
        assert!(
            failed.is_empty(),
            "failed: {failed:?}; replay with POLYFS_SEED"
        );
        assert!(is_chosen || hits > 0, "no read came from the cache");
    }
}

#[test]
fn cached_reads_are_linearizable() {
    passes(SEEDS);
}

#[test]
#[ignore = "nightly"]
fn many_more() {
    passes(SEEDS.end..600);
}
