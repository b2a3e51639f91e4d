//! What remains of a backup when one object of its repository fails, and what a repair achieves.

use std::collections::BTreeSet;

use polyfs_mirror::{Remote as _, TreePath};
use polyfs_transfer::{Loss, Problems};
use rand::rngs::StdRng;
use rand::{RngExt as _, SeedableRng as _};

use super::volume::{MIB, PAGE};
use super::*;
use crate::repository::dir;
use crate::{Error, Verification};

#[derive(Clone, Copy, Debug, PartialEq)]
enum Fault {
    Flipped,
    Truncated,
    Removed,
    Unreadable,
}

/// `at` is taken modulo the file's size.
fn inject(target: &Arc<Memory>, path: &str, fault: Fault, at: usize) {
    let file = TreePath::new(path).unwrap();
    let mut content = target.files().remove(&file).unwrap();
    let at = at % content.len();
    match fault {
        Fault::Flipped => {
            content[at] ^= 1;
            target.put(path, &content);
        }
        Fault::Truncated => target.put(path, &content[..at]),
        Fault::Removed => target.delete(path),
        Fault::Unreadable => {
            // A replacement is on other sectors.
            let version =
                move |it: &Memory, file: &TreePath| it.stat(file).unwrap().map(|it| it.version);
            let (bad, weak) = (version(target, &file), Arc::downgrade(target));
            target.set_hook(move |call, path| {
                match call == "read"
                    && *path == file
                    && version(&weak.upgrade().unwrap(), path) == bad
                {
                    true => Err(io::Error::other("bad sector")),
                    false => Ok(()),
                }
            });
        }
    }
}

fn salvage(repository: &Repository, id: &str) -> Result<(Collector, Problems)> {
    let (mut sink, problems) = (Collector::default(), Problems::new(|_| {}));
    let restore = Restore::prepare_paths(repository, Some(id), None, &[])?;
    restore.run_tolerant(repository, &mut sink, Duration::MAX, &|_| {}, &problems)?;
    Ok((sink, problems))
}

fn repair(repository: &Repository) -> Verification {
    crate::verify(repository, None, Some(time(0)), &|_, _| {}).unwrap()
}

/// Every file is right or named, and never both. Returns the named ones.
fn assert_right_or_named(repository: &Repository, id: &str, expected: &Tree) -> Vec<EntryPath> {
    let (sink, problems) = salvage(repository, id).unwrap();
    assert!(
        problems.list().iter().all(|it| it.loss != Loss::Names),
        "the file list is lost"
    );
    let named = BTreeSet::from_iter(problems.list().into_iter().map(|it| it.path));
    let restored = sink.tree();
    for (name, content) in expected {
        let is_named = named.iter().any(|it| text(it) == *name);
        assert!(
            restored.get(name) == (!is_named).then_some(content),
            "{name} is neither right nor named"
        );
    }
    named.into_iter().collect()
}

/// Two backups with patches and links, an unfinished one, and every kind of list.
fn history(rng: &mut StdRng) -> (Arc<Memory>, Source, BTreeMap<String, Tree>) {
    let (target, mut source, mut trees) = (new_target(true), Source::new(), BTreeMap::new());
    for name in ["a", "b", "d/c"] {
        let content = noise(rng.random(), rng.random_range(3 * PAGE..7 * PAGE));
        source.volume.write(name, 0, &content);
    }
    source.volume.write("a", MIB, b"a second chunk");
    source.volume.write("inline", 0, b"small");
    source.volume.link("b", "d/link");
    source.exclude = vec![Exclude::parse("*.tmp").unwrap()];
    for _ in 0..2 {
        source
            .volume
            .write("b", rng.random_range(0..PAGE), &noise(rng.random(), 9));
        trees.insert(source.back_up(&target).0, source.volume.tree());
    }
    source
        .volume
        .write("d/new", 0, &noise(rng.random(), 40_000));
    source.volume.write("a", 0, b"changed");
    target.set_hook(|call, path| {
        match call == "write" && path.as_bytes().starts_with(b"backups/") {
            true => Err(io::Error::other("killed")),
            false => Ok(()),
        }
    });
    source.try_back_up(&target).unwrap_err();
    target.set_hook(|_, _| Ok(()));
    for dir in [dir::RETIRED, dir::EXCLUDED, dir::VERIFIED] {
        open(&target)
            .unwrap()
            .write_list(dir, time(0), Vec::new())
            .unwrap();
    }
    assert!(
        dir::EXPENDABLE
            .iter()
            .all(|it| !paths(&target, it).is_empty())
    );
    (target, source, trees)
}

#[test]
fn any_bad_object_costs_only_named_files_and_a_repair_heals_it() {
    const FAULTS: [Fault; 4] = [
        Fault::Flipped,
        Fault::Truncated,
        Fault::Removed,
        Fault::Unreadable,
    ];
    for seed in polyfs_seeds::sample(0..8, 1) {
        let mut rng = StdRng::seed_from_u64(seed);
        let ((original, source, trees), mut losses) = (history(&mut rng), 0);
        for path in paths(&original, "") {
            // The sample gives a pack of data every fault, and any other object one.
            let chosen = FAULTS[rng.random_range(0..4)];
            let has_all = polyfs_seeds::runs_all() || is_data_pack(&path);
            for fault in FAULTS.into_iter().filter(|it| has_all || *it == chosen) {
                eprintln!("POLYFS_SEED={seed}: {path} is {fault:?}");
                let target = copy_of(&original, rng.random());
                inject(&target, &path, fault, rng.random_range(0..MIB));
                let repository = open(&target).unwrap();
                let restore =
                    |(id, tree): (&String, &Tree)| assert_right_or_named(&repository, id, tree);
                let named = Vec::from_iter(trees.iter().map(restore));
                let found = repair(&repository);
                assert!(
                    found.damaged.union(&found.missing).all(|it| *it == path),
                    "{found:?}"
                );
                for (id, named) in trees.keys().zip(named) {
                    assert!(named.is_empty() || is_data_pack(&path), "{named:?}");
                    assert_eq!(
                        found.impacts.get(id).cloned().unwrap_or_default().paths,
                        named
                    );
                    losses += named.len();
                }
                let (id, _) = source.clone().back_up(&target);
                assert_restores(&target, &id, &source.volume.tree());
                // A repair keeps what has no copy and may become readable, so its older backup still reports it.
                let is_kept = path.starts_with(dir::EXTRAS) && fault == Fault::Unreadable;
                let only = (is_data_pack(&path) || is_kept).then_some(&*id);
                let after = crate::verify(&repository, only, None, &|_, _| {}).unwrap();
                assert!(after.is_clean(), "{after:?}");
            }
        }
        assert!(losses > 0);
    }
}

#[test]
fn a_flipped_bit_spares_the_other_blocks_of_its_pack() {
    let (target, mut source) = (new_target(false), Source::new());
    source.volume.write("a", 0, &noise(1, 5000));
    source.volume.write("b", 0, &noise(2, 200_000));
    let (id, _) = source.back_up(&target);
    inject(
        &target,
        &paths(&target, "packs/0/")[0],
        Fault::Flipped,
        150_000,
    );
    let named = assert_right_or_named(&open(&target).unwrap(), &id, &source.volume.tree());
    assert_eq!(Vec::from_iter(named.iter().map(text)), ["b"]);
}

#[test]
fn a_failure_of_the_whole_target_is_not_damage() {
    let (target, mut source) = (new_target(false), Source::with_files(1));
    let (id, _) = source.back_up(&target);
    let (repository, before) = (open(&target).unwrap(), target.files());
    for kind in [io::ErrorKind::PermissionDenied, io::ErrorKind::NotFound] {
        target.set_hook(move |call, path| {
            match call == "read" && !path.as_bytes().starts_with(b"backups/") {
                true => Err(kind.into()),
                false => Ok(()),
            }
        });
        assert!(matches!(salvage(&repository, &id), Err(Error::Target(..))));
        assert!(crate::verify(&repository, None, Some(time(0)), &|_, _| {}).is_err());
        assert!(target.files() == before);
    }
}

#[test]
fn a_gap_in_the_file_list_mixes_up_no_data() {
    use crate::format::{self, Blob, PackId};

    let (target, mut source) = (new_target(false), Source::with_files(1));
    source.volume.write("first-name", MIB, b"a second chunk");
    source.back_up(&target);
    let (repository, expected) = (open(&target).unwrap(), source.volume.tree());
    let mut name = repository.manifest_names().unwrap().remove(0);
    let mut manifest = repository.manifest(&name).unwrap().unwrap();
    // Each record gets a segment of its own.
    let (pack, mut content, mut segments) = (PackId { run: 1, number: 0 }, Vec::new(), Vec::new());
    crate::packs::PackReader::new(&repository).with_records(&manifest.segments, |records| {
        for record in records {
            let offset = content.len();
            format::put(&mut content, &record.unwrap());
            let length = u32::try_from(content.len() - offset).unwrap();
            segments.push(Blob {
                digest: blake3::hash(&content[offset..]).into(),
                pack,
                offset: offset.try_into().unwrap(),
                stored_bytes: length,
                length,
            });
        }
    });
    target.put(&pack.path(), &repository.encrypt(&content).unwrap());
    for lost in 0..segments.len() {
        manifest.segments = segments.clone();
        manifest.segments[lost].digest[0] ^= 1;
        name.id = format!("{lost:012x}");
        repository.write(&name.path(), &manifest).unwrap();
        let (sink, problems) = salvage(&repository, &name.id).unwrap();
        assert!(problems.list().iter().any(|it| it.loss == Loss::Names));
        assert!(
            sink.tree().iter().all(|(name, it)| expected[name] == *it),
            "record {lost}"
        );
        assert!(sink.tree().len() + 1 >= expected.len(), "record {lost}");
    }
}
