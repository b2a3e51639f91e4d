//! Runs of synced appends, whose data entries carry the size (P17).

use polyfs_model::generate::Mix;
use polyfs_model::toy::{Config, World};

use super::{config, variant_passes};

#[test]
fn appends_to_open_tails_are_linearizable() {
    let required = [
        "tail opened",
        "append to an open tail",
        "tail closed",
        "tail recovered",
    ];
    variant_passes(40, &required, |seed, weather| {
        let config = Config {
            mix: Mix::Content,
            file_bytes_max: 20_000,
            ..config(seed, weather)
        };
        let mut world = World::new(config, seed);
        world.appends = true;
        world
    });
}
