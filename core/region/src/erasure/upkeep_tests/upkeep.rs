//! The schedule of a data region's leader, and holders that store only the IDs of shards.

use alloc::collections::{BTreeMap, BTreeSet};
use alloc::string::String;
use alloc::sync::Arc;
use alloc::vec;
use alloc::vec::Vec;
use core::time::Duration;

use bytes::Bytes;
use polyfs_schema::erasure::{AttemptId, Block, ErasureOp, ErasureReply, Layout, ShardId};
use polyfs_schema::ids::{Fence, GroupId, NodeId, VolumeId};
use polyfs_schema::level::Level;
use polyfs_schema::request::{Answer, ChunkName, ChunkState, DataOp, DataReply};
use polyfs_schema::shard_health::{Holder, HolderState, RegionShards, SealPlan};
use polyfs_schema::time::Now;

use crate::erasure::{
    Outcome, Placement, Priority, Roster, Schedule, Surveyor, Task, sealed, shards_on,
};
use crate::world::{World, layout, name};

const LENGTH: usize = 256 << 10;
pub(super) const CHUNKS: u64 = 3;

pub(super) fn holder(zone: &str) -> Holder {
    Holder {
        zone: zone.into(),
        state: HolderState::Up,
        fill_percent: 0,
        is_often_away: false,
    }
}

#[derive(Default)]
pub(super) struct Upkeep {
    world: World,
    pub(super) plan: SealPlan,
    pub(super) schedule: Schedule,
    pub(super) stored: BTreeMap<ShardId, NodeId>,
    pub(super) report: Option<RegionShards>,
    /// While set, attempts begin and never finish.
    pub(super) puts_fail: bool,
    pub(super) entries: u64,
    roster: Roster,
    pub(super) now: Now,
    content: Bytes,
}

impl Upkeep {
    /// Chunks that become cold in 10 s.
    pub(super) fn new(nodes: u64) -> Self {
        let mut upkeep = Self {
            world: World::new(Level::BASE),
            content: vec![7; LENGTH].into(),
            ..Self::default()
        };
        upkeep
            .plan
            .policies
            .insert(VolumeId::DEFAULT, Duration::from_secs(10));
        (1..=nodes).for_each(|it| upkeep.set(it, HolderState::Up));
        (0..CHUNKS).for_each(|it| upkeep.write(it));
        upkeep
    }

    pub(super) fn sealed(nodes: u64) -> Self {
        let mut upkeep = Self::new(nodes);
        upkeep.run(20);
        upkeep
    }

    pub(super) fn set(&mut self, node: u64, state: HolderState) {
        let known = self.plan.nodes.entry(NodeId(node));
        known.or_insert_with(|| holder("")).state = state;
    }

    pub(super) fn apply(&mut self, op: DataOp, payload: Bytes) -> DataReply {
        self.entries += 1;
        self.world.time = self.now.wall;
        let answer = self.world.apply(name(0), op, &payload, None);
        let Answer::Data(Ok(reply)) = answer else {
            panic!("unexpected {answer:?}");
        };
        reply
    }

    pub(super) fn write(&mut self, number: u64) {
        self.apply(
            DataOp::Write {
                chunk: name(number),
                fence: Fence(0),
                offset: 0,
            },
            self.content.clone(),
        );
    }

    fn commit(&mut self, op: ErasureOp) -> DataReply {
        self.apply(DataOp::Erasure(op), Bytes::new())
    }

    fn blocks(&self) -> Vec<(ChunkName, Block)> {
        sealed::blocks(&self.world.regions[0], None, usize::MAX).unwrap()
    }

    /// For each block: its stored shards on nodes that are up, and its width.
    pub(super) fn health(&self) -> Vec<(usize, usize)> {
        let is_good = |(id, node): &(ShardId, NodeId)| {
            self.stored.get(id) == Some(node) && self.plan.nodes[node].state == HolderState::Up
        };
        let health = |(chunk, block): (ChunkName, Block)| {
            assert_eq!(block.pending, None, "an attempt is still pending");
            let layout = block.layout.unwrap();
            (
                layout.holders(chunk).filter(is_good).count(),
                layout.shards.len(),
            )
        };
        self.blocks().into_iter().map(health).collect()
    }

    /// For each block: the zones of its shards, sorted and joined.
    pub(super) fn zones(&self) -> Vec<String> {
        let zones = |(_, block): (ChunkName, Block)| {
            let shards = block.layout.unwrap().shards;
            let mut zones =
                Vec::from_iter(shards.iter().map(|it| &self.plan.nodes[&it.node].zone[..]));
            zones.sort_unstable();
            zones.concat()
        };
        self.blocks().into_iter().map(zones).collect()
    }

    /// Begins an attempt, and stores its shards.
    fn begin(&mut self, op: ErasureOp) -> Option<(AttemptId, Vec<ChunkName>)> {
        let wanted = op.chunks();
        let DataReply::Erasure(ErasureReply::Begun { attempt, chunks }) = self.commit(op) else {
            panic!("no attempt began");
        };
        assert_eq!(chunks, wanted, "apply rejected a task");
        if self.puts_fail {
            return None;
        }
        for (chunk, block) in self.blocks() {
            for (id, node) in block.owned(chunk).filter(|(id, _)| id.attempt == attempt) {
                assert_eq!(self.plan.nodes[&node].state, HolderState::Up);
                self.stored.insert(id, node);
            }
        }
        Some((attempt, chunks))
    }

    fn seal(
        &mut self,
        chunks: Vec<ChunkName>,
        Placement { data_shards, nodes }: Placement,
    ) -> Option<()> {
        let (attempt, chunks) = self.begin(ErasureOp::BeginSeal {
            chunks,
            nodes: nodes.clone(),
        })?;
        let layout = layout(attempt, &self.content, data_shards, &nodes);
        assert_eq!(layout.parity_shards(), 2);
        let blocks = chunks.into_iter().map(|it| (it, layout.clone())).collect();
        self.commit(ErasureOp::Seal { blocks });
        Some(())
    }

    fn execute(&mut self, task: Task) -> Option<Outcome> {
        match task {
            Task::Commit(op) => {
                self.commit(op);
                return Some(Outcome::Done);
            }
            Task::Seal(chunks, placement) => self.seal(chunks, placement)?,
            Task::Replace(blocks) => {
                let blocks = blocks.into_iter().map(|it| it.0).collect();
                let (attempt, chunks) = self.begin(ErasureOp::BeginReplace { blocks })?;
                self.commit(ErasureOp::FinishReplace { attempt, chunks });
            }
            Task::Rewrite(blocks, placement) => {
                let chunks: Vec<_> = blocks.iter().map(|it| it.0).collect();
                for (chunk, Layout { attempt, .. }) in blocks {
                    self.apply(
                        DataOp::Erasure(ErasureOp::Unseal { chunk, attempt }),
                        self.content.clone(),
                    );
                }
                // Chunks that only snapshots read cannot be marked, and stay replicated.
                let marked = self.commit(ErasureOp::MarkIdle { chunks });
                let DataReply::Erasure(ErasureReply::Changed(chunks)) = marked else {
                    panic!("marking returned {marked:?}");
                };
                if let Some(placement) = placement.filter(|_| !chunks.is_empty()) {
                    self.seal(chunks, placement)?;
                }
            }
        }
        Some(Outcome::Progressed)
    }

    /// Delivers the plan without letting time pass.
    pub(super) fn update_roster(&mut self) {
        self.roster
            .update(self.now.mono, Arc::new(self.plan.clone()));
    }

    pub(super) fn priority(&self) -> Option<Priority> {
        self.schedule.rank(self.now.mono).map(|it| it.0)
    }

    pub(super) fn scan(&mut self) -> Vec<Task> {
        let surveyor = Surveyor {
            group: GroupId(1),
            term: 1,
            roster: self.roster.clone(),
            missing: self.schedule.missing().clone(),
            now: self.now.wall,
            batch: 2,
            seed: self.entries,
        };
        let survey = surveyor.survey(&self.world.regions[0]).unwrap();
        self.schedule
            .scanned(self.now.mono, &self.roster, self.entries, &survey);
        self.report = Some(survey.report);
        survey.tasks
    }

    fn take_turn(&mut self) {
        let now = self.now.mono;
        for (node, ids) in
            shards_on(&self.world.regions[0], &self.schedule.take_probes(now)).unwrap()
        {
            let states = ids
                .into_iter()
                .map(|id| match self.stored.contains_key(&id) {
                    true => (id, ChunkState::Whole),
                    false => (id, ChunkState::Absent),
                });
            self.schedule.probed(now, node, states, 0);
        }
        let outcomes = self
            .scan()
            .into_iter()
            .map(|it| self.execute(it).unwrap_or(Outcome::Failed));
        let outcome = outcomes.max().unwrap_or(Outcome::Done);
        self.schedule.finished(now, outcome);
        let mut owned = BTreeSet::new();
        for (chunk, block) in self.blocks() {
            owned.extend(block.owned(chunk));
        }
        self.stored.retain(|id, node| owned.contains(&(*id, *node)));
    }

    pub(super) fn run(&mut self, seconds: u64) {
        let (plan, second) = (Arc::new(self.plan.clone()), Duration::from_secs(1));
        for _ in 0..seconds {
            self.now = Now {
                mono: self.now.mono + second,
                wall: self.now.wall + second,
            };
            self.roster.update(self.now.mono, Arc::clone(&plan));
            if self
                .schedule
                .is_scan_due(self.now, &self.roster, self.entries)
            {
                self.scan();
            }
            if self.schedule.rank(self.now.mono).is_some() {
                self.take_turn();
            }
        }
    }
}
