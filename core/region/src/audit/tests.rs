//! Each kind of damage yields exactly its finding, and a consistent state yields none.

use alloc::boxed::Box;
use alloc::vec;
use alloc::vec::Vec;

use polyfs_schema::ids::{SessionId, VolumeId};
use polyfs_schema::kv::Kv as _;
use polyfs_schema::place::{Bucket, Cookie, NameHash, Place, Places, Salt};
use polyfs_schema::time::Timestamp;

use super::*;
use crate::mem::MemKv;
use crate::spill::Scratch;
use crate::world::new_inode;
use crate::{inode, write};

const ROOT: Ino = Ino::new(Place::new(Bucket(1), 0), 1);
const SUB: Ino = Ino::new(Place::new(Bucket(2), 0), 1);
const FILE: Ino = Ino::new(Place::new(Bucket(1), 5), 2);

fn new(kind: FileKind, parent: Ino) -> Inode {
    let new = new_inode(kind, 0o644);
    Inode::new(&new, Salt(3), parent, VolumeId(1), Timestamp::default())
}

fn name_key(dir: Ino, name: &[u8]) -> Vec<u8> {
    key::entry(dir, NameHash::of(Salt(3), name).cookie(0))
}

fn name(state: &mut MemKv, dir: Ino, name: &[u8], child: Ino, kind: FileKind) {
    let entry = Entry {
        name: name.to_vec(),
        child,
        kind,
    };
    write(state, &name_key(dir, name), &entry).expect("memory does not fail");
}

fn count(state: &mut MemKv, dir: Ino, entries: u64) {
    let mut fragment = Fragment::of(&new(FileKind::Directory, dir));
    fragment.entries = entries;
    write(state, &key::fragment(dir, Places::ALL), &fragment).expect("memory does not fail");
}

fn change(state: &mut MemKv, ino: Ino, change: impl FnOnce(&mut Inode)) {
    let mut changed = inode::expect(state, ino).expect("it is there");
    change(&mut changed);
    inode::put(state, ino, &changed).expect("memory does not fail");
}

fn run(state: &mut MemKv, last: u64, count: u64, written: bool) {
    let value = codec::encode_versioned(crate::VERSION, &(count, 1_u64, written));
    state
        .put(&key::run(FILE, last), &value)
        .expect("memory does not fail");
}

/// A root with a directory and a file of two chunks.
fn consistent() -> MemKv {
    let mut state = MemKv::default();
    let mut root = new(FileKind::Directory, ROOT);
    root.nlink = 3;
    let mut file = new(FileKind::Regular, ROOT);
    file.mapped = 2;
    for (ino, inode) in [
        (ROOT, root),
        (SUB, new(FileKind::Directory, ROOT)),
        (FILE, file),
    ] {
        inode::put(&mut state, ino, &inode).expect("memory does not fail");
    }
    name(&mut state, ROOT, b"sub", SUB, FileKind::Directory);
    name(&mut state, ROOT, b"file", FILE, FileKind::Regular);
    count(&mut state, ROOT, 2);
    count(&mut state, SUB, 0);
    run(&mut state, 1, 2, true);
    state
}

/// Also audits each inode in a batch of its own.
fn check(state: &MemKv) -> Vec<Finding> {
    let scratch = Scratch::new(1, || Ok(Box::new(Vec::<u8>::new())));
    let (mut auditor, mut spilled) = (Auditor::default(), SpilledAudit::new(&scratch));
    for (key, value) in state.pairs() {
        auditor.take(key, value);
        spilled.take(key, value).unwrap();
    }
    let mut found = Vec::new();
    while let Some(batch) = spilled.next_batch().unwrap() {
        assert!(batch.auditor.inodes() <= 1);
        found.extend(batch.findings);
    }
    found.compact_sort();
    assert_eq!(found, auditor.check(), "batches change the findings");
    found
}

fn after(damage: impl FnOnce(&mut MemKv)) -> Vec<Finding> {
    let mut state = consistent();
    damage(&mut state);
    check(&state)
}

fn delete(state: &mut MemKv, key: &[u8]) {
    state.delete(key).expect("memory does not fail");
}

#[test]
fn a_consistent_state_has_no_finding() {
    assert_eq!(check(&consistent()), vec![]);
}

#[test]
fn a_name_without_an_inode_is_found() {
    let found = after(|state| {
        delete(state, &key::of_inode(Kind::Inode, FILE));
        delete(state, &key::run(FILE, 1));
    });
    let expected = Finding::EntryWithoutInode {
        dir: ROOT,
        child: FILE,
    };
    assert_eq!(found, vec![expected]);
}

#[test]
fn counts_that_do_not_match_are_found() {
    let found = after(|state| change(state, FILE, |inode| inode.nlink = 2));
    let (names, nlink) = (1, 2);
    assert_eq!(
        found,
        vec![Finding::LinkCount {
            ino: FILE,
            names,
            nlink
        }]
    );
    let found = after(|state| change(state, ROOT, |inode| inode.nlink = 2));
    let (subdirs, nlink) = (1, 2);
    assert_eq!(
        found,
        vec![Finding::SubdirectoryCount {
            ino: ROOT,
            subdirs,
            nlink
        }]
    );
    let found = after(|state| count(state, ROOT, 5));
    let (entries, counted) = (2, 5);
    assert_eq!(
        found,
        vec![Finding::EntryCount {
            dir: ROOT,
            entries,
            counted
        }]
    );
    let found = after(|state| change(state, FILE, |inode| inode.mapped = 7));
    let (named, counted) = (2, 7);
    assert_eq!(
        found,
        vec![Finding::ChunkCount {
            ino: FILE,
            named,
            counted
        }]
    );
}

#[test]
fn a_directory_in_the_wrong_place_is_found() {
    let found = after(|state| change(state, SUB, |inode| inode.parent = FILE));
    let parent = FILE;
    assert_eq!(found, vec![Finding::WrongParent { ino: SUB, parent }]);
    let found = after(|state| {
        delete(state, &name_key(ROOT, b"sub"));
        count(state, ROOT, 1);
        change(state, ROOT, |inode| inode.nlink = 2);
    });
    assert_eq!(found, vec![Finding::DirectoryNames { ino: SUB, names: 0 }]);
    let found = after(|state| delete(state, &key::fragment(ROOT, Places::ALL)));
    assert_eq!(found, vec![Finding::NoFragment { dir: ROOT }]);
}

#[test]
fn a_name_of_another_kind_is_found() {
    let found = after(|state| name(state, ROOT, b"file", FILE, FileKind::Fifo));
    assert!(
        matches!(found[..], [Finding::KindDiffers { .. }]),
        "{found:?}"
    );
}

#[test]
fn leaked_inodes_and_stray_records_are_found() {
    let unlink = |state: &mut MemKv| {
        delete(state, &name_key(ROOT, b"file"));
        count(state, ROOT, 1);
        change(state, FILE, |inode| inode.nlink = 0);
    };
    assert_eq!(after(unlink), vec![Finding::Forgotten { ino: FILE }]);
    let found = after(|state| {
        unlink(state);
        let orphan = key::of_inode(Kind::Orphan, FILE);
        write(state, &orphan, &vec![SessionId(4)]).expect("memory does not fail");
    });
    assert_eq!(found, vec![]);
    let found = after(|state| {
        let xattr = key::xattr(SUB, b"user.a");
        state.put(&xattr, b"x").expect("memory does not fail");
        delete(state, &key::of_inode(Kind::Inode, SUB));
    });
    assert!(
        found.iter().any(|found| found.kind() == "stray"),
        "{found:?}"
    );
}

#[test]
fn a_damaged_map_is_found() {
    let found = after(|state| {
        run(state, 2, 2, true);
        change(state, FILE, |inode| inode.mapped = 4);
    });
    let number = 1;
    assert_eq!(found, vec![Finding::RunsOverlap { ino: FILE, number }]);
    let found = after(|state| {
        let key = key::of_inode(Kind::Inode, SUB);
        state.put(&key, b"rot").expect("memory does not fail");
    });
    assert!(
        found.iter().any(|found| found.kind() == "undecodable"),
        "{found:?}"
    );
}

#[test]
fn chunks_are_claimed_by_maps_and_by_garbage() {
    let mut state = consistent();
    run(&mut state, 9, 3, false);
    let garbage = key::garbage(FILE, 6, 20);
    write(&mut state, &garbage, &2_u64).expect("memory does not fail");
    let mut auditor = Auditor::of(BTreeSet::from([FILE]));
    for (key, value) in state.pairs() {
        auditor.take(key, value);
    }
    let chunk = |version, number| ChunkName {
        ino: FILE,
        version,
        number,
    };
    let written: Vec<_> = auditor.written().collect();
    assert_eq!(written, vec![chunk(1, 0), chunk(1, 1)]);
    assert!(auditor.claims(&chunk(1, 8)) && !auditor.is_written(&chunk(1, 8)));
    assert!(auditor.claims(&chunk(6, 21)) && !auditor.claims(&chunk(6, 22)));
    assert!(!auditor.claims(&chunk(2, 0)));
}

#[test]
fn the_inodes_of_a_transaction_are_known() {
    let mut state = consistent();
    let step = Step::Insert {
        dir: SUB,
        salt: Salt(3),
        name: b"new".to_vec(),
        child: FILE,
        kind: FileKind::Regular,
    };
    let txn = polyfs_schema::txn::TxnId {
        began: Timestamp::default(),
        place: Place(0),
        session: SessionId(1),
        slot: polyfs_schema::request::SlotUse {
            slot: 0,
            sequence: 1,
        },
    };
    let guarded = key::entry(SUB, Cookie(1 << 20));
    let intent = Intent { txn, step };
    write(&mut state, &key::intent(&guarded), &intent).expect("memory does not fail");
    let mut auditor = Auditor::default();
    for (key, value) in state.pairs() {
        auditor.take(key, value);
    }
    assert_eq!(auditor.moving(), &BTreeSet::from([SUB, FILE]));
}

#[test]
fn directories_inside_each_other_are_found_though_every_count_is_right() {
    let [one, other] = [3, 4].map(|bucket| Ino::new(Place::new(Bucket(bucket), 0), 1));
    let found = after(|state| {
        for (dir, parent) in [(one, other), (other, one)] {
            let mut inode = new(FileKind::Directory, parent);
            inode.nlink = 3;
            inode::put(state, dir, &inode).expect("memory does not fail");
            name(state, parent, b"in", dir, FileKind::Directory);
            count(state, parent, 1);
        }
    });
    let dirs = vec![one, other];
    assert_eq!(found, vec![Finding::Cycle { dirs }]);
}
