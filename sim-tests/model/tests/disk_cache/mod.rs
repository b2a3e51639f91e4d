//! Seeds whose mounts share a disk cache, with tree walks, upgrades, deferred metadata, snapshots and clones.

use polyfs_model::generate::Mix;
use polyfs_model::marks::Marks;
use polyfs_model::snapshots::Plan;
use polyfs_model::toy::{
    Config, DEFERRED_MARKS, Programs, World, disk_cache_hits, enable_disk_cache, run_snapshots,
};
use polyfs_seeds::Sweep;

use super::{Weather, config, deferred, judge, tell};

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
        .inspect_err(|_| tell(&world))
        .map_err(|failure| failure.text)
}

#[test]
fn cached_reads_are_linearizable() {
    for weather in [Weather::Stormy, Weather::Regrown] {
        // Seeds 3 to 5 have every variant.
        let sweep = Sweep::new((3..600).chain(0..3), 3).named(weather.name());
        sweep.cover(
            &mut 0,
            |seed, hits| run(seed, weather).map(|count| *hits += count),
            |hits| Vec::from_iter((*hits == 0).then_some("a read from the cache")),
        );
    }
}
