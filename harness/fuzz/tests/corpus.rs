//! Replays the corpus through the fuzz targets.

use std::collections::BTreeMap;
use std::panic::AssertUnwindSafe;
use std::path::{Path, PathBuf};

use polyfs_fuzz::{TARGETS, Target, samples, values};
use polyfs_memory_disk::Rng;

/// The number of corrupted values of each type.
const DAMAGED: usize = 10_000;

fn inputs(target: &str) -> BTreeMap<PathBuf, Vec<u8>> {
    let folder = Path::new(env!("CARGO_MANIFEST_DIR"))
        .join("corpus")
        .join(target);
    let files = std::fs::read_dir(&folder);
    let files = files.unwrap_or_else(|error| panic!("{}: {error}", folder.display()));
    let read = |file: std::io::Result<std::fs::DirEntry>| {
        let path = file.expect("the folder is readable").path();
        let input = std::fs::read(&path).expect("so are its files");
        (path, input)
    };
    files.map(read).collect()
}

/// Checks that a target has inputs, and that all of them pass.
fn replay(name: &str) {
    let target = TARGETS.iter().find(|target| target.name == name);
    let Target { run, .. } = target.expect("a target of that name");
    let inputs = inputs(name);
    assert!(
        !inputs.is_empty(),
        "{name} has no corpus: cargo run -p polyfs-fuzz --example seeds"
    );
    for (file, input) in inputs {
        let held = std::panic::catch_unwind(AssertUnwindSafe(|| run(&input)));
        assert!(held.is_ok(), "{} does not hold any more", file.display());
    }
}

macro_rules! replays {
    ($($name:ident)*) => {
        $(#[test]
        fn $name() {
            replay(stringify!($name));
        })*

        #[test]
        fn every_target_is_replayed_and_bound_to_the_fuzzer() {
            let names: Vec<&str> = TARGETS.iter().map(|target| target.name).collect();
            assert_eq!(names, [$(stringify!($name)),*]);
            let manifest = include_str!("../Cargo.toml");
            for name in names {
                let path = format!("path = \"fuzz_targets/{name}.rs\"");
                assert!(manifest.contains(&path), "{name} has no binary");
            }
        }
    };
}

replays! { briefcase backup tar trace kubernetes cache messages mirror values frames log records snapshot config requests region }

/// The corpus would be of little use if the decoders rejected all of it.
#[test]
fn every_decoder_accepts_an_input_of_the_corpus() {
    let inputs = inputs("values");
    let mut tags = BTreeMap::new();
    for decoder in values::decoders() {
        let tag = values::tag(decoder);
        let other = tags.insert(tag, decoder.name);
        assert_eq!(other, None, "{} needs another name", decoder.name);
        let own = inputs.values().filter_map(|input| input.strip_prefix(&tag));
        let taken = own.filter(|input| values::is_taken(decoder, input));
        assert!(
            taken.count() >= (decoder.variants)().max(1),
            "{} is missing: cargo run -p polyfs-fuzz --example seeds",
            decoder.name
        );
    }
}

/// Input from disk and network is untrusted. Truncated at every byte and mutated at random, it never causes a panic,
/// and some corruption is detected.
#[test]
fn every_decoder_survives_truncated_and_mutated_input() {
    for decoder in values::decoders() {
        let name = decoder.name;
        let mut rng = Rng::new(7);
        let samples = samples::of(&mut rng, decoder);
        for sample in &samples {
            assert!(values::is_taken(decoder, sample), "{name}: {sample:?}");
            for end in 0..sample.len() {
                let cut = (decoder.again)(&sample[..end]);
                assert!(cut.is_err(), "{name} cut at {end} of {sample:?} is one");
            }
        }
        let mut refused = 0;
        for round in 0..DAMAGED {
            let mut bytes = samples[round % samples.len()].clone();
            samples::damage(&mut rng, &mut bytes);
            refused += usize::from(!values::is_taken(decoder, &bytes));
        }
        assert!(refused > 0, "{name}: damage is noticed now and then");
    }
}
