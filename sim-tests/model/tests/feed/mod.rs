//! Seeds on a watched volume. Of every four, one unpacks files, one uses extensions and one defers metadata.

use std::time::Duration;

use polyfs_model::marks::Marks;
use polyfs_model::toy::{FEED_MARKS, Programs, World, audit_feed, start_watcher};
use polyfs_seeds::Sweep;

use super::{Weather, config, cover, judge, tell};

fn findings(seed: u64, weather: Weather, marks: &mut Marks) -> Vec<String> {
    let mut config = config(seed, weather);
    if !seed.is_multiple_of(3) {
        (config.file_bytes_max, config.late_per_mille) = (20_000, 0);
    }
    let mut world = World::new(config, seed);
    world.unpacks = seed % 4 == 1;
    world.uses_extensions = seed % 4 == 2;
    start_watcher(&mut world, Duration::from_millis(seed % 5 * 400));
    let mut findings = Vec::new();
    if seed % 4 == 3 {
        world.defer_metadata(if seed % 8 == 3 {
            Programs::Bursts
        } else {
            Programs::Random
        });
        world.run(Duration::from_secs(3600));
        world.settle(Duration::from_secs(60));
    } else {
        findings.extend(judge(&mut world, weather).err().map(|it| it.text));
    }
    // Until abandoned marks have expired.
    world.settle(Duration::from_secs(30));
    tell(&world);
    [findings, audit_feed(&world, marks)].concat()
}

fn passes(weather: Weather, required: &[&str]) {
    // Seeds 3 and 7 have the two deferred workloads.
    let sweep = Sweep::new([7].into_iter().chain(0..7).chain(8..24), 5).named(weather.name());
    cover(sweep, FEED_MARKS, required, |seed, marks| {
        match &findings(seed, weather, marks)[..] {
            [] => Ok(()),
            findings => Err(format!("{findings:#?}")),
        }
    });
}

#[test]
fn watched_seeds_crowded() {
    passes(
        Weather::Crowded,
        &[
            "path reported",
            "consumer resumed",
            "grant waited for a mark",
            "write under a mark",
        ],
    );
}

#[test]
fn watched_seeds_stormy() {
    passes(Weather::Stormy, &["mark abandoned after a failover"]);
}

#[test]
fn watched_seeds_regrown() {
    passes(Weather::Regrown, &["split followed"]);
}
