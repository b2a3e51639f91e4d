//! Sticks travel between sites while users edit everywhere.

use std::collections::BTreeSet;
use std::fs;

use polyfs_mirror::{Options, Remote as _, TreePath};
use rand::RngExt as _;
use rand::rngs::StdRng;
use rand::seq::IteratorRandom as _;

use super::{Files, MIB, ROOT, Site, Stick, noise, save, seeds};
use crate::Peer;

const NAMES: [&str; 5] = ["a", "b.txt", "c", "dir/d", "dir/sub/e"];

/// Makes edits, and tracks the versions that no user has replaced or deleted.
#[derive(Default)]
struct Users {
    wanted: BTreeSet<Vec<u8>>,
    count: u32,
}

impl Users {
    fn replace(&mut self, files: &Files, name: &str) -> Vec<u8> {
        self.wanted
            .retain(|version| files.get(name) != Some(version));
        self.count += 1;
        let version = format!("version {}", self.count).into_bytes();
        self.wanted.insert(version.clone());
        version
    }

    fn edit(&mut self, site: &Site, rng: &mut StdRng) {
        let files = site.files();
        match (rng.random_range(0..5), files.iter().choose(rng)) {
            (0, Some((name, version))) => {
                site.tree.delete(name);
                self.wanted.remove(version);
            }
            (1, Some((name, version))) => {
                self.count += 1;
                site.tree.put(&format!("moved/{}", self.count), version);
                site.tree.delete(name);
            }
            _ => {
                let name = NAMES[rng.random_range(0..NAMES.len())];
                site.tree.put(name, &self.replace(&files, name));
            }
        }
    }

    fn edit_mounted(&mut self, stick: &Stick, rng: &mut StdRng) {
        let (files, mut fs, name) = (stick.files(), stick.mount(), NAMES[rng.random_range(0..3)]);
        match (rng.random_range(0..4), files.get(name)) {
            (0, Some(version)) => {
                fs.remove(ROOT, name.as_bytes(), false).unwrap();
                self.wanted.remove(version);
            }
            (1, Some(_)) => {
                self.count += 1;
                fs.rename(
                    (ROOT, name.as_bytes()),
                    (ROOT, self.count.to_string().as_bytes()),
                    false,
                )
                .unwrap();
            }
            _ => drop(save(&mut fs, name, &self.replace(&files, name)).unwrap()),
        }
        fs.close().unwrap();
    }
}

/// The trash does not count: a version must survive under its name or as a conflict copy.
#[test]
fn no_version_is_lost_with_pulled_copied_and_stale_sticks() {
    for mut rng in seeds(12) {
        let sites = ["office", "home"].map(Site::new);
        let (mut sticks, mut users) = (vec![Stick::new(64)], Users::default());
        for _ in 0..60 {
            let (site, index) = (
                &sites[rng.random_range(0..2)],
                rng.random_range(0..sticks.len()),
            );
            match rng.random_range(0..16) {
                0 => sticks.push(sticks[index].image().into()),
                1..3 => users.edit_mounted(&sticks[index], &mut rng),
                3..6 => drop(site.sync(&sticks[index])),
                6..9 => {
                    sticks[index].state().writes_left = Some(rng.random_range(1..24));
                    let _ = site.try_sync(&sticks[index]);
                    sticks[index] = sticks[index].image().pull(&mut rng);
                }
                _ => users.edit(site, &mut rng),
            }
        }
        for stick in &sticks {
            sites[0].sync(stick);
        }
        for site in [0, 1, 0] {
            sites[site].sync(&sticks[0]);
        }
        for site in &sites {
            assert_eq!(
                site.sync(&sticks[0]).changes(),
                0,
                "the sites have not converged"
            );
            let present = site.files().into_values().collect();
            let lost: Vec<_> = users
                .wanted
                .difference(&present)
                .map(|version| String::from_utf8_lossy(version))
                .collect();
            assert!(lost.is_empty(), "lost: {lost:?}");
        }
    }
}

#[test]
fn a_rolled_back_stick_undoes_nothing() {
    let (office, stick) = (Site::new("office"), Stick::new(64));
    office.tree.put("edited", b"old");
    office.tree.put("deleted", b"gone");
    office.sync(&stick);
    let backup = Stick::from(stick.image());
    office.tree.put("edited", b"new");
    office.tree.put("added", b"more");
    office.tree.delete("deleted");
    let expected = office.files();
    office.sync(&stick);
    office.sync(&backup);
    assert_eq!(office.files(), expected);
}

#[test]
fn a_stale_copy_of_a_directory_deletes_nothing() {
    let (scratch, stick) = (tempfile::tempdir().unwrap(), Stick::new(64));
    let [original, copy] = ["original", "copy"].map(|name| scratch.path().join(name));
    let sync = |path| {
        crate::sync(
            stick.open().unwrap(),
            &Peer::directory(path, false).unwrap(),
            Options::new("b"),
            &(),
        )
        .unwrap()
    };
    sync(&original);
    fs::write(original.join("new"), "text").unwrap();
    sync(&original);
    fs::create_dir_all(copy.join(".polyfs-mirror")).unwrap();
    fs::copy(
        original.join(".polyfs-mirror/id"),
        copy.join(".polyfs-mirror/id"),
    )
    .unwrap();
    sync(&copy);
    assert_eq!(fs::read(copy.join("new")).unwrap(), b"text");
}

#[test]
fn a_directory_that_is_rolled_back_in_place_undoes_nothing() {
    let (office, stick) = (Site::new("office"), Stick::new(64));
    let counter = || {
        let list = |dir: &TreePath| {
            Vec::from_iter(
                office
                    .tree
                    .list(dir)
                    .unwrap()
                    .into_iter()
                    .map(|it| dir.join(it.0).unwrap()),
            )
        };
        let dirs = list(&TreePath::new(polyfs_mirror::CONTROL_DIR).unwrap());
        list(
            dirs.iter()
                .find(|it| it.name().starts_with(b"generation-"))
                .unwrap(),
        )[0]
        .to_string()
    };
    office.tree.put("report", b"draft");
    office.sync(&stick);
    let old = counter();
    office.tree.put("report", b"final");
    office.tree.put("invoice", b"sent");
    office.sync(&stick);
    office.tree.move_to(&counter(), &old);
    office.tree.put("report", b"draft");
    office.tree.delete("invoice");
    office.sync(&stick);
    assert_eq!(
        Vec::from_iter(office.files().into_values()),
        [&b"sent"[..], b"draft", b"final"]
    );
}

#[test]
fn a_large_file_resumes_and_its_rename_writes_no_content() {
    for mut rng in seeds(1) {
        let (office, stick, content) = (Site::new("office"), Stick::new(32), noise(0, 6 * MIB));
        office.tree.put("large", &content);
        stick.state().writes_left = Some(32);
        office.try_sync(&stick).unwrap_err();
        let stick = stick.image().pull(&mut rng);
        assert!(stick.files().is_empty());
        office.sync(&stick);
        office.tree.delete("large");
        office.tree.put("renamed", &content);
        office.sync(&stick);
        assert!(stick.state().written_bytes < 3 * MIB);
    }
}

#[test]
fn the_remote_keeps_the_contract() {
    polyfs_mirror::conformance::check(&crate::remote::BriefcaseRemote::new(
        Stick::new(256).open().unwrap(),
    ));
}
