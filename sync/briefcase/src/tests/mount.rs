//! The mounted filesystem against a model, with the stick pulled at every write.

use std::io::ErrorKind;

use rand::RngExt as _;

use super::{Files, MIB, ROOT, Stick, noise, resize, save, seeds};
use crate::Kind;

#[test]
fn a_pulled_stick_opens_at_its_last_or_previous_state() {
    for mut rng in seeds(3) {
        let stick = Stick::new(64);
        let (mut fs, mut model) = (stick.mount(), Files::new());
        for _ in 0..20 {
            let previous = model.clone();
            let [name, other] = [(); 2].map(|()| rng.random_range(0..3).to_string());
            let content = noise(rng.random(), rng.random_range(1..3000));
            match (rng.random_range(0..4), model.remove(&name)) {
                (0, Some(_)) => fs.remove(ROOT, name.as_bytes(), false).unwrap(),
                (1, Some(old)) => {
                    fs.rename((ROOT, name.as_bytes()), (ROOT, other.as_bytes()), true)
                        .unwrap();
                    model.insert(other, old);
                }
                _ => {
                    // A commit falls between the truncation and the write.
                    if let Ok(attr) = fs.lookup(ROOT, name.as_bytes()) {
                        fs.open_writer(attr.ino);
                        fs.set_attr(attr.ino, resize(0)).unwrap();
                        fs.tick().unwrap();
                        fs.close_writer(attr.ino).unwrap();
                    }
                    save(&mut fs, &name, &content).unwrap();
                    model.insert(name, content);
                }
            }
            // The first attempt may meet a transient error.
            stick.state().writes_left = Some(rng.random_range(1..20));
            let _ = fs.tick();
            stick.state().writes_left = None;
            fs.tick().unwrap();
            assert!(
                stick.image().pull(&mut rng).files() == model,
                "a commit was lost"
            );
            if rng.random_ratio(1, 3) {
                fs.close().unwrap();
                fs = stick.mount();
            }
            for image in std::mem::take(&mut stick.state().history) {
                let found = image.pull(&mut rng).files();
                assert!(
                    found == model || found == previous,
                    "neither the last nor the previous state"
                );
            }
        }
    }
}

#[test]
fn writes_and_truncations_across_chunks_match_a_model() {
    for mut rng in seeds(2) {
        let stick = Stick::new(64);
        let (mut fs, mut model) = (stick.mount(), Vec::new());
        let ino = save(&mut fs, "file", &[]).unwrap();
        fs.open_writer(ino);
        for _ in 0..40 {
            let offset =
                (rng.random_range(0..3) * MIB + rng.random_range(0..5) * 50).saturating_sub(100);
            match rng.random_range(0..6) {
                0 => fs.commit(|_| true).unwrap(),
                1 | 2 => {
                    fs.set_attr(ino, resize(offset)).unwrap();
                    model.resize(offset, 0);
                }
                _ => {
                    let data = noise(rng.random(), rng.random_range(1..200));
                    fs.write(ino, offset as u64, &data).unwrap();
                    model.resize(model.len().max(offset + data.len()), 0);
                    model[offset..][..data.len()].copy_from_slice(&data);
                }
            }
            assert!(fs.read(ino, 0, u32::MAX).unwrap() == model);
        }
        fs.close().unwrap();
        assert!(stick.files()["file"] == model);
    }
}

#[test]
fn an_unlinked_file_keeps_its_content_until_it_is_forgotten() {
    let (stick, content) = (Stick::new(64), noise(0, MIB));
    let mut fs = stick.mount();
    let ino = save(&mut fs, "file", &content).unwrap();
    fs.remove(ROOT, b"file", false).unwrap();
    (0..20).for_each(|_| fs.tick().unwrap());
    assert!(fs.read(ino, 0, u32::MAX).unwrap() == content);
    fs.forget(ino);
    fs.tick().unwrap();
    assert!(stick.image().used_bytes() < 100_000);
}

#[test]
fn directories_follow_the_rules_of_rename() {
    let stick = Stick::new(64);
    let mut fs = stick.mount();
    let [a, _] = [b"a", b"b"].map(|name| {
        fs.create(ROOT, name, Kind::Directory, 0o755, &[])
            .unwrap()
            .ino
    });
    let inner = fs.create(a, b"inner", Kind::File, 0o644, &[]).unwrap().ino;
    save(&mut fs, "a.txt", b"beside").unwrap();
    for (from, dir, to, kind) in [
        ("a", a, "x", ErrorKind::InvalidInput),
        ("b", ROOT, "a", ErrorKind::DirectoryNotEmpty),
        ("a", ROOT, "a.txt", ErrorKind::NotADirectory),
        ("a.txt", ROOT, "b", ErrorKind::IsADirectory),
    ] {
        assert_eq!(
            fs.rename((ROOT, from.as_bytes()), (dir, to.as_bytes()), true)
                .unwrap_err()
                .kind(),
            kind
        );
    }
    fs.rename((ROOT, b"a"), (ROOT, b"b"), true).unwrap();
    fs.write(inner, 0, b"moved").unwrap();
    fs.close().unwrap();
    assert_eq!(
        stick.files(),
        Files::from([
            ("a.txt".into(), "beside".into()),
            ("b/inner".into(), "moved".into())
        ])
    );
}
