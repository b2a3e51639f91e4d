//! The fixture of tests with file data: data regions beside a model that copies all bytes at each snapshot.

mod checks;
mod seals;

use alloc::collections::{BTreeMap, BTreeSet};
use alloc::vec;
use alloc::vec::Vec;

use bytes::Bytes;
use polyfs_schema::attr::{FileKind, NewInode};
use polyfs_schema::command::{Applied, Command, CommandBody, Descriptor};
use polyfs_schema::erasure::{ErasureOp, ShardId};
use polyfs_schema::ids::{Epoch, Fence, GroupId, Renewal, SessionId, VolumeId};
use polyfs_schema::level::Level;
use polyfs_schema::place::{Ino, Places};
use polyfs_schema::request::{Answer, ChunkName, DataOp, DataReply, Refusal, SlotUse, Space};
use polyfs_schema::snapshot::{Era, SnapshotList, VolumeEra};
use polyfs_schema::split::{Birth, Split};
use polyfs_schema::time::Timestamp;

pub(crate) use self::checks::Reported;
pub(crate) use self::seals::{Entry, layout};
use crate::erasure::sealed;
use crate::mem::MemKv;
use crate::snapshot::{era, old_pages};
use crate::{self as region, garbage, split};

pub(crate) const PAGE: u32 = 4096;
/// The part of each chunk that the model covers.
pub(crate) const PAGES: u32 = 6;
pub(crate) const SPAN: u32 = PAGES * PAGE;
pub(crate) const DONE: Answer = Answer::Data(Ok(DataReply::Done));

pub(crate) type Chunks = BTreeMap<ChunkName, Content>;

#[derive(Clone)]
pub(crate) struct Content {
    bytes: Vec<u8>,
    /// The number of the last change to each page.
    changes: [u64; PAGES as usize],
}

impl Content {
    fn page(&self, page: u32) -> &[u8] {
        &self.bytes[(page * PAGE) as usize..][..PAGE as usize]
    }

    fn is_other_version(&self, other: Option<&Self>, page: u32) -> bool {
        other.is_none_or(|it| it.changes[page as usize] != self.changes[page as usize])
    }
}

/// An empty region that holds every place.
pub(crate) fn empty_region(space: Space) -> MemKv {
    let descriptor = Descriptor {
        space,
        places: Places::ALL,
        epoch: Epoch(1),
    };
    let mut state = MemKv::default();
    region::bootstrap(&mut state, &descriptor, None).unwrap();
    state
}

/// An inode that root owns.
pub(crate) const fn new_inode(kind: FileKind, mode: u16) -> NewInode {
    NewInode {
        kind,
        mode,
        uid: 0,
        gid: 0,
        rdev: 0,
        target: Bytes::new(),
    }
}

/// A chunk of one file.
pub(crate) const fn name(number: u64) -> ChunkName {
    ChunkName {
        ino: Ino(1),
        version: 1,
        number,
    }
}

#[derive(Default)]
pub(crate) struct World {
    pub(crate) regions: Vec<MemKv>,
    pub(crate) snapshots: BTreeMap<Era, Chunks>,
    /// Each shard stands for its whole block.
    pub(crate) shards: BTreeMap<ShardId, Bytes>,
    pub(crate) time: Timestamp,
    /// The cases that occurred.
    pub(crate) covered: BTreeSet<&'static str>,
    live: Chunks,
    names: BTreeSet<ChunkName>,
    era: Era,
    sequence: u64,
}

impl World {
    pub(crate) fn new(level: Level) -> Self {
        let mut state = empty_region(Space::Data);
        region::raise_level(&mut state, level).unwrap();
        Self {
            regions: vec![state],
            ..Self::default()
        }
    }

    fn region_of(&self, chunk: ChunkName) -> usize {
        let holds = |it: &MemKv| {
            region::descriptor(it)
                .unwrap()
                .places
                .contains(chunk.place())
        };
        self.regions.iter().position(holds).unwrap()
    }

    pub(crate) fn state(&mut self, chunk: ChunkName) -> &mut MemKv {
        let index = self.region_of(chunk);
        &mut self.regions[index]
    }

    const fn stamp(&self) -> VolumeEra {
        VolumeEra {
            volume: VolumeId::DEFAULT,
            era: self.era,
        }
    }

    pub(crate) fn apply(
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

    /// Writes or zeroes ranges, after an unseal if necessary.
    pub(crate) fn fill(&mut self, chunk: ChunkName, parts: &[(u32, u32)], byte: u8) {
        let (mut payload, fence) = (Vec::new(), Fence(0));
        self.names.insert(chunk);
        self.sequence += 1;
        let content = self.live.entry(chunk).or_insert_with(|| Content {
            bytes: vec![0; SPAN as usize],
            changes: [0; PAGES as usize],
        });
        for &(offset, len) in parts {
            let bytes = vec![byte; len as usize];
            content.bytes[offset as usize..][..bytes.len()].copy_from_slice(&bytes);
            content.changes[(offset / PAGE) as usize..(offset + len).div_ceil(PAGE) as usize]
                .fill(self.sequence);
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
        let (sequence, stamp, payload) = (self.sequence, self.stamp(), Bytes::from(payload));
        let slot = Some(SlotUse { slot: 0, sequence });
        era::raise(self.state(chunk), stamp).unwrap();
        if let Some((_, layout)) =
            sealed::must_unseal(self.state(chunk), &op, payload.len()).unwrap()
        {
            assert_eq!(
                self.apply(chunk, op.clone(), &payload, slot),
                Answer::Refused(Refusal::Busy)
            );
            let (attempt, bytes) = (layout.attempt, self.fetch(chunk, &layout));
            assert!(self.deliver((ErasureOp::Unseal { chunk, attempt }, bytes)));
            self.covered.insert("unseal");
        } else if sealed::block(self.state(chunk), &chunk)
            .unwrap()
            .is_some_and(|it| it.layout.is_some())
        {
            self.covered.insert("write without unseal");
        }
        assert_eq!(self.apply(chunk, op, &payload, slot), DONE);
    }

    /// Only the metadata region that reclaims the chunk is sure to know the era.
    pub(crate) fn delete(&mut self, chunk: ChunkName) {
        let mut meta = MemKv::default();
        era::raise(&mut meta, self.stamp()).unwrap();
        self.live.remove(&chunk);
        let op = DataOp::delete(vec![chunk, chunk], &garbage::eras(&meta, &[chunk]).unwrap());
        assert_eq!(self.apply(chunk, op, &Bytes::new(), None), DONE);
    }

    /// The regions are not notified.
    pub(crate) fn snapshot(&mut self) {
        self.snapshots.insert(self.era, self.live.clone());
        self.era = self.era.next();
    }

    pub(crate) fn split(&mut self, at: ChunkName) {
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

    /// Sends the list of snapshots to every region.
    pub(crate) fn deliver_list(&mut self) {
        self.sequence += 1;
        let list = SnapshotList {
            revision: self.sequence,
            until: self.era,
            kept: self.snapshots.keys().copied().collect(),
        };
        for state in &mut self.regions {
            era::learn(state, VolumeId::DEFAULT, &list).unwrap();
        }
    }

    /// Sweeps by the last list that was delivered. Returns the number of batches.
    pub(crate) fn sweep(&mut self) -> usize {
        let mut batches = 0;
        for state in &mut self.regions {
            let places = region::descriptor(state).unwrap().places;
            let next = |from: &Vec<u8>| old_pages::sweep(state, places, from).unwrap();
            batches += core::iter::successors(Some(Vec::new()), next).count();
            assert_eq!(sealed::unneeded(state), Ok(vec![]), "a block leaked");
        }
        self.collect_garbage();
        batches
    }

    pub(crate) fn deliver_list_and_sweep(&mut self) -> usize {
        self.deliver_list();
        self.sweep()
    }
}
