//! Scans a data region: counts its blocks for the master, and decides what its leader seals and repairs next.

use alloc::collections::{BTreeMap, BTreeSet};
use alloc::vec::Vec;

use polyfs_collections::{CompactCollect as _, CompactSort as _, SortedMap};
use polyfs_schema::erasure::{AttemptId, Block, ErasureOp, Layout, Replacement, ShardId};
use polyfs_schema::ids::{GroupId, NodeId};
use polyfs_schema::kv::{KvError, KvRead};
use polyfs_schema::request::ChunkName;
use polyfs_schema::shard_health::{HolderState, RegionShards, Stripe};
use polyfs_schema::time::Timestamp;

use super::repair::{Remedy, RepairRules, Urgency};
use super::roster::{Placement, Roster, mix};
use crate as region;
use crate::erasure::sealed;

/// The records in memory at a time.
const PAGE_RECORDS: usize = 1024;
/// The batches of each kind in one survey. Other regions get a turn after them.
const BATCHES_MAX: usize = 8;
/// The chunks in one `MarkIdle` entry.
const MARK_BATCH: usize = 256;

/// One batch of a leader's work.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Task {
    /// Commit an entry that moves no data.
    Commit(ErasureOp),
    /// Rebuild shards.
    Replace(Vec<(Replacement, Layout)>),
    /// Unseal blocks that are too wide or that their pool forbids, and seal them again if there is a placement.
    Rewrite(Vec<(ChunkName, Layout)>, Option<Placement>),
    /// Seal cold chunks.
    Seal(Vec<ChunkName>, Placement),
}

/// The result of a scan.
#[derive(Clone, Debug)]
pub struct Survey {
    /// The report for the master.
    pub report: RegionShards,
    /// The next tasks, the most urgent first.
    pub tasks: Vec<Task>,
    /// The missing shards that layouts still name.
    pub(super) missing: BTreeSet<ShardId>,
    /// When the next chunk becomes cold.
    pub(super) cold_at: Option<Timestamp>,
    /// Whether a task replaces lost or draining shards. Spreading shards over zones does not count.
    pub(super) has_repairs: bool,
}

/// The inputs of a scan. The leader must have no task running and no entry of a task in flight.
#[derive(Clone, Debug)]
pub struct Surveyor {
    /// The region.
    pub group: GroupId,
    /// The leader's term.
    pub term: u64,
    /// The policies and nodes.
    pub roster: Roster,
    /// The shards that holders have reported as missing or damaged.
    pub missing: BTreeSet<ShardId>,
    /// The wall clock.
    pub now: Timestamp,
    /// The blocks in one task, at least 1.
    pub batch: usize,
    /// Varies the holders.
    pub seed: u64,
}

/// The work on existing blocks that a scan has found so far.
#[derive(Default)]
struct Repairs {
    abandoned: SortedMap<AttemptId, Vec<ChunkName>>,
    replacements: SortedMap<(Urgency, ChunkName), (Replacement, Layout)>,
    rewrites: SortedMap<(Urgency, ChunkName), (ChunkName, Layout)>,
    is_urgent: bool,
}

impl Surveyor {
    /// Scans the region's records. It reads no file data.
    ///
    /// # Errors
    /// If the state cannot be accessed or is corrupt.
    pub fn survey(&self, state: &dyn KvRead) -> Result<Survey, KvError> {
        let report = RegionShards {
            epoch: region::descriptor(state)?.epoch,
            term: self.term,
            sealed_bytes: 0,
            stored_bytes: 0,
            stripes: BTreeMap::new(),
            shards: BTreeMap::new(),
            avoided: self.roster.in_state(HolderState::Draining).collect(),
        };
        let mut survey = Survey {
            report,
            tasks: Vec::new(),
            missing: BTreeSet::new(),
            cold_at: None,
            has_repairs: false,
        };
        let rules = RepairRules::new(self.group, &self.roster, &self.missing);
        let mut repairs = Repairs::default();
        for_each_block(state, |chunk, block| {
            self.count(&mut survey, chunk, &block);
            self.diagnose(&rules, &mut repairs, chunk, block);
        })?;
        survey.has_repairs = repairs.is_urgent;
        for (attempt, chunks) in repairs.abandoned {
            survey
                .tasks
                .push(Task::Commit(ErasureOp::Cancel { attempt, chunks }));
        }
        for batch in Vec::from_iter(repairs.replacements.into_values()).chunks(self.batch) {
            survey.tasks.push(Task::Replace(batch.to_vec()));
        }
        for batch in Vec::from_iter(repairs.rewrites.into_values()).chunks(self.batch) {
            let unseals = self.roster.unseals(batch[0].0.place().pool());
            let placement = self.place(survey.tasks.len()).filter(|_| !unseals);
            survey.tasks.push(Task::Rewrite(batch.to_vec(), placement));
        }
        if !self.roster.policies().is_empty() {
            self.find_cold_chunks(state, &mut survey)?;
        }
        Ok(survey)
    }

    fn place(&self, task: usize) -> Option<Placement> {
        self.roster.place(self.group, mix(self.seed, task as u64))
    }

    fn count(&self, survey: &mut Survey, chunk: ChunkName, block: &Block) {
        let report = &mut survey.report;
        for (_, node) in block.owned(chunk) {
            *report.shards.entry(node).or_default() += 1;
        }
        let Some(layout) = &block.layout else {
            return;
        };
        report.sealed_bytes += u64::from(layout.length);
        report.stored_bytes += u64::from(layout.shard_bytes()) * layout.shards.len() as u64;
        let mut holders = Vec::new();
        for (id, node) in layout.holders(chunk) {
            let is_missing = self.missing.contains(&id);
            survey.missing.extend(is_missing.then_some(id));
            if !is_missing {
                holders.push(node);
            }
        }
        holders.compact_sort();
        let stripe = Stripe {
            needed: layout.data_shards,
            total: u8::try_from(layout.shards.len()).unwrap_or(u8::MAX),
            holders,
        };
        *report.stripes.entry(stripe).or_default() += 1;
    }

    fn diagnose(
        &self,
        rules: &RepairRules<'_>,
        repairs: &mut Repairs,
        chunk: ChunkName,
        block: Block,
    ) {
        if let Some(pending) = block.pending {
            repairs
                .abandoned
                .entry(pending.attempt)
                .or_default()
                .push(chunk);
        }
        let Some(layout) = block.layout else {
            return;
        };
        let Some((urgency, remedy)) = rules.remedy(chunk, &layout, block.deleted.is_some()) else {
            return;
        };
        repairs.is_urgent |= urgency != Urgency::Spread;
        let limit = self.batch * BATCHES_MAX;
        match remedy {
            Remedy::Replace(targets) => {
                let sealed = layout.attempt;
                let replacement = Replacement {
                    chunk,
                    sealed,
                    targets,
                };
                repairs
                    .replacements
                    .insert((urgency, chunk), (replacement, layout));
                if repairs.replacements.len() > limit {
                    repairs.replacements.pop_last();
                }
            }
            Remedy::Rewrite => {
                repairs.rewrites.insert((urgency, chunk), (chunk, layout));
                if repairs.rewrites.len() > limit {
                    repairs.rewrites.pop_last();
                }
            }
        }
    }

    fn find_cold_chunks(&self, state: &dyn KvRead, survey: &mut Survey) -> Result<(), KvError> {
        let policies = self.roster.policies();
        let (mut unmarked, mut cold, mut after) = (Vec::new(), Vec::new(), None);
        loop {
            let (found, next) = sealed::candidates(state, after.as_ref(), PAGE_RECORDS, &|it| {
                policies.contains_key(&it)
            })?;
            for it in found {
                let after = policies[&it.chunk.volume()];
                // A mark from a wrong clock has an unknown age. Sealing too early costs only an unseal.
                let cold_at = |since: Timestamp| match since.is_far_after(self.now + after) {
                    true => self.now,
                    false => since + after,
                };
                match it.idle_since.map(cold_at) {
                    None => unmarked.push(it.chunk),
                    Some(at) if at <= self.now => cold.push(it.chunk),
                    Some(at) => survey.cold_at = Some(survey.cold_at.unwrap_or(at).min(at)),
                }
            }
            after = next;
            if after.is_none() {
                break;
            }
        }
        // All of them: with a limit, chunks that are written all the time would starve the others.
        for batch in unmarked.chunks(MARK_BATCH) {
            survey.tasks.push(Task::Commit(ErasureOp::MarkIdle {
                chunks: batch.to_vec(),
            }));
        }
        if !self.roster.awaits_nodes() {
            for batch in cold.chunks(self.batch).take(BATCHES_MAX) {
                let placement = self.place(survey.tasks.len());
                survey
                    .tasks
                    .extend(placement.map(|it| Task::Seal(batch.to_vec(), it)));
            }
        }
        Ok(())
    }
}

/// The shards that the region's layouts expect on each of these nodes.
///
/// # Errors
/// If the state cannot be accessed or is corrupt.
pub fn shards_on(
    state: &dyn KvRead,
    nodes: &[NodeId],
) -> Result<BTreeMap<NodeId, Vec<ShardId>>, KvError> {
    let mut found: BTreeMap<_, _> = nodes.iter().map(|it| (*it, Vec::new())).compact_collect();
    for_each_block(state, |chunk, block| {
        for (id, node) in block.layout.iter().flat_map(|it| it.holders(chunk)) {
            if let Some(ids) = found.get_mut(&node) {
                ids.push(id);
            }
        }
    })?;
    Ok(found)
}

fn for_each_block(
    state: &dyn KvRead,
    mut visit: impl FnMut(ChunkName, Block),
) -> Result<(), KvError> {
    let mut after = None;
    loop {
        let page = sealed::blocks(state, after.as_ref(), PAGE_RECORDS)?;
        after = page.get(PAGE_RECORDS - 1).map(|(chunk, _)| *chunk);
        for (chunk, block) in page {
            visit(chunk, block);
        }
        if after.is_none() {
            return Ok(());
        }
    }
}
