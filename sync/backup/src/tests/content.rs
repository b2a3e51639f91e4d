//! What backups hold, and how much they read and send.

use rand::rngs::StdRng;
use rand::{RngExt as _, SeedableRng as _};

use super::volume::{MIB, PAGE};
use super::*;
use crate::Error;
use crate::delta::PATCHES_MAX;
use crate::format::Record;
use crate::packs::PackReader;

fn longest_chain(target: &Arc<Memory>, id: &str) -> usize {
    let repository = open(target).unwrap();
    let segments = repository.select(Some(id), None).unwrap().segments;
    PackReader::new(&repository).with_records(&segments, |records| {
        let patches = |record: Result<Record>| match record.unwrap() {
            Record::Chunk(chunk) => chunk.patches.len(),
            _ => 0,
        };
        records.map(patches).max().unwrap()
    })
}

#[test]
fn every_backup_equals_its_snapshot_through_random_changes_and_prunes() {
    const NAMES: [&str; 4] = ["a", "b", "d/c", "d/e"];
    for seed in polyfs_seeds::sample(0..4, 2) {
        eprintln!("POLYFS_SEED={seed}");
        let (mut rng, target) = (StdRng::seed_from_u64(seed), new_target(seed % 2 == 0));
        let (mut source, mut expected) = (Source::new(), BTreeMap::new());
        source.volume.write("a", 0, &noise(seed, 2 * MIB + 5000));
        source.volume.write("b", 0, &noise(seed + 1, 20 * PAGE));
        for round in 0..20 {
            for _ in 0..rng.random_range(0..6) {
                let name = NAMES[rng.random_range(0..4)];
                let span = if name == "a" {
                    2 * MIB + 9000
                } else {
                    22 * PAGE
                };
                let (offset, length) = (rng.random_range(0..span), rng.random_range(1..3 * PAGE));
                match rng.random_range(0..12) {
                    0..6 => source
                        .volume
                        .write(name, offset, &noise(rng.random(), length)),
                    6 => source.volume.write(name, offset, &vec![0; length]),
                    7 => source
                        .volume
                        .write(name, 0, &noise(rng.random(), length % 90)),
                    8 | 9 => source.volume.resize(name, span - offset / 4),
                    10 => source.volume.link("b", "d/e"),
                    _ => source.volume.unlink("d/c"),
                }
            }
            if rng.random_ratio(1, 12) {
                source.snapshots.clear();
            }
            let (id, _) = source.back_up(&target);
            assert_restores(&target, &id, &source.volume.tree());
            expected.insert(id, source.volume.tree());
            if round % 4 == 3 {
                prune(&target, 2, round * 100).unwrap();
            }
        }
        for id in ids(&target) {
            assert_restores(&target, &id, &expected[&id]);
        }
        assert!(verify(&target).is_clean());
    }
}

#[test]
fn scattered_changes_cost_their_pages_and_chains_stay_short() {
    let (target, mut source) = (new_target(true), Source::new());
    source.volume.write("db", 0, &noise(0, 2 * MIB));
    assert_eq!(source.back_up(&target).1.read_bytes, 2 * MIB as u64);
    assert_eq!(source.back_up(&target).1.read_bytes, 0);
    let (mut read, mut last) = (0, String::new());
    for round in 0..24 {
        for page in [round * 7, 256 + round * 9] {
            source
                .volume
                .write("db", page * PAGE + 1, &noise(page as u64 + 1, 10));
        }
        let (id, done) = source.back_up(&target);
        assert!(
            round >= PATCHES_MAX || done.read_bytes == 2 * PAGE as u64,
            "{done:?}"
        );
        assert!(done.sent_bytes < done.read_bytes + 20_000, "{done:?}");
        assert!(longest_chain(&target, &id) <= PATCHES_MAX);
        (read, last) = (read + done.read_bytes, id);
    }
    assert!(read <= 3 * 48 * PAGE as u64, "read {read}");
    assert_restores(&target, &last, &source.volume.tree());
}

#[test]
fn without_the_same_snapshot_everything_is_read_but_not_sent() {
    let (target, mut source) = (new_target(false), Source::with_files(1));
    source.back_up(&target);
    let changes: [fn(&mut Source); 3] = [
        |it| it.snapshots.clear(),
        // The era recurs after a rollback of the whole cluster.
        |it| {
            it.snapshots
                .iter_mut()
                .for_each(|snapshot| snapshot.nonce += 1)
        },
        |it| {
            it.cluster = polyfs_schema::recovery::successor(it.cluster, 1);
            let cluster = it.cluster;
            it.snapshots
                .iter_mut()
                .for_each(|snapshot| snapshot.cluster = cluster);
        },
    ];
    for change in changes {
        change(&mut source);
        let (_, done) = source.back_up(&target);
        assert!(
            done.read_bytes >= 120_000 && done.sent_bytes < 20_000,
            "{done:?}"
        );
    }
}

#[test]
fn lost_data_fails_the_backup_and_names_the_file() {
    let (target, mut source) = (new_target(false), Source::with_files(1));
    source.volume.lost.insert("d/third-name".into());
    let error = source.try_back_up(&target).unwrap_err();
    assert_eq!(error.to_string(), "cannot read ./d/third-name: lost");
    source.volume.lost.clear();
    source.volume.has_lost_bases = true;
    let error = source.try_back_up(&target).unwrap_err();
    assert!(
        error.to_string().contains("chunk map is incomplete"),
        "{error}"
    );
    assert!(ids(&target).is_empty());
}

#[test]
fn a_path_brings_its_parents_and_the_content_of_its_links() {
    let (target, mut source) = (new_target(false), Source::with_files(1));
    source.volume.link("first-name", "d/link-1");
    source.volume.link("first-name", "d/link-2");
    source.volume.write("d/sparse", 3 * PAGE, b"x");
    let (id, _) = source.back_up(&target);
    let restored = |path: &str| {
        let mut sink = Collector::default();
        restore_into(&target, &id, path, &mut sink).map(|()| sink)
    };
    let (mut expected, sink) = (source.volume.tree(), restored("/d/").unwrap());
    expected.retain(|name, _| name.starts_with("d/"));
    assert!(sink.tree() == expected);
    assert_eq!(
        sink.entries["d/link-2"].0.kind,
        Kind::HardLink(EntryPath::parse(b"d/link-1").unwrap())
    );
    assert_eq!(sink.received_bytes, 120_001, "the hole is not sent");
    let sink = restored("d/link-2").unwrap();
    assert_eq!(Vec::from_iter(sink.entries.keys()), ["", "d", "d/link-2"]);
    assert!(sink.tree()["d/link-2"] == expected["d/link-2"]);
    for missing in ["d/link", "inline/below"] {
        assert!(matches!(restored(missing), Err(Error::NoSuchPath(_))));
    }
}

#[test]
fn a_dump_has_no_entries_for_the_directories_above_its_path() {
    let (target, mut source) = (new_target(false), Source::with_files(1));
    source.volume.write("d/f", 0, b"x");
    let (id, _) = source.back_up(&target);
    let repository = open(&target).unwrap();
    let dump = |path: &str| {
        let path = EntryPath::parse(path.as_bytes()).unwrap();
        let restore = Restore::prepare(&repository, Some(&id), None, path).unwrap();
        let (mut output, problems) = (Vec::new(), polyfs_transfer::Problems::new(|_| {}));
        crate::dump(&repository, &restore, &mut output, &problems, |_| {}).unwrap();
        output
    };
    let names = |path: &str| {
        let mut archive = polyfs_transfer::tar::reader(Box::new(io::Cursor::new(dump(path))));
        let mut sink = Collector::default();
        archive.send_to(&mut sink).unwrap();
        Vec::from_iter(sink.entries.into_keys())
    };
    let below = source.volume.tree().into_keys();
    let below = Vec::from_iter(below.filter(|it| it.starts_with("d/")));
    assert_eq!(names("/d"), [vec!["d".into()], below].concat());
    assert_eq!(names("/")[0], "", "a whole volume keeps its root");
    assert_eq!(dump("/d/f"), b"x");
}

#[test]
fn a_restore_continues_after_any_entry() {
    let (target, mut source) = (new_target(false), Source::with_files(1));
    source.volume.link("first-name", "d/link");
    let (id, done) = source.back_up(&target);
    for capacity in 0..usize::try_from(done.entries).unwrap() {
        let mut sink = Collector {
            capacity: Some(capacity),
            ..Collector::default()
        };
        assert!(restore_into(&target, &id, "", &mut sink).is_err());
        sink.capacity = None;
        sink.entries.retain(|_, it| it.0.kind != Kind::Directory);
        restore_into(&target, &id, "", &mut sink).unwrap();
        assert!(sink.tree() == source.volume.tree());
        assert_eq!(
            (sink.entries.len() as u64, sink.received_bytes as u64),
            (done.entries, done.bytes)
        );
    }
}

#[test]
fn a_pack_that_is_mostly_unused_goes_with_the_old_backups() {
    let (target, mut source) = (new_target(false), Source::new());
    source.volume.write("a-kept", 0, &noise(1, 5000));
    source.volume.write("b-deleted", 0, &noise(2, 200_000));
    source.back_up(&target);
    source.volume.unlink("b-deleted");
    source.back_up(&target);
    let (id, done) = source.back_up(&target);
    assert_eq!(done.read_bytes, 5000);
    let retired = prune(&target, 1, 0).unwrap();
    assert!(retired.deleted_bytes == 0 && retired.retired_bytes > 200_000);
    assert_eq!(prune(&target, 1, 99).unwrap().deleted_bytes, 0);
    assert_eq!(
        prune(&target, 1, 100).unwrap().deleted_bytes,
        retired.retired_bytes
    );
    assert!(target.files().values().map(Vec::len).sum::<usize>() < 30_000);
    assert_restores(&target, &id, &source.volume.tree());
}

#[test]
fn volumes_share_a_repository_and_are_pruned_apart() {
    let (target, mut one, mut other) = (
        new_target(true),
        Source::with_files(1),
        Source::with_files(2),
    );
    other.name = "web";
    let (old, _) = other.back_up(&target);
    let all = [one.back_up(&target).0, one.back_up(&target).0];
    let repository = open(&target).unwrap();
    let chosen = |volume| repository.select(None, volume).map(|it| it.summary.id);
    assert_eq!(chosen(Some(NAME)).unwrap(), all[1]);
    assert!(matches!(chosen(None), Err(Error::SeveralVolumes(it)) if it == [NAME, "web"]));
    assert!(matches!(chosen(Some("none")), Err(Error::NoBackup(_))));
    prune(&target, 1, 0).unwrap();
    assert_eq!(ids(&target), [all[1].clone(), old]);
}

#[test]
fn the_target_shows_no_name_or_content() {
    let (target, mut source) = (new_target(false), Source::with_files(1));
    source.back_up(&target);
    let sample = &source.volume.tree()["first-name"][..16];
    for (path, content) in target.files() {
        let visible = [path.as_bytes(), &content].concat();
        for secret in [
            NAME.as_bytes(),
            b"-name",
            b"confidential",
            b"user.tag",
            sample,
        ] {
            assert!(
                !visible.windows(secret.len()).any(|it| it == secret),
                "{path}"
            );
        }
    }
}

#[test]
fn a_backup_reads_the_pages_of_a_sparse_file_and_not_its_chunks() {
    let (target, mut source) = (new_target(false), Source::new());
    for round in 0..2 {
        for chunk in 0..4 {
            let offset = (4 * round + chunk) * MIB + 7 * PAGE;
            source
                .volume
                .write("image", offset, &noise(offset as u64, PAGE));
        }
        source.volume.resize("image", 4 * (round + 1) * MIB);
        let (id, progress) = source.back_up(&target);
        assert_eq!(progress.read_bytes, 4 * PAGE as u64);
        assert_restores(&target, &id, &source.volume.tree());
    }
}

#[test]
fn a_path_of_any_length_is_backed_up() {
    let (target, mut source) = (new_target(false), Source::new());
    // The second is longer than any message.
    for length in [70_000, 3 * MIB] {
        let name = format!("d/{}", "x".repeat(length));
        source.volume.write(&name, 0, b"deep");
        source.volume.link(&name, &format!("{name}-link"));
    }
    let (id, _) = source.back_up(&target);
    assert_restores(&target, &id, &source.volume.tree());
}
