//! Data regions, a model that copies all bytes at each snapshot, and holders that delete a shard as soon as they may.

use alloc::collections::{BTreeMap, BTreeSet};
use alloc::vec;
use alloc::vec::Vec;

use bytes::Bytes;
use polyfs_schema::command::{Applied, Command, CommandBody, Descriptor};
use polyfs_schema::erasure::{
    AttemptId, ContentHash, ErasureOp, ErasureQuery, ErasureReply, Layout, Ownership, Replacement,
    Shard, ShardId,
};
use polyfs_schema::error::FsError;
use polyfs_schema::ids::{Epoch, Fence, GroupId, NodeId, Renewal, SessionId, VolumeId};
use polyfs_schema::level::Level;
use polyfs_schema::place::{Ino, Places};
use polyfs_schema::request::{
    Answer, ChunkName, ChunkRead, DataOp, DataQuery, DataReply, Refusal, SlotUse, Space,
};
use polyfs_schema::snapshot::{Era, SnapshotList, VolumeEra};
use polyfs_schema::split::{Birth, Split};
use polyfs_schema::time::Timestamp;

use crate::mem::MemKv;
use crate::query::{self, DataFound};
use crate::split;
use crate::{self as region, changed_pages, era, old_pages, sealed};

pub(super) const PAGE: u32 = 4096;
/// The part of each chunk that the model covers.
pub(super) const SPAN: u32 = 4 * PAGE;
pub(super) const DONE: Answer = Answer::Data(Ok(DataReply::Done));

type Chunks = BTreeMap<ChunkName, Vec<u8>>;
/// A log entry and its payload.
pub(super) type Entry = (ErasureOp, Bytes);

pub(super) fn name(file: u32) -> ChunkName {
    ChunkName {
        ino: Ino(file.into()),
        version: 1,
        number: 0,
    }
}

#[derive(Default)]
pub(super) struct World {
    pub(super) regions: Vec<MemKv>,
    pub(super) snapshots: BTreeMap<Era, Chunks>,
    /// Each shard stands for its whole block.
    pub(super) shards: BTreeMap<ShardId, Bytes>,
    pub(super) time: Timestamp,
    /// The cases that occurred.
    pub(super) covered: BTreeSet<&'static str>,
    live: Chunks,
    names: BTreeSet<ChunkName>,
    era: Era,
    sequence: u64,
}

impl World {
    pub(super) fn new(level: Level) -> Self {
        let mut state = MemKv::default();
        let descriptor = Descriptor {
            space: Space::Data,
            places: Places::ALL,
            epoch: Epoch(1),
        };
        region::bootstrap(&mut state, &descriptor, None).unwrap();
        region::raise_level(&mut state, level).unwrap();
        Self {
            regions: vec![state],
            ..Self::default()
        }
    }

    /// The chunk's region, raised to the current era.
    pub(super) fn state(&mut self, chunk: ChunkName) -> &mut MemKv {
        let state = self
            .regions
            .iter_mut()
            .find(|it| {
                region::descriptor(&**it)
                    .unwrap()
                    .places
                    .contains(chunk.place())
            })
            .unwrap();
        era::raise(
            state,
            VolumeEra {
                volume: VolumeId::DEFAULT,
                era: self.era,
            },
        )
        .unwrap();
        state
    }

    pub(super) fn apply(
        &mut self,
        chunk: ChunkName,
        op: DataOp,
        payload: &Bytes,
        slot: Option<SlotUse>,
    ) -> Answer {
        let time = self.time;
        let state = self.state(chunk);
        let releases = sealed::releases(state).unwrap();
        let command = Command {
            epoch: region::descriptor(state).unwrap().epoch,
            session: slot.map_or(SessionId::CLUSTER, |_| SessionId(1)),
            renewal: Renewal(1),
            slot,
            time,
            unseen: Vec::new(),
            body: CommandBody::Data(op),
        };
        let Ok(Applied::Answer(answer)) = region::apply(state, &command, payload) else {
            panic!("no response to {command:?}");
        };
        if sealed::releases(state).unwrap() != releases {
            self.collect_garbage();
        }
        answer
    }

    fn collect_garbage(&mut self) {
        for state in &self.regions {
            let asked = DataQuery::Erasure(ErasureQuery::Owners {
                shards: self.shards.keys().copied().collect(),
            });
            let Ok(DataFound::Reply(DataReply::Erasure(ErasureReply::Owners { shards, .. }), _)) =
                query::data(state, &asked)
            else {
                panic!("no owners");
            };
            let mut owners = shards.into_iter();
            self.shards
                .retain(|_, _| owners.next() != Some(Ownership::Released));
        }
    }

    pub(super) fn propose(&mut self, op: ErasureOp) -> Answer {
        self.apply(op.chunks()[0], DataOp::Erasure(op), &Bytes::new(), None)
    }

    /// Returns whether the entry changed its chunk.
    pub(super) fn deliver(&mut self, (op, payload): Entry) -> bool {
        let is_deleted =
            matches!(op, ErasureOp::Unseal { chunk, .. } if !self.live.contains_key(&chunk));
        let answer = self.apply(op.chunks()[0], DataOp::Erasure(op), &payload, None);
        let Answer::Data(Ok(DataReply::Erasure(ErasureReply::Changed(chunks)))) = answer else {
            panic!("unexpected {answer:?}");
        };
        self.covered
            .extend((is_deleted && !chunks.is_empty()).then_some("unseal after delete"));
        !chunks.is_empty()
    }

    fn begin(&mut self, op: ErasureOp) -> Option<AttemptId> {
        let answer = self.propose(op);
        let Answer::Data(Ok(DataReply::Erasure(ErasureReply::Begun { attempt, chunks }))) = answer
        else {
            panic!("unexpected {answer:?}");
        };
        chunks.first().map(|_| attempt)
    }

    /// Stores shards, and returns the entries that finish, cancel and undo the seal.
    pub(super) fn begin_seal(&mut self, chunk: ChunkName) -> Option<[Entry; 3]> {
        let nodes = [1, 2, 3, 4].map(NodeId);
        self.propose(ErasureOp::MarkIdle {
            chunks: vec![chunk],
        });
        let attempt = self.begin(ErasureOp::BeginSeal {
            chunks: vec![chunk],
            nodes: nodes.into(),
        })?;
        let bytes = sealed::content(self.state(chunk), &chunk, attempt).unwrap()?;
        let hash = ContentHash::of(&bytes);
        let layout = Layout {
            attempt,
            hash,
            length: u32::try_from(bytes.len()).unwrap(),
            data_shards: 2,
            shards: nodes
                .map(|node| Shard {
                    node,
                    attempt,
                    hash,
                })
                .into(),
        };
        self.shards
            .extend(layout.holders(chunk).map(|(id, _)| (id, bytes.clone())));
        Some([
            (
                ErasureOp::Seal {
                    blocks: vec![(chunk, layout)],
                },
                Bytes::new(),
            ),
            (
                ErasureOp::Cancel {
                    attempt,
                    chunks: vec![chunk],
                },
                Bytes::new(),
            ),
            (ErasureOp::Unseal { chunk, attempt }, bytes),
        ])
    }

    /// Stores one shard, and returns the entries that finish and cancel the replacement.
    pub(super) fn begin_replace(
        &mut self,
        chunk: ChunkName,
        index: u8,
        node: NodeId,
    ) -> Option<[Entry; 2]> {
        let layout = sealed::block(self.state(chunk), &chunk).unwrap()?.layout?;
        let blocks = vec![Replacement {
            chunk,
            sealed: layout.attempt,
            targets: vec![(index, node)],
        }];
        let attempt = self.begin(ErasureOp::BeginReplace { blocks })?;
        let bytes = self.fetch(chunk, &layout);
        self.shards.insert(
            ShardId {
                chunk,
                attempt,
                index,
            },
            bytes,
        );
        self.covered.insert("replacement");
        Some(
            [
                ErasureOp::FinishReplace {
                    attempt,
                    chunks: vec![chunk],
                },
                ErasureOp::Cancel {
                    attempt,
                    chunks: vec![chunk],
                },
            ]
            .map(|op| (op, Bytes::new())),
        )
    }

    fn fetch(&self, chunk: ChunkName, layout: &Layout) -> Bytes {
        let shards = Vec::from_iter(
            layout
                .holders(chunk)
                .map(|(id, _)| self.shards.get(&id).expect("a shard was lost")),
        );
        shards[0].clone()
    }

    /// Writes or zeroes ranges, after an unseal if necessary.
    pub(super) fn fill(&mut self, chunk: ChunkName, parts: &[(u32, u32)], byte: u8) {
        let (mut payload, fence) = (Vec::new(), Fence(0));
        self.names.insert(chunk);
        let content = self
            .live
            .entry(chunk)
            .or_insert_with(|| vec![0; SPAN as usize]);
        for &(offset, len) in parts {
            let bytes = vec![byte; len as usize];
            content[offset as usize..][..bytes.len()].copy_from_slice(&bytes);
            payload.extend_from_slice(&bytes);
        }
        let op = match *parts {
            [(offset, len)] if byte == 0 => DataOp::Zero {
                chunk,
                fence,
                offset,
                len,
            },
            [(offset, _)] => DataOp::Write {
                chunk,
                fence,
                offset,
            },
            _ => DataOp::Scatter {
                chunk,
                fence,
                parts: parts.to_vec(),
            },
        };
        self.sequence += 1;
        let (slot, payload) = (
            Some(SlotUse {
                slot: 0,
                sequence: self.sequence,
            }),
            Bytes::from(payload),
        );
        if let Some((_, layout)) =
            sealed::must_unseal(self.state(chunk), &op, payload.len()).unwrap()
        {
            assert_eq!(
                self.apply(chunk, op.clone(), &payload, slot),
                Answer::Refused(Refusal::Busy)
            );
            let bytes = self.fetch(chunk, &layout);
            assert!(self.deliver((
                ErasureOp::Unseal {
                    chunk,
                    attempt: layout.attempt
                },
                bytes
            )));
            self.covered.insert("unseal");
        } else if sealed::block(self.state(chunk), &chunk)
            .unwrap()
            .is_some_and(|it| it.layout.is_some())
        {
            self.covered.insert("write without unseal");
        }
        assert_eq!(self.apply(chunk, op, &payload, slot), DONE);
    }

    pub(super) fn delete(&mut self, chunk: ChunkName) {
        self.live.remove(&chunk);
        assert_eq!(
            self.apply(
                chunk,
                DataOp::delete(vec![chunk, chunk], &[]),
                &Bytes::new(),
                None
            ),
            DONE
        );
    }

    pub(super) fn snapshot(&mut self) {
        self.snapshots.insert(self.era, self.live.clone());
        self.era = self.era.next();
    }

    pub(super) fn split(&mut self, at: ChunkName) {
        let state = self.state(at);
        let birth = Birth {
            group: GroupId(9),
            seats: Vec::new(),
        };
        let entry = Split {
            epoch: region::descriptor(state).unwrap().epoch,
            cuts: vec![(at.place(), birth)],
        };
        let child = split::apply(state, &entry)
            .unwrap()
            .map(|it| state.split_off(&it.born[0]));
        self.regions.extend(child);
    }

    /// Sends the list of snapshots and sweeps. Returns the number of batches.
    pub(super) fn sweep(&mut self) -> usize {
        self.sequence += 1;
        let list = SnapshotList {
            revision: self.sequence,
            until: self.era,
            kept: self.snapshots.keys().copied().collect(),
        };
        let mut batches = 0;
        for state in &mut self.regions {
            era::learn(state, VolumeId::DEFAULT, &list).unwrap();
            let places = region::descriptor(state).unwrap().places;
            let next = |from: &Vec<u8>| old_pages::sweep(state, places, from).unwrap();
            batches += core::iter::successors(Some(Vec::new()), next).count();
            assert_eq!(sealed::unneeded(state), Ok(vec![]), "a block leaked");
        }
        self.collect_garbage();
        batches
    }

    fn read(
        &mut self,
        at: Option<Era>,
        chunk: ChunkName,
        (offset, len): (u32, u32),
    ) -> Option<Bytes> {
        let read = ChunkRead {
            chunk,
            fence: Fence(0),
            offset,
            len,
            absent_is_hole: false,
        };
        let found = match at {
            Some(era) => old_pages::read(self.state(chunk), era, &read),
            None => query::data(
                self.state(chunk),
                &DataQuery::ReadAt {
                    read,
                    position: None,
                },
            ),
        };
        let Ok(DataFound::Reply(reply, payload)) = found else {
            assert_eq!(found, Ok(DataFound::Error(FsError::Io)));
            return None;
        };
        let DataReply::Sealed(reply) = reply else {
            return Some(payload);
        };
        self.covered
            .extend((!payload.is_empty()).then_some("overlay"));
        self.covered
            .extend((!self.live.contains_key(&chunk)).then_some("deleted block"));
        let block =
            Bytes::from([&self.fetch(chunk, &reply.layout)[..], &[0; SPAN as usize]].concat());
        reply.merge(
            block.slice(offset as usize..(offset + len) as usize),
            &payload,
        )
    }

    pub(super) fn check(&mut self, range: (u32, u32)) {
        let eras = Vec::from_iter(self.snapshots.keys().copied().map(Some).chain([None]));
        for chunk in self.names.clone() {
            for &at in &eras {
                let found = self.read(at, chunk, range);
                let content = at
                    .map_or(&self.live, |era| &self.snapshots[&era])
                    .get(&chunk);
                let expected = content.map(|it| &it[range.0 as usize..][..range.1 as usize]);
                assert!(
                    found.as_deref() == expected,
                    "a read changed: {chunk:?} at {at:?}"
                );
            }
            self.check_changes(chunk);
        }
        let mut owned = BTreeSet::new();
        for state in &self.regions {
            assert_eq!(sealed::audit(state), Ok(vec![]));
            for (chunk, block) in sealed::blocks(state, None, usize::MAX).unwrap() {
                owned.extend(block.owned(chunk).map(|(id, _)| id));
            }
        }
        assert!(
            self.shards.keys().all(|it| owned.contains(it)),
            "a shard leaked"
        );
    }

    /// Every page that differs between two snapshots is reported, whatever was sealed, unsealed or split meanwhile.
    fn check_changes(&mut self, chunk: ChunkName) {
        let snapshots = self.snapshots.iter();
        let contents = Vec::from_iter(snapshots.map(|(era, all)| (*era, all.get(&chunk).cloned())));
        let (state, volume) = (self.state(chunk), VolumeId::DEFAULT);
        for (index, (era, later)) in contents.iter().enumerate() {
            let Some(later) = later else { continue };
            for (since, earlier) in &contents[..index] {
                let at = VolumeEra { volume, era: *era };
                let found = changed_pages::query(state, at, &[(chunk, *since)]);
                let Ok(DataFound::Reply(DataReply::Changed(masks), _)) = found else {
                    panic!("no response for {chunk:?}");
                };
                let mut patched = earlier.clone().unwrap_or(vec![0; later.len()]);
                for page in masks[0].ranges().flatten().map(u32::from) {
                    if page < SPAN / PAGE {
                        let bytes = (page * PAGE) as usize..((page + 1) * PAGE) as usize;
                        patched[bytes.clone()].copy_from_slice(&later[bytes]);
                    }
                }
                assert!(
                    patched == *later,
                    "a change is missed: {since:?} to {era:?}"
                );
            }
        }
    }
}
