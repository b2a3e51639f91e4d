//! The stored formats and their recovery.

use std::{fs, io::ErrorKind};

use super::path;
use crate::{
    Attributes, Base, FileJournal, Identity, Kind, Side, Version,
    base::{Change, Content, Digests, Generation, Intent, Observed, Record},
    journal::State,
};

fn changes() -> [Change; 3] {
    let content = Content {
        kind: Kind::Symlink,
        size: 5,
        hash: [8; 32],
    };
    let left = Observed {
        version: Some(Version([9; 16])),
        attributes: Attributes {
            mode: Some(0o644),
            owner: Some((3, 4)),
        },
        ..Observed::default()
    };
    [
        Change::Identity(Side::Right, Identity([7; 16])),
        Change::Record(
            path("a/b"),
            Some(Record {
                content,
                sides: [left, Observed::default()],
            }),
        ),
        Change::Intent(
            path("c"),
            Intent {
                side: Side::Left,
                content: None,
            },
        ),
    ]
}

#[test]
fn golden_bytes() {
    let payload = include_bytes!("../../testdata/changes-v1");
    let bytes = [
        &b"PFSMBASE\x01\x6e\0\0\0\0\0\0\0"[..],
        payload,
        blake3::hash(payload).as_bytes(),
    ]
    .concat();
    let mut base = Base::default();
    changes().into_iter().for_each(|change| base.apply(change));
    assert_eq!(base.encode(), bytes);
    assert_eq!(Base::decode(&bytes).unwrap(), base);
    for at in 0..bytes.len() {
        let mut damaged = bytes.clone();
        damaged[at] ^= 0x80;
        assert!(Base::decode(&damaged).is_err(), "byte {at}");
    }
    assert_eq!(
        Identity::parse(b"polyfs-mirror 1 07070707070707070707070707070707\n"),
        Some(Identity([7; 16]))
    );
}

#[test]
fn golden_bytes_of_a_withheld_deletion() {
    let mut base = Base::default();
    base.apply(Change::WithheldPeak(Some(258)));
    assert_eq!(base.encode()[17..23], [3, 1, 2, 1, 0, 0]);
    assert_eq!(Base::decode(&base.encode()).unwrap(), base);
}

#[test]
fn golden_bytes_of_version_2() {
    let digests = Digests {
        acls: [1; 8],
        others: [2; 8],
    };
    let sides = [(Some(digests), false), (Some(Digests::default()), true)];
    let sides = sides.map(|(xattrs, was_covered)| Observed {
        xattrs,
        was_covered,
        ..Observed::default()
    });
    let record = Record {
        content: Content::DIRECTORY,
        sides,
    };
    let fields = [
        &[1][..],
        &[0; 46],
        &[1, 1],
        &[1; 8],
        &[2; 8],
        &[0],
        &[1, 0, 1],
    ]
    .concat();
    let generation = Generation {
        series: 3,
        number: 4,
    };
    for (change, golden) in [
        (
            Change::Record(path("a"), Some(record)),
            [b"\x04\x01\0\0\0a", &fields[..]].concat(),
        ),
        (
            Change::Amend(path("a"), record),
            [b"\x05\x01\0\0\0a", &fields[..]].concat(),
        ),
        (
            Change::Record(path(""), Some(record)),
            [b"\x04\0\0\0\0", &fields[..]].concat(),
        ),
        (
            Change::Generation(Side::Right, generation),
            b"\x06\x01\x03\0\0\0\0\0\0\0\x04\0\0\0\0\0\0\0".to_vec(),
        ),
        (
            Change::Checked(Side::Left, path("a"), Some(Version([5; 16]))),
            [&b"\x07\0\x01\0\0\0a\x01"[..], &[5; 16]].concat(),
        ),
    ] {
        let bytes = crate::base::format::encode([change.clone()].into_iter());
        assert_eq!((bytes[8], &bytes[17..bytes.len() - 32]), (2, &golden[..]));
        let mut base = Base::default();
        base.apply(change);
        assert_eq!(Base::decode(&bytes).unwrap(), base);
        assert_eq!(Base::decode(&base.encode()).unwrap(), base);
    }
}

#[test]
fn a_journal_of_version_1_is_rewritten_by_the_first_newer_change() {
    let dir = tempfile::tempdir().unwrap();
    let file = dir.path().join("state");
    let (journal, base) = FileJournal::open(&file).unwrap();
    let mut state = State::new(base, Box::new(journal));
    state.commit(changes().into()).unwrap();
    assert_eq!(fs::read(&file).unwrap()[8], 1);
    state
        .commit(vec![Change::Generation(
            Side::Right,
            Generation {
                series: 1,
                number: 1,
            },
        )])
        .unwrap();
    assert_eq!(fs::read(&file).unwrap()[8], 2);
    assert_eq!(&FileJournal::load(&file).unwrap(), state.base());
}

#[test]
fn a_torn_journal_opens_at_its_last_commit() {
    let dir = tempfile::tempdir().unwrap();
    let file = dir.path().join("state");
    let (journal, base) = FileJournal::open(&file).unwrap();
    assert_eq!(
        FileJournal::open(&file).unwrap_err().kind(),
        ErrorKind::ResourceBusy
    );
    let mut state = State::new(base, Box::new(journal));
    let commits = changes().map(|change| {
        state.commit(vec![change]).unwrap();
        (fs::read(&file).unwrap().len(), state.base().clone())
    });
    let mut bytes = fs::read(&file).unwrap();
    for length in commits[0].0..=bytes.len() {
        fs::write(&file, &bytes[..length]).unwrap();
        assert_eq!(
            FileJournal::load(&file).unwrap(),
            commits.iter().rfind(|(end, _)| *end <= length).unwrap().1
        );
    }
    bytes[commits[1].0 - 1] ^= 1;
    fs::write(&file, &bytes).unwrap();
    assert_eq!(
        FileJournal::load(&file).unwrap_err().kind(),
        ErrorKind::InvalidData
    );
}

#[test]
fn golden_bytes_of_a_history() {
    let history = Some(crate::history::History {
        mtime_ns: 5,
        earlier: 6,
    });
    let record = Record {
        content: Content::DIRECTORY,
        sides: [
            Observed::default(),
            Observed {
                history,
                ..Observed::default()
            },
        ],
    };
    let mut base = Base::default();
    base.apply(Change::Record(path("a"), Some(record)));
    let bytes = base.encode();
    assert!(bytes[..bytes.len() - 32].ends_with(b"\0\0\0\x02\x05\0\0\0\0\0\0\0\x06\0\0\0\0\0\0\0"));
    assert_eq!((bytes[8], Base::decode(&bytes).unwrap()), (2, base));
}
