//! Pins the stored format.

use std::path::Path;

use super::contents;
use super::stick::PASSPHRASE;
use crate::record::Manifest;
use crate::{Briefcase, Folder};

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
