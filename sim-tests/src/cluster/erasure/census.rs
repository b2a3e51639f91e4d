//! The blocks in all data regions, and their comparison with the shards on all nodes.

use std::collections::{BTreeMap, BTreeSet};

use polyfs_collections::{SortedMap, SortedSet};
use polyfs_region::erasure::sealed;
use polyfs_schema::erasure::{Block, Layout};
use polyfs_schema::ids::{GroupId, NodeId, VolumeId};
use polyfs_schema::kv::{KvError, KvRead};
use polyfs_schema::records::key::{self, Kind};
use polyfs_schema::request::{ChunkName, Space};

use crate::cluster::Shared;

/// More than any region has.
const RECORDS_MAX: usize = 10_000;

/// What the leaders of the data regions store at one instant.
#[derive(Default)]
pub(super) struct Census {
    pub(super) blocks: SortedMap<ChunkName, (GroupId, Block)>,
    /// All live chunks, sealed or not.
    pub(super) chunks: SortedSet<ChunkName>,
    /// The running nodes with a replica of each data region.
    pub(super) replicas: BTreeMap<GroupId, BTreeSet<NodeId>>,
    pub(super) running: BTreeSet<NodeId>,
    /// Chunks that are yet to be sealed.
    candidates: Vec<ChunkName>,
    counted: SortedSet<GroupId>,
}

impl Census {
    pub(super) fn take(shared: &Shared) -> Self {
        let mut census = Self::default();
        for node in shared.nodes.lock().values() {
            let id = node.identity().node;
            census.running.insert(id);
            for held in node.groups() {
                let (group, state) = (held.replica().group(), held.replica().state());
                if state.descriptor().is_none_or(|it| it.space != Space::Data) {
                    continue;
                }
                census.replicas.entry(group).or_default().insert(id);
                if held.replica().is_leader() && state.read(|it| census.count(group, it)).is_ok() {
                    census.counted.insert(group);
                }
            }
        }
        census
    }

    fn count(&mut self, group: GroupId, state: &dyn KvRead) -> Result<(), KvError> {
        let blocks = sealed::blocks(state, None, RECORDS_MAX)?.into_iter();
        self.blocks
            .extend(blocks.map(|(chunk, block)| (chunk, (group, block))));
        let (from, to) = key::all_of(Kind::Chunk);
        let records = state.scan(&from, &to, RECORDS_MAX)?;
        self.chunks
            .extend(records.iter().filter_map(|it| key::chunk_name(&it.0)));
        let (candidates, _) =
            sealed::candidates(state, None, RECORDS_MAX, &|it| it != VolumeId::DEFAULT)?;
        self.candidates.extend(candidates.iter().map(|it| it.chunk));
        Ok(())
    }

    pub(super) fn layout(&self, chunk: &ChunkName) -> Option<&Layout> {
        self.blocks.get(chunk)?.1.layout.as_ref()
    }

    /// The chunks whose seal has begun and not ended.
    pub(super) fn sealing(&self) -> impl Iterator<Item = ChunkName> {
        self.blocks
            .keys()
            .copied()
            .filter(|it| self.layout(it).is_none())
    }

    /// Fails while a chunk is yet to be sealed.
    pub(super) fn check_sealed(&self) -> Result<(), String> {
        if self.counted.is_empty() || self.counted.len() < self.replicas.len() {
            return Err(format!(
                "only {:?} of {:?} have a leader",
                self.counted, self.replicas
            ));
        }
        match self.candidates.first() {
            Some(chunk) => Err(format!(
                "{chunk:?} is not sealed: {:?}",
                self.blocks.get(chunk)
            )),
            None => Ok(()),
        }
    }

    /// Fails unless the running nodes store exactly the shards that the layouts name.
    pub(super) fn check_at_rest(&self, shared: &Shared) -> Result<(), String> {
        self.check_sealed()?;
        let mut stored = SortedSet::new();
        for node in shared.nodes.lock().values() {
            let shards = node.shards().list().map_err(|error| error.to_string())?;
            stored.extend(shards.into_iter().map(|id| (id, node.identity().node)));
        }
        for (chunk, (group, block)) in &self.blocks {
            let layout = block
                .layout
                .as_ref()
                .filter(|it| it.is_valid() && it.parity_shards() == 2);
            let (Some(layout), None) = (layout, &block.pending) else {
                return Err(format!("unfinished block {chunk:?} in {group}: {block:?}"));
            };
            if let Some(shard) = layout.holders(*chunk).find(|it| !stored.remove(it)) {
                return Err(format!(
                    "missing shard {shard:?} of {group}; running: {:?}",
                    self.running
                ));
            }
        }
        self.counted
            .iter()
            .try_for_each(|group| audit(shared, *group))?;
        match stored.first() {
            Some(shard) => Err(format!("leaked shard {shard:?}, one of {}", stored.len())),
            None => read_shards(shared),
        }
    }
}

/// Audits the block records of every replica.
fn audit(shared: &Shared, group: GroupId) -> Result<(), String> {
    for replica in shared
        .nodes
        .lock()
        .values()
        .filter_map(|node| node.replica(group))
    {
        match replica
            .state()
            .read(|it| Ok((sealed::audit(it)?, sealed::unneeded(it)?)))
        {
            Ok((wrong, unneeded)) if wrong.is_empty() && unneeded.is_empty() => {}
            found => return Err(format!("wrong or unneeded blocks in {group}: {found:?}")),
        }
    }
    Ok(())
}

/// Reads every shard of the running nodes.
fn read_shards(shared: &Shared) -> Result<(), String> {
    for (number, node) in shared.nodes.lock().iter() {
        for id in node.shards().list().map_err(|error| error.to_string())? {
            node.shards()
                .read(id)
                .map_err(|error| format!("unreadable shard {id:?} on node {number}: {error}"))?;
        }
    }
    Ok(())
}
