//! Full sticks and reclaimed space.

use std::io::{ErrorKind, Seek as _, SeekFrom, Write as _};
use std::os::unix::fs::FileExt as _;

use rand::RngExt as _;

use super::{Files, MIB, ROOT, Site, Stick, noise, save, seeds};

#[test]
fn a_full_mount_keeps_what_it_accepted_and_reuses_deleted_space() {
    for mut rng in seeds(1) {
        let stick = Stick::new(4);
        let (mut fs, mut model) = (stick.mount(), Files::new());
        for round in 0..3 {
            for index in 0.. {
                let (name, content) = (
                    format!("{round}-{index}"),
                    noise(rng.random(), rng.random_range(1..100_000)),
                );
                if let Err(error) = save(&mut fs, &name, &content) {
                    assert_eq!(error.kind(), ErrorKind::StorageFull);
                    assert!(index > 5, "deleted space was not reused");
                    fs.remove(ROOT, name.as_bytes(), false).unwrap();
                    break;
                }
                model.insert(name, content);
            }
            fs.tick().unwrap();
            assert!(stick.files() == model);
            for name in model.clone().keys().step_by(3) {
                let ino = fs.lookup(ROOT, name.as_bytes()).unwrap().ino;
                fs.remove(ROOT, name.as_bytes(), false).unwrap();
                fs.forget(ino);
                fs.tick().unwrap();
                model.remove(name);
            }
        }
    }
}

#[test]
fn a_sync_to_a_full_stick_copies_what_fits() {
    let (office, stick) = (Site::new("office"), Stick::new(5));
    office.tree.put("huge", &noise(0, 5 * MIB));
    office.tree.put("old", &noise(1, 2 * MIB));
    let report = office.try_sync(&stick).unwrap();
    assert!(
        matches!(&report.failed[..], [problem] if problem.reason.contains("no space")),
        "{report:?}"
    );
    assert_eq!(Vec::from_iter(stick.files().keys()), ["old"]);
    assert_eq!(office.files().len(), 2);

    // It fits only after the deletion is committed and its space reclaimed.
    office.tree.put("new", &noise(2, 3 * MIB));
    office.tree.delete("huge");
    office.tree.delete("old");
    office.sync(&stick);
    office.tree.delete("new");
    office.sync(&stick);
    assert!(stick.image().used_bytes() < 100_000);
}

#[test]
fn small_packs_and_old_manifests_do_not_accumulate() {
    let stick = Stick::new(64);
    for seed in 0..40 {
        let mut fs = stick.mount();
        save(&mut fs, &seed.to_string(), &noise(seed, 10)).unwrap();
        fs.close().unwrap();
    }
    assert_eq!(stick.files().len(), 40);
    assert!(stick.image().files.len() < 30);
}

#[test]
fn a_sparse_file_that_is_larger_than_the_stick_fits() {
    let (scratch, stick) = (tempfile::tempdir().unwrap(), Stick::new(4));
    let mut image = std::fs::File::create(scratch.path().join("image")).unwrap();
    for index in 0..8 {
        image.seek(SeekFrom::Start(index << 20)).unwrap();
        image.write_all(&noise(index, 4096)).unwrap();
    }
    let peer = crate::Peer::directory(scratch.path(), false).unwrap();
    let report = crate::sync(
        stick.open().unwrap(),
        &peer,
        polyfs_mirror::Options::new("b"),
        &(),
    )
    .unwrap();
    assert!(report.is_complete(), "{report:?}");
    assert!(stick.files()["image"] == std::fs::read(scratch.path().join("image")).unwrap());
}

#[test]
fn a_thin_image_of_a_tebibyte_passes_through_a_briefcase() {
    const OFFSETS: [u64; 3] = [0, (1 << 39) + 5000, (1 << 39) + (1 << 20) - 2];
    let (sites, stick) = (
        [(); 2].map(|()| tempfile::tempdir().unwrap()),
        Stick::new(8),
    );
    let image = std::fs::File::create(sites[0].path().join("image")).unwrap();
    image.set_len(1 << 40).unwrap();
    for offset in OFFSETS {
        image.write_all_at(b"data", offset).unwrap();
    }
    for site in &sites {
        let peer = crate::Peer::directory(site.path(), false).unwrap();
        let options = polyfs_mirror::Options::new("b");
        let report = crate::sync(stick.open().unwrap(), &peer, options, &()).unwrap();
        assert!(report.is_complete(), "{report:?}");
    }
    let copy = std::fs::File::open(sites[1].path().join("image")).unwrap();
    assert_eq!(copy.metadata().unwrap().len(), 1 << 40);
    for offset in OFFSETS {
        let mut found = [1; 5];
        copy.read_exact_at(&mut found, offset).unwrap();
        assert_eq!(&found, b"data\0");
    }
}
