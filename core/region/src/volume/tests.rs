//! Volumes in metadata regions that are split inside a root's bucket.

use alloc::format;
use alloc::vec::Vec;

use bytes::Bytes;
use polyfs_master::volume::Sweep;
use polyfs_schema::attr::FileKind;
use polyfs_schema::command::{Applied, Command, CommandBody, Descriptor};
use polyfs_schema::error::FsError;
use polyfs_schema::ids::{Epoch, Fence, Renewal, SessionId, VolumeId};
use polyfs_schema::kv::KvRead as _;
use polyfs_schema::level::Level;
use polyfs_schema::place::{Ino, NameHash, PLACES, Place, Places, Salt};
use polyfs_schema::records::key::{self, Kind};
use polyfs_schema::request::{Answer, ContentOp, MetaOp, MetaReply, Seen, SlotUse, Space};
use polyfs_schema::time::Timestamp;
use polyfs_schema::txn::{TxnId, TxnReply};
use polyfs_schema::vfs::RenameMode;
use polyfs_schema::volume::{Usage, VolumeOptions};

use crate::mem::MemKv;
use crate::usage::{growth, inode_usage};
use crate::world::new_inode;
use crate::{self as region, audit, garbage, txn};

const SPLIT: VolumeId = VolumeId(2);
const OTHER: VolumeId = VolumeId(3);
const SALT: Salt = Salt(9);

fn command(op: MetaOp) -> Command {
    let unseen = op.footprint().inodes().collect();
    Command {
        epoch: Epoch(1),
        session: SessionId::CLUSTER,
        renewal: Renewal(0),
        slot: None,
        time: Timestamp::default(),
        unseen,
        body: CommandBody::Meta(op),
    }
}

fn make(volume: VolumeId, name: &str) -> MetaOp {
    let new = new_inode(FileKind::Regular, 0o644);
    MetaOp::Make {
        dir: volume.root(),
        salt: SALT,
        name: name.into(),
        new,
        home: None,
        exclusive: true,
        lease: None,
    }
}

fn fallocate(ino: Ino) -> MetaOp {
    let change = ContentOp::Allocate {
        first: 0,
        count: 3,
        size: Some(3 << 20),
    };
    MetaOp::Content {
        ino,
        fence: Fence(0),
        change,
    }
}

fn rename(volume: VolumeId, name: &str, source: Seen, to_name: &str) -> MetaOp {
    MetaOp::Rename {
        dir: volume.root(),
        salt: SALT,
        name: name.into(),
        source,
        to_dir: SPLIT.root(),
        to_salt: SALT,
        to_name: to_name.into(),
        target: None,
        mode: RenameMode::NoReplace,
    }
}

struct Regions([(Places, MemKv); 2]);

impl Regions {
    fn new() -> Self {
        let cut = Place::new(SPLIT.root().bucket(), 128).0;
        let mut regions = Self([(0, cut), (cut, PLACES)].map(|(start, end)| {
            let (places, mut state) = (Places { start, end }, MemKv::default());
            let descriptor = Descriptor {
                space: Space::Meta,
                places,
                epoch: Epoch(1),
            };
            region::bootstrap(&mut state, &descriptor, None).unwrap();
            region::raise_level(&mut state, Level(4)).unwrap();
            (places, state)
        }));
        regions.create(SPLIT);
        regions.create(OTHER);
        regions
    }

    fn at(&mut self, place: Place) -> &mut (Places, MemKv) {
        self.0
            .iter_mut()
            .find(|(places, _)| places.contains(place))
            .unwrap()
    }

    fn apply(&mut self, op: MetaOp) -> Applied {
        region::apply(
            &mut self.at(op.first_place()).1,
            &command(op),
            &Bytes::new(),
        )
        .unwrap()
    }

    fn run(&mut self, op: MetaOp) -> Result<MetaReply, FsError> {
        let Applied::Answer(Answer::Meta(result)) = self.apply(op) else {
            panic!("the operation needs one region");
        };
        result
    }

    /// Sends every operation twice.
    fn sweep(&mut self, mut sweep: Sweep) -> Result<(), FsError> {
        while let Some(op) = sweep.operation() {
            let held = self.at(op.place).0;
            self.run(MetaOp::Volume(op.clone()))?;
            sweep.advance(&self.run(MetaOp::Volume(op))?, held);
        }
        Ok(())
    }

    fn create(&mut self, volume: VolumeId) {
        self.sweep(Sweep::create(volume, VolumeOptions::default().root(SALT)))
            .unwrap();
    }

    fn file(&mut self, volume: VolumeId, name: &str) -> Seen {
        let Ok(MetaReply::Made { attr, .. }) = self.run(make(volume, name)) else {
            panic!("cannot create {name}");
        };
        Seen {
            ino: attr.ino,
            kind: attr.kind,
        }
    }

    fn inodes(&self, volume: VolumeId) -> usize {
        assert_eq!(audit::meta(&[&self.0[0].1, &self.0[1].1]), Ok(Vec::new()));
        let (from, to) = key::all_of(Kind::Inode);
        let records = self
            .0
            .iter()
            .flat_map(|(_, state)| state.scan(&from, &to, usize::MAX).unwrap());
        records
            .filter(|(_, record)| inode_usage(record).0 == volume)
            .count()
    }

    /// One name of the split root in each region.
    fn names(&self) -> [&'static str; 2] {
        self.0.each_ref().map(|(places, _)| {
            let is_here = |name: &&str| {
                places.contains(NameHash::of(SALT, name.as_bytes()).place(SPLIT.root()))
            };
            "a b c d e f g h i j".split(' ').find(is_here).unwrap()
        })
    }
}

fn transaction(place: Place) -> TxnId {
    TxnId {
        session: SessionId(5),
        slot: SlotUse {
            slot: 0,
            sequence: 1,
        },
        place,
        began: Timestamp::default(),
    }
}

#[test]
fn a_purge_deletes_one_volume_and_hands_its_chunks_to_reclaim() {
    let mut regions = Regions::new();
    for number in 0..1500 {
        for volume in [SPLIT, OTHER] {
            let file = regions.file(volume, &format!("{number}"));
            regions.run(fallocate(file.ino)).unwrap();
        }
    }
    regions.create(SPLIT);
    assert_eq!(regions.inodes(SPLIT), 1501);
    regions.sweep(Sweep::purge(&[SPLIT].into())).unwrap();
    assert_eq!((regions.inodes(SPLIT), regions.inodes(OTHER)), (0, 1501));
    let freed = regions
        .0
        .iter()
        .flat_map(|(_, state)| garbage::list(state, usize::MAX).unwrap());
    assert!(freed.map(|chunk| chunk.volume()).eq([SPLIT; 4500]));
    assert_eq!(
        regions.sweep(Sweep::purge(&[VolumeId::DEFAULT].into())),
        Err(FsError::NotPermitted)
    );
}

#[test]
fn a_purge_waits_for_the_transactions_of_ended_sessions() {
    let mut regions = Regions::new();
    let [from, to] = regions.names();
    let op = rename(SPLIT, from, regions.file(SPLIT, from), to);
    let (txn, mut begin) = (transaction(op.first_place()), command(op.clone()));
    begin.body = CommandBody::Begin { txn, op };
    let begun = region::apply(&mut regions.0[0].1, &begin, &Bytes::new());
    assert_eq!(begun, Ok(Applied::Txn(TxnReply::Prepared)));
    regions
        .run(MetaOp::EndSession {
            session: txn.session,
            unheard: false,
        })
        .unwrap();
    assert_eq!(
        regions.sweep(Sweep::purge(&[SPLIT].into())),
        Err(FsError::Busy)
    );
}

#[test]
fn links_and_renames_do_not_cross_volumes() {
    let mut regions = Regions::new();
    let (target, mut distributed) = (regions.file(OTHER, "secret"), 0);
    for name in regions.names() {
        let link = MetaOp::Link {
            dir: SPLIT.root(),
            salt: SALT,
            name: name.into(),
            target,
        };
        for op in [link, rename(OTHER, "secret", target, name)] {
            let (txn, applied) = (transaction(op.first_place()), regions.apply(op));
            if let Applied::Distributed(steps) = applied {
                let (places, state) = regions
                    .0
                    .iter_mut()
                    .find(|it| !it.0.contains(txn.place))
                    .unwrap();
                assert_eq!(
                    txn::participate(state, *places, &txn, &steps),
                    Ok(TxnReply::Failed(FsError::CrossVolume))
                );
                distributed += 1;
            } else {
                assert_eq!(
                    applied,
                    Applied::Answer(Answer::Meta(Err(FsError::CrossVolume)))
                );
            }
        }
    }
    assert_eq!((distributed, regions.inodes(OTHER)), (2, 2));
}

#[test]
fn only_what_an_operation_adds_is_charged() {
    let mut regions = Regions::new();
    let file = regions.file(OTHER, "old").ino;
    for (op, bytes, files) in [(make(OTHER, "new"), 0, 1), (fallocate(file), 3 << 20, 0)] {
        for expected in [Usage { bytes, files }, Usage::default()] {
            let state = &regions.at(op.first_place()).1;
            assert_eq!(growth(state, &command(op.clone()), OTHER), Ok(expected));
            regions.apply(op.clone());
        }
    }
}
