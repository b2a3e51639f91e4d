//! Files that are rewritten with O_TRUNC, and grow from inline content into chunks (P9).

use polyfs_model::generate::Mix;
use polyfs_model::toy::{Config, World};

use super::{config, variant_passes};

#[test]
fn rewrites_of_inline_files_are_linearizable() {
    let required = [
        "emptied with a write-back",
        "large inline file edited",
        "inline to chunks",
    ];
    variant_passes(40, &required, |seed, weather| {
        let config = Config {
            mix: Mix::Content,
            file_bytes_max: [9_000, 36_000][usize::from(seed % 2 == 1)],
            ..config(seed, weather)
        };
        let mut world = World::new(config, seed);
        world.rewrites = true;
        world
    });
}
