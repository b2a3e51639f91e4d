//! Seeds on a watched volume. Of every four, one unpacks files, one uses extensions and one defers metadata.

use std::time::Duration;

use polyfs_model::marks::Marks;
use polyfs_model::toy::{FEED_MARKS, Programs, World, audit_feed, start_watcher};

use super::{Weather, config, judge, seeds, tell};

/// Seeds of each weather when none are requested.
const SEEDS: u64 = 24;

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
    let is_chosen = polyfs_seeds::requested().is_some();
    let mut marks = Marks::of(FEED_MARKS);
    for seed in if is_chosen { seeds(weather) } else { 0..SEEDS } {
        let findings = findings(seed, weather, &mut marks);
        assert!(
            findings.is_empty(),
            "{} seed {seed} failed: {findings:#?}",
            weather.name()
        );
    }
    eprintln!("{marks}");
    for mark in required {
        assert!(is_chosen || marks.times(mark) > 0, "never happened: {mark}");
    }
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
