//! Versions against full copies of the state.

use alloc::collections::BTreeMap;
use alloc::vec::Vec;

use polyfs_schema::command::{Applied, Descriptor};
use polyfs_schema::ids::{Epoch, VolumeId};
use polyfs_schema::kv::KvRead as _;
use polyfs_schema::place::{Ino, Places, Salt};
use polyfs_schema::records::key::{self, Kind};
use polyfs_schema::request::{Answer, MetaReply, Space};
use polyfs_schema::snapshot::{Era, SnapshotList, VolumeEra};
use polyfs_schema::time::Timestamp;
use polyfs_seeds::check_property;
use polyfs_seeds::strategies::bytes_of;
use proptest::collection::vec;
use proptest::prelude::Strategy;

use super::{SnapshotView, apply_sweep, is_old, preserving};
use crate::mem::MemKv;
use crate::snapshot::era;
use crate::{Root, bootstrap};

const ROOT: Ino = Ino(1);

const fn id(era: u64) -> VolumeEra {
    VolumeEra {
        volume: VolumeId::DEFAULT,
        era: Era(era),
    }
}

fn region() -> MemKv {
    let mut state = MemKv::default();
    let root = Root {
        ino: ROOT,
        salt: Salt(1),
        mode: 0,
        uid: 0,
        gid: 0,
        volume: VolumeId::DEFAULT,
        time: Timestamp::default(),
    };
    bootstrap(
        &mut state,
        &Descriptor {
            space: Space::Meta,
            places: Places::ALL,
            epoch: Epoch(1),
        },
        Some(&root),
    )
    .unwrap();
    state
}

fn set(state: &mut MemKv, key: &[u8], value: Option<u64>) {
    preserving(state, |state| match value {
        Some(value) => state.put(key, &value.to_le_bytes()),
        None => state.delete(key),
    })
    .unwrap();
}

fn sweep(state: &mut MemKv, revision: u64, kept: impl IntoIterator<Item = u64>) {
    let until = era::of(state, VolumeId::DEFAULT).unwrap().era;
    let lists = [(
        id(0),
        SnapshotList {
            revision,
            until,
            kept: kept.into_iter().map(Era).collect(),
        },
    )];
    let mut cursor = Vec::new();
    while let Applied::Answer(Answer::Meta(Ok(MetaReply::Bytes(next)))) =
        apply_sweep(state, &lists, &cursor).unwrap()
    {
        cursor = next.into();
    }
}

fn versions(state: &MemKv) -> usize {
    state.pairs().keys().filter(|key| is_old(key)).count()
}

/// Short names of extreme bytes, many of which are prefixes of others.
fn any_key() -> impl Strategy<Value = Vec<u8>> {
    bytes_of(&[0, 1, 255], 0..4).prop_map(|name| key::xattr(ROOT, &name))
}

#[test]
fn views_equal_copies_through_changes_and_sweeps() {
    let changes = vec((any_key(), 0..4_u64), 0..40);
    let scans = vec((any_key(), any_key(), 1..6_usize), 1..8);
    let eras = vec((changes, vec(0..3_u8, 0..12), scans), 0..60);
    check_property(24, eras, |eras| {
        let (mut state, mut copies) = (region(), BTreeMap::new());
        for (era, (changes, mut fates, scans)) in (0..).zip(eras) {
            for (key, value) in changes {
                set(&mut state, &key, Some(value).filter(|it| *it > 0));
            }
            copies.insert(era, state.clone());
            era::raise(&mut state, id(era + 1)).unwrap();
            if era % 3 == 2 {
                copies.retain(|_, _| fates.pop() != Some(0));
                sweep(&mut state, era, copies.keys().copied());
            }
            for ((era, copy), scan) in copies.iter().zip(scans.iter().cycle()) {
                let view = SnapshotView::new(&state, id(*era));
                let (from, to, limit) = scan.clone();
                assert_eq!(view.get(&from), copy.get(&from));
                for ((from, to), limit) in
                    [((from, to), limit), (key::all_of(Kind::Xattr), usize::MAX)]
                {
                    assert_eq!(view.scan(&from, &to, limit), copy.scan(&from, &to, limit));
                }
            }
        }
        sweep(&mut state, 99, []);
        assert_eq!(versions(&state), 0);
    });
}

#[test]
fn a_sweep_in_batches_keeps_exactly_what_is_read() {
    let mut state = region();
    for era in 1..=3 {
        era::raise(&mut state, id(era)).unwrap();
        for name in 0..1000_u16 {
            set(
                &mut state,
                &key::xattr(ROOT, &name.to_be_bytes()),
                Some(era),
            );
        }
    }
    sweep(&mut state, 2, [0]);
    assert_eq!(versions(&state), 1000);
    sweep(&mut state, 1, []);
    assert_eq!(versions(&state), 1000, "an older list is ignored");
}

#[test]
fn a_short_lived_record_leaves_no_version() {
    let mut state = region();
    era::raise(&mut state, id(1)).unwrap();
    for value in [Some(1), Some(2), None] {
        set(&mut state, &key::xattr(ROOT, b"x"), value);
        assert_eq!(versions(&state), usize::from(value.is_some()));
    }
}
