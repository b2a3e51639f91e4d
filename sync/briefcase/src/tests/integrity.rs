//! Secrecy, passphrases, damage and repair.

use std::io::{self, ErrorKind};

use rand::RngExt as _;

use super::stick::PASSPHRASE;
use super::{Site, Stick, contents, noise, save, seeds};
use crate::Briefcase;
use crate::medium::Area;

fn unlock(stick: &Stick, passphrase: &str) -> io::Result<Briefcase> {
    Briefcase::unlock(stick.medium(), &passphrase.into())
}

#[test]
fn the_stick_shows_no_name_or_content() {
    let check = |stick: &Stick| {
        let history = std::mem::take(&mut stick.state().history);
        for ((_, name), file) in history
            .into_iter()
            .chain([stick.image()])
            .flat_map(|image| image.files)
        {
            let text = name + &String::from_utf8_lossy(&file);
            // The second is the first in base64.
            for word in ["secret", "c2VjcmV0", "records", "AGE-SECRET", PASSPHRASE] {
                assert!(!text.contains(word), "the stick shows {word}");
            }
        }
    };
    let (office, stick) = (Site::new("secret office"), Stick::new(64));
    check(&stick);
    office
        .tree
        .put("secret folder/secret name", b"secret content");
    office.sync(&stick);
    let mut fs = stick.mount();
    save(&mut fs, "secret draft", b"secret words").unwrap();
    fs.close().unwrap();
    check(&stick);
}

#[test]
fn only_the_passphrase_unlocks_it() {
    let stick = Stick::new(64);
    assert_eq!(
        unlock(&stick, "cafe au lait").err().unwrap().to_string(),
        "wrong passphrase"
    );
    assert!(stick.state().history.is_empty());
    unlock(&stick, "cafe\u{301} au lait").unwrap();
}

#[test]
fn a_changed_byte_is_an_error_and_a_repair_loses_nothing() {
    for mut rng in seeds(1) {
        let (office, stick) = (Site::new("office"), Stick::new(64));
        for name in ["a", "b", "c/d"] {
            office.tree.put(name, &noise(rng.random(), 50_000));
        }
        office.sync(&stick);
        let expected = office.files();
        for (name, file) in stick
            .image()
            .files
            .into_iter()
            .filter(|(_, file)| !file.is_empty())
        {
            let anywhere = file.len() * rng.random_range(0..1000) / 1000;
            for position in [0, 4, 17, 60, anywhere, file.len() - 1] {
                let (mut image, mut bytes) = (stick.image(), file.to_vec());
                bytes[position] ^= 1 << rng.random_range(0..8);
                image.files.insert(name.clone(), bytes.into());
                let damaged = Stick::from(image);
                let errors = match unlock(&damaged, PASSPHRASE) {
                    Ok(briefcase) => vec![
                        briefcase
                            .verify(u64::MAX, &drop)
                            .expect_err("unnoticed damage"),
                        contents(briefcase).map(drop).unwrap_err(),
                    ],
                    Err(error) => vec![error],
                };
                for error in errors {
                    assert_eq!(error.kind(), ErrorKind::InvalidData);
                    assert!(error.to_string().contains(&name.1), "{error}");
                }
                let repair =
                    Briefcase::repair_medium(damaged.medium(), &PASSPHRASE.into(), &|_, _| ())
                        .unwrap();
                assert_eq!(repair.lost.is_empty(), name.0 != Area::Packs);
                let kept = contents(unlock(&damaged, PASSPHRASE).unwrap()).unwrap();
                assert_eq!(kept.len() + repair.lost.len(), expected.len());
                office.sync(&damaged);
                assert!(office.files() == expected, "the repair changed the office");
            }
        }
    }
}

#[test]
fn only_the_newest_manifest_may_be_truncated() {
    let stick = Stick::new(64);
    let mut fs = stick.mount();
    for version in ["previous", "last"] {
        save(&mut fs, "file", version.as_bytes()).unwrap();
        fs.tick().unwrap();
    }
    for length in [0, 20, 500] {
        let truncate = |name: &str| {
            let mut image = stick.image();
            let file = image
                .files
                .get_mut(&(Area::Manifests, name.into()))
                .unwrap();
            *file = file[..length].into();
            Stick::from(image)
        };
        assert_eq!(truncate("00000004").files()["file"], b"previous");
        assert!(truncate("00000003").open().is_err());
    }
}
