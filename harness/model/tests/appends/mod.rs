//! Runs of synced appends, whose data entries carry the size (P17).

use polyfs_model::generate::Mix;
use polyfs_model::marks::Marks;
use polyfs_model::toy::{Config, MARKS, World};

use super::{Weather, config, is_replay, judge, seeds, tell};

#[test]
fn appends_to_open_tails_are_linearizable() {
    let count = polyfs_seeds::requested().map_or(40, |_| usize::MAX);
    let mut marks = Marks::of(MARKS);
    for weather in [Weather::Crowded, Weather::Stormy, Weather::Regrown] {
        for seed in seeds(weather).take(count) {
            let config = Config {
                mix: Mix::Content,
                file_bytes_max: 20_000,
                ..config(seed, weather)
            };
            let mut world = World::new(config, seed);
            world.appends = true;
            if let Err(failure) = judge(&mut world, weather) {
                tell(&world);
                panic!("{} seed {seed} failed: {}", weather.name(), failure.text);
            }
            marks.add(world.marks());
        }
    }
    for mark in [
        "tail opened",
        "append to an open tail",
        "tail closed",
        "tail recovered",
    ] {
        eprintln!("{mark}: {}", marks.times(mark));
        assert!(is_replay() || marks.times(mark) > 0, "not reached: {mark}");
    }
}
