//! Repairs of regions that were copied at different moments of one history.

mod content;
mod missed_clears;
mod missed_writes;

use alloc::vec::Vec;
use alloc::{format, vec};

use bytes::Bytes;
use polyfs_master::state::Volume;
use polyfs_schema::attr::{FileKind, NewInode};
use polyfs_schema::command::Descriptor;
use polyfs_schema::ids::{Epoch, Fence, VolumeId};
use polyfs_schema::level::Level;
use polyfs_schema::place::{Bucket, PLACES, Place, Salt};
use polyfs_schema::request::{DataOp, Space};
use polyfs_schema::txn::{Step, TxnRecord};
use polyfs_spill::Scratch;

use super::*;
use crate::mem::MemKv;
use crate::numbers;
use crate::step::{self, EntryContext};
use crate::{self as region, audit, fences, garbage};

const SALT: Salt = Salt(5);
const ROOT: Ino = ino(1, 1);
const DATA: usize = 3;

const fn ino(bucket: u32, number: u32) -> Ino {
    Ino::new(Place::new(Bucket(bucket), 0), number)
}

/// Buckets 1, 2 and 3 each lie in a metadata region of their own.
fn descriptors() -> [Descriptor; 4] {
    let meta = Space::Meta;
    [
        (meta, 0, 512),
        (meta, 512, 768),
        (meta, 768, PLACES),
        (Space::Data, 0, PLACES),
    ]
    .map(|(space, start, end)| Descriptor {
        space,
        places: Places { start, end },
        epoch: Epoch(1),
    })
}

fn repaired(regions: &[MemKv]) -> (Vec<MemKv>, Repairs) {
    repaired_with(regions, &RepairContext::new(Level(8)))
}

fn repaired_with(regions: &[MemKv], context: &RepairContext) -> (Vec<MemKv>, Repairs) {
    let (after, repairs, _) = repaired_with_warnings(regions, context);
    (after, repairs)
}

fn repaired_with_warnings(
    regions: &[MemKv],
    context: &RepairContext,
) -> (Vec<MemKv>, Repairs, Warnings) {
    let extracts: Vec<_> = regions.iter().map(|it| extract(it).unwrap()).collect();
    let drafts = descriptors().into_iter().zip(&extracts);
    let mut drafts: Vec<_> = drafts.map(|(region, it)| Draft::new(region, it)).collect();
    let volume = Volume {
        id: VolumeId(1),
        root: ROOT,
    };
    let (volumes, scratch) = ([("default".into(), volume)], Scratch::in_memory());
    let (repairs, warnings) =
        repair_spilling(&mut drafts, &volumes, context, SALT.0, &scratch).unwrap();
    let mut after = regions.to_vec();
    for (state, draft) in after.iter_mut().zip(drafts) {
        for (key, value) in draft.into_edits() {
            match value {
                Some(value) => state.put(&key, &value).unwrap(),
                None => state.delete(&key).unwrap(),
            }
        }
    }
    assert_eq!(audit::meta(&[&after[0], &after[1], &after[2]]), Ok(vec![]));
    (after, repairs, warnings)
}

fn empty() -> Vec<MemKv> {
    repaired(&vec![MemKv::default(); 4]).0
}

fn insert(dir: Ino, child: Ino, kind: FileKind) -> Step {
    let name = format!("{child:?}").into_bytes();
    Step::Insert {
        dir,
        salt: SALT,
        name,
        child,
        kind,
    }
}

fn make(parent: Ino, ino: Ino, kind: FileKind) -> Vec<Step> {
    let new = NewInode {
        kind,
        mode: 0o700,
        uid: 0,
        gid: 0,
        rdev: 0,
        target: Bytes::new(),
    };
    let create = Step::Create {
        ino,
        new,
        salt: SALT,
        parent,
        volume: VolumeId(1),
    };
    vec![create, insert(parent, ino, kind)]
}

fn rename(dir: Ino, to: Ino, child: Ino, kind: FileKind) -> Vec<Step> {
    let name = format!("{child:?}").into_bytes();
    let moved = Step::Moved {
        ino: child,
        parent: Some(to),
    };
    vec![
        Step::Remove {
            dir,
            salt: SALT,
            name,
            child,
        },
        insert(to, child, kind),
        moved,
    ]
}

fn run(regions: &mut [MemKv], steps: &[Step]) {
    for (state, Descriptor { places, .. }) in regions[..DATA].iter_mut().zip(descriptors()) {
        let time = Timestamp::default();
        for step in steps.iter().filter(|it| places.covers(it.places())) {
            step::effect(state, EntryContext { places, time }, step).unwrap();
        }
    }
}

#[test]
fn every_mix_of_stale_and_lost_regions_becomes_one_tree_with_all_inodes() {
    let (a, b, file, dir) = (ino(2, 1), ino(3, 1), ino(2, 2), FileKind::Directory);
    let mut now = empty();
    let mut history = vec![vec![MemKv::default(); 4], now.clone()];
    for steps in [
        make(ROOT, a, dir),
        make(a, b, dir),
        make(a, file, FileKind::Regular),
        rename(a, b, file, FileKind::Regular),
        rename(a, ROOT, b, dir),
        rename(ROOT, b, a, dir),
    ] {
        run(&mut now, &steps);
        history.push(now.clone());
    }
    for mix in 0..8 * 8 * 8 {
        let moments = [mix % 8, mix / 8 % 8, mix / 64, 1];
        let before: Vec<_> = (0..4).map(|at| history[moments[at]][at].clone()).collect();
        let (after, repairs) = repaired(&before);
        for (before, after) in before.iter().zip(&after) {
            for attr in inodes(before, Places::ALL, Ino(0)).unwrap() {
                assert!(inode(after, attr.ino).unwrap().unwrap().attr.nlink > 0);
            }
        }
        if moments[..3] == [moments[0]; 3] {
            assert_eq!((repairs.removed.len(), repairs.adopted.len()), (0, 0));
        }
    }
}

#[test]
fn stale_metadata_reuses_no_inode_number_chunk_version_or_fence() {
    let (mut regions, known, unknown) = (empty(), ino(1, 2), ino(1, 40));
    run(&mut regions, &make(ROOT, known, FileKind::Regular));
    let chunks = [known, unknown].map(|ino| ChunkName {
        ino,
        version: 9,
        number: 0,
    });
    for chunk in chunks {
        let write = DataOp::Write {
            chunk,
            fence: Fence(70),
            offset: 0,
        };
        data::apply(
            &mut regions[DATA],
            Timestamp::default(),
            &write,
            &"old".into(),
        )
        .unwrap();
    }
    let (after, repairs) = repaired(&regions);
    let next = numbers::next(&after[0], ROOT.place()).unwrap();
    assert!(next > Some(unknown), "an inode number is issued twice");
    assert_eq!(inode::expect(&after[0], known).unwrap().change, 9);
    assert!(fences::trusted_from(&after[0]).unwrap() > Fence(70));
    assert_eq!(garbage::list(&after[0], 9).unwrap(), chunks);
    assert_eq!(
        (repairs.freed_chunks, repaired(&after).1.freed_chunks),
        (2, 0)
    );
}

#[test]
fn a_committed_transaction_is_finished_and_an_undecided_one_aborts() {
    for decision in [Some(Decision::Commit(Timestamp::default())), None] {
        let (mut regions, txn, dir) = (empty(), TxnId::nobody(), ino(2, 1));
        let steps = make(ROOT, dir, FileKind::Directory);
        intent::put(&mut regions[1], descriptors()[1].places, &txn, &steps[0]).unwrap();
        intent::put(&mut regions[0], descriptors()[0].places, &txn, &steps[1]).unwrap();
        let reply = polyfs_schema::request::MetaReply::Done;
        let record = TxnRecord {
            txn,
            steps,
            reply,
            decision,
        };
        region::write(&mut regions[0], &key::txn(&txn), &record).unwrap();
        let (after, repairs) = repaired(&regions);
        assert_eq!(inode(&after[1], dir).unwrap().is_some(), decision.is_some());
        assert_eq!((repairs.removed.len(), repairs.adopted.len()), (0, 0));
    }
}
