//! Pins the stored format.

use std::path::Path;

use super::stick::PASSPHRASE;
use super::{ROOT, Site, Stick, contents, save};
use crate::medium::Medium as _;
use crate::record::Manifest;
use crate::{Briefcase, Folder, Kind};

#[test]
fn every_record_keeps_its_bytes() {
    let golden = include_bytes!("../../testdata/manifest.json").trim_ascii();
    assert_eq!(Manifest::decode(golden).unwrap().encode(), golden);
}

#[test]
fn a_briefcase_of_version_1_opens() {
    let path = Path::new(env!("CARGO_MANIFEST_DIR")).join("testdata/v1");
    let briefcase =
        Briefcase::open(Folder::lock(&path, false).unwrap(), &PASSPHRASE.into()).unwrap();
    briefcase.verify(u64::MAX, &drop).unwrap();
    let base = polyfs_mirror::Base::decode(briefcase.base("office").unwrap());
    assert!(!base.unwrap().is_empty());
    let expected = [("dir/synced", "one"), ("link", "dir"), ("saved", "two")];
    assert_eq!(
        contents(briefcase).unwrap(),
        expected
            .map(|(name, text)| (name.into(), text.into()))
            .into()
    );
}

/// Prints the path of a new sample, for `testdata/` when the format gets a new version.
#[test]
#[ignore = "it only generates test data"]
fn write_a_sample() {
    let (office, stick) = (Site::new("office"), Stick::new(64));
    office.tree.put("dir/synced", b"one");
    office.sync(&stick);
    let mut fs = stick.mount();
    save(&mut fs, "saved", b"two").unwrap();
    fs.create(ROOT, b"link", Kind::Symlink, 0o777, b"dir")
        .unwrap();
    fs.tick().unwrap();
    let path = tempfile::tempdir().unwrap().keep();
    let folder = Folder::init(&path).unwrap();
    for ((area, name), bytes) in stick.image().files {
        folder.create(area, &name, &bytes).unwrap();
    }
    println!("{}", path.display());
}
