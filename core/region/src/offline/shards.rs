//! Matches the layouts of a recovered data region with the shards that survive.
//!
//! A stale replica does not know where shards were rebuilt or moved. Without this, their holders would delete them.

use alloc::collections::BTreeSet;
use alloc::vec::Vec;

use polyfs_collections::{SortedMap, SortedSet};
use polyfs_schema::erasure::{Block, ContentHash, Layout, SealCounters, Shard, ShardId};
use polyfs_schema::ids::NodeId;
use polyfs_schema::kv::{KvError, KvRead as _};
use polyfs_schema::records::key::{self, Kind};
use polyfs_schema::recovery::HeldShards;
use polyfs_schema::request::ChunkName;

use super::{Draft, ResealedLayouts, Scan, ShardList, decode, is_resealed_shard};
use crate::record;

/// The surviving shards, and the blocks that they cannot restore.
#[derive(Default)]
pub struct SurvivingShards {
    /// By owner and index. With a [`ShardList`], only those of the current block.
    listed: SortedMap<(ChunkName, u8), Vec<Shard>>,
    /// The listed shard with the highest attempt.
    newest: Option<Shard>,
    /// Survivors without a list are taken to hold what the layouts say.
    unlisted: SortedSet<NodeId>,
    /// `None` unless the content of all survivors' shards was examined.
    resealed: Option<ResealedLayouts>,
    /// The lost blocks of which a later encoding may survive.
    unexamined: BTreeSet<ChunkName>,
    /// Whether one of those has enough shards for any narrower code.
    has_decodable: bool,
    /// See [`Self::underused`].
    underused: BTreeSet<ChunkName>,
    /// Whether any region has a sealed block.
    pub has_blocks: bool,
    /// The sealed chunks that have too few shards.
    pub lost: BTreeSet<ChunkName>,
}

impl SurvivingShards {
    /// Starts from the shards that the surviving nodes hold.
    pub fn new(survivors: impl Iterator<Item = NodeId>, held: &HeldShards) -> Self {
        let mut shards = Self::default();
        for node in survivors {
            if !held.contains_key(&node) {
                shards.unlisted.insert(node);
            }
            for &(id, hash) in held.get(&node).into_iter().flatten() {
                shards.list(node, id, hash);
            }
        }
        let listed = shards.listed.values().flatten();
        shards.newest = listed.max_by_key(|it| it.attempt).copied();
        shards
    }

    /// As [`Self::new`], for [`Self::reconcile_with`].
    pub fn of_list(survivors: impl Iterator<Item = NodeId>, held: &ShardList) -> Self {
        Self {
            unlisted: survivors
                .filter(|it| !held.counts().contains_key(it))
                .collect(),
            newest: held.newest,
            ..Self::default()
        }
    }

    fn list(&mut self, node: NodeId, id: ShardId, hash: ContentHash) {
        let copies = self.listed.entry((id.chunk, id.index)).or_default();
        copies.push(Shard {
            node,
            attempt: id.attempt,
            hash,
        });
    }

    /// Adds the layouts that were derived from the content of all survivors' shards.
    pub fn set_resealed(&mut self, layouts: ResealedLayouts) {
        self.resealed = Some(layouts);
    }

    /// The lost blocks that have shards of a later encoding, whose content was not examined.
    #[must_use]
    pub const fn unexamined(&self) -> &BTreeSet<ChunkName> {
        &self.unexamined
    }

    /// Whether one of the [unexamined](Self::unexamined) blocks has enough shards, whichever narrower code they have.
    #[must_use]
    pub const fn has_decodable(&self) -> bool {
        self.has_decodable
    }

    /// The lost blocks that have shards which `polyfs salvage` can use, but which their layouts cannot name.
    #[must_use]
    pub const fn underused(&self) -> &BTreeSet<ChunkName> {
        &self.underused
    }

    /// Notes a region's lost blocks. Only a region that is rebuilt can take new layouts.
    ///
    /// # Errors
    /// If the state cannot be accessed or is corrupt.
    pub fn reconcile(&mut self, draft: &mut Draft<'_>, is_rebuilt: bool) -> Result<(), KvError> {
        self.reconcile_with(draft, is_rebuilt, None)
    }

    /// As [`Self::reconcile`]. It looks up each block's shards in `held`, if that is given.
    ///
    /// # Errors
    /// If the state cannot be accessed or is corrupt.
    pub fn reconcile_with(
        &mut self,
        draft: &mut Draft<'_>,
        is_rebuilt: bool,
        held: Option<&ShardList>,
    ) -> Result<(), KvError> {
        // The time no longer keeps attempts unique once a wrong clock has put the counter ahead of it.
        if is_rebuilt
            && let Some(newest) = self.newest
            && draft.state.get(&key::seal_counters())?.is_some()
        {
            retire_attempts(draft, &[newest])?;
        }
        let mut scan = Scan::of(Kind::Block, draft.region.places);
        while let Some((key, value)) = scan.next(&draft.state)? {
            self.has_blocks = true;
            let mut block: Block = decode(&value)?;
            let (Some(chunk), Some(mut layout)) = (key::chunk_name(&key), block.layout.clone())
            else {
                continue;
            };
            if let Some(held) = held {
                self.listed.clear();
                for shard in held.of(Some(chunk))? {
                    let (node, id, hash) = shard?;
                    self.list(node, id, hash);
                }
            }
            if is_rebuilt {
                self.relink(chunk, &mut layout);
            }
            let resealed = self.resealed.as_ref().filter(|_| is_rebuilt);
            if let Some(later) = resealed.and_then(|it| it.get(&(chunk, layout.hash)))
                && !self.can_decode(chunk, &layout)
            {
                layout = later.clone();
            }
            if !self.can_decode(chunk, &layout) {
                self.lost.insert(chunk);
                if self.has_useful_unnamed_shard(chunk, &layout) {
                    self.underused.insert(chunk);
                }
                let later = self.later_shards(chunk, &layout);
                // The narrowest code has two data shards.
                if is_rebuilt && self.resealed.is_none() && layout.data_shards > 2 && later >= 2 {
                    self.unexamined.insert(chunk);
                    self.has_decodable |= later + 1 >= usize::from(layout.data_shards);
                }
            }
            if block.layout.as_ref() != Some(&layout) {
                retire_attempts(draft, &layout.shards)?;
                (block.layout, block.pending) = (Some(layout), None);
                record::write(&mut draft.state, &key, &block)?;
            }
        }
        Ok(())
    }

    fn can_decode(&self, chunk: ChunkName, layout: &Layout) -> bool {
        let shards = (0..=u8::MAX).zip(&layout.shards);
        let present = shards.filter(|(index, it)| self.has(chunk, *index, it));
        present.count() >= usize::from(layout.data_shards)
    }

    /// Whether a surviving shard that the layout does not name holds data, or completes the block. A layout names each node
    /// once, but a node may still have the shard of a cancelled attempt beside its own.
    fn has_useful_unnamed_shard(&self, chunk: ChunkName, layout: &Layout) -> bool {
        let (mut surviving, mut has_data) = (0, false);
        for (index, shard) in (0..=u8::MAX).zip(&layout.shards) {
            let is_named = self.has(chunk, index, shard);
            let has_copy = (self.copies(chunk, index).iter()).any(|it| it.hash == shard.hash);
            surviving += usize::from(is_named || has_copy);
            has_data |= !is_named && has_copy && index < layout.data_shards;
        }
        has_data || surviving >= usize::from(layout.data_shards)
    }

    /// The number of surviving shards of a later encoding.
    fn later_shards(&self, chunk: ChunkName, layout: &Layout) -> usize {
        let later = layout.holders(chunk).filter(|(id, _)| {
            self.copies(chunk, id.index).iter().any(|it| {
                let attempt = it.attempt;
                is_resealed_shard(layout, ShardId { attempt, ..*id }, it.hash)
            })
        });
        later.count()
    }

    fn copies(&self, chunk: ChunkName, index: u8) -> &[Shard] {
        self.listed.get(&(chunk, index)).map_or(&[], Vec::as_slice)
    }

    fn has(&self, chunk: ChunkName, index: u8, shard: &Shard) -> bool {
        self.unlisted.contains(&shard.node) || self.copies(chunk, index).contains(shard)
    }

    /// Replaces each missing shard with a surviving one that has its hash.
    fn relink(&self, chunk: ChunkName, layout: &mut Layout) {
        let shards = &mut layout.shards;
        for (index, at) in (0..=u8::MAX).zip(0..shards.len()) {
            for copy in self.copies(chunk, index) {
                let old = shards[at];
                if copy.hash != old.hash || self.has(chunk, index, &old) {
                    continue;
                }
                // A layout names each node once, so a missing shard gives up its node.
                match (0..=u8::MAX)
                    .zip(shards.iter_mut())
                    .find(|(_, it)| it.node == copy.node)
                {
                    Some((other, shard)) if self.has(chunk, other, shard) => continue,
                    Some((_, shard)) => shard.node = old.node,
                    None => {}
                }
                shards[at] = *copy;
            }
        }
    }
}

/// Keeps a stale region from assigning the attempts of these shards again.
fn retire_attempts(draft: &mut Draft<'_>, shards: &[Shard]) -> Result<(), KvError> {
    let key = key::seal_counters();
    let mut counters: SealCounters =
        record::read(&draft.state, "seal counters", &key)?.unwrap_or_default();
    let attempts = shards.iter().map(|it| it.attempt);
    counters.attempt = attempts.fold(counters.attempt, Ord::max);
    record::write(&mut draft.state, &key, &counters)
}

#[cfg(test)]
mod tests {
    use alloc::vec;

    use super::*;
    use crate::erasure::sealed;
    use crate::offline::Extract;
    use polyfs_schema::command::Descriptor;
    use polyfs_schema::erasure::AttemptId;
    use polyfs_schema::ids::Epoch;
    use polyfs_schema::place::{Ino, Places};
    use polyfs_schema::request::Space;

    #[test]
    fn a_stale_layout_finds_moved_shards_by_their_hashes() {
        let chunk = ChunkName {
            ino: Ino(7),
            version: 1,
            number: 0,
        };
        let shard = |index: u8| Shard {
            node: NodeId(index.into()),
            attempt: AttemptId(1),
            hash: ContentHash([index; 32]),
        };
        let layout = Layout {
            attempt: AttemptId(1),
            hash: ContentHash([9; 32]),
            length: 8192,
            data_shards: 2,
            shards: (0..4).map(shard).collect(),
        };
        let block = Block {
            layout: Some(layout),
            ..Block::default()
        };
        let moved = |node, index, hash| {
            let id = ShardId {
                chunk,
                attempt: AttemptId(2),
                index,
            };
            (NodeId(node), vec![(id, ContentHash([hash; 32]))])
        };
        for (hash, is_lost) in [(1, false), (8, true)] {
            let held = HeldShards::from([moved(3, 0, 0), moved(5, 1, hash)]);
            let region = Descriptor {
                space: Space::Data,
                places: Places::ALL,
                epoch: Epoch(1),
            };
            let source = Extract::default();
            let mut draft = Draft::new(region, &source);
            record::write(&mut draft.state, &key::chunk(Kind::Block, &chunk), &block).unwrap();
            let mut shards = SurvivingShards::new(held.keys().copied(), &held);
            shards.reconcile(&mut draft, true).unwrap();
            assert_eq!(shards.lost.contains(&chunk), is_lost);
            let after = sealed::block(&draft.state, &chunk).unwrap().unwrap();
            assert_eq!(
                after.owned(chunk).next(),
                Some((held[&NodeId(3)][0].0, NodeId(3)))
            );
            assert!(after.layout.unwrap().is_valid());
        }
    }

    #[test]
    fn a_second_shard_on_one_node_makes_a_lost_block_salvageable() {
        let chunk = ChunkName {
            ino: Ino(7),
            version: 1,
            number: 0,
        };
        let content: bytes::Bytes = (1..=251).cycle().take(40_000).collect();
        let nodes = [1, 2, 3, 4, 5].map(NodeId);
        // The last node survives, with its own parity shard and perhaps one from a cancelled attempt.
        for (data_shards, extra, is_salvageable) in [
            (2, None, false),
            (2, Some(2), true),
            (3, Some(3), false),
            (3, Some(0), true),
        ] {
            let nodes = &nodes[..usize::from(data_shards) + 2];
            let (layout, _) =
                polyfs_erasure::encode(&content, AttemptId(2), data_shards, nodes).unwrap();
            let shard = |attempt, index: u8| {
                let id = ShardId {
                    chunk,
                    attempt: AttemptId(attempt),
                    index,
                };
                (id, layout.shards[usize::from(index)].hash)
            };
            let mut own = vec![shard(2, data_shards + 1)];
            own.extend(extra.map(|index| shard(1, index)));
            let held = HeldShards::from([(nodes[nodes.len() - 1], own)]);
            let region = Descriptor {
                space: Space::Data,
                places: Places::ALL,
                epoch: Epoch(1),
            };
            let source = Extract::default();
            let mut draft = Draft::new(region, &source);
            let block = Block {
                layout: Some(layout.clone()),
                ..Block::default()
            };
            record::write(&mut draft.state, &key::chunk(Kind::Block, &chunk), &block).unwrap();
            let mut shards = SurvivingShards::new(held.keys().copied(), &held);
            shards.reconcile(&mut draft, true).unwrap();
            assert!(shards.lost.contains(&chunk));
            assert_eq!(shards.underused().contains(&chunk), is_salvageable);
        }
    }

    #[test]
    fn a_stale_layout_is_replaced_by_a_narrower_one_of_the_same_bytes() {
        let chunk = ChunkName {
            ino: Ino(7),
            version: 1,
            number: 0,
        };
        let content: bytes::Bytes = (1..=251).cycle().take(40_000).collect();
        let nodes = [1, 2, 3, 4, 5, 6].map(NodeId);
        let (old, _) = polyfs_erasure::encode(&content, AttemptId(1), 4, &nodes).unwrap();
        let (new, bytes) = polyfs_erasure::encode(&content, AttemptId(9), 2, &nodes[2..]).unwrap();
        // One data shard and one parity shard survive.
        let survivors = new.holders(chunk).zip(bytes).skip(1).step_by(2);
        let found: Vec<_> = survivors.map(|((id, node), it)| (node, id, it)).collect();
        let listed =
            |(node, id, it): &(_, _, bytes::Bytes)| (*node, vec![(*id, ContentHash::of(it))]);
        let held: HeldShards = found.iter().map(listed).collect();
        let (derived, decoded) = crate::offline::resealed_layout(&old, &found).unwrap();
        let hashes = |it: &Layout| Vec::from_iter(it.shards.iter().map(|it| it.hash));
        assert!(decoded == content && derived.is_valid() && hashes(&derived) == hashes(&new));
        let rewritten = Layout {
            hash: ContentHash([0; 32]),
            ..old.clone()
        };
        assert_eq!(crate::offline::resealed_layout(&rewritten, &found), None);
        for is_examined in [false, true] {
            let region = Descriptor {
                space: Space::Data,
                places: Places::ALL,
                epoch: Epoch(1),
            };
            let source = Extract::default();
            let mut draft = Draft::new(region, &source);
            let block = Block {
                layout: Some(old.clone()),
                ..Block::default()
            };
            record::write(&mut draft.state, &key::chunk(Kind::Block, &chunk), &block).unwrap();
            let mut shards = SurvivingShards::new(held.keys().copied(), &held);
            if is_examined {
                shards.set_resealed([((chunk, old.hash), derived.clone())].into());
            }
            shards.reconcile(&mut draft, true).unwrap();
            assert_eq!(
                shards.lost.is_empty(),
                is_examined,
                "a resealed block is lost"
            );
            assert_eq!(shards.unexamined().is_empty(), is_examined);
            let after = sealed::block(&draft.state, &chunk).unwrap().unwrap();
            let is_owned = |it: &(_, _, _)| after.owned(chunk).any(|owned| owned == (it.1, it.0));
            assert_eq!(found.iter().all(is_owned), is_examined);
        }
    }

    #[test]
    fn a_stale_region_does_not_repeat_the_attempt_of_a_surviving_shard() {
        let region = Descriptor {
            space: Space::Data,
            places: Places::ALL,
            epoch: Epoch(1),
        };
        let (mut stale, key) = (crate::mem::MemKv::default(), key::seal_counters());
        record::write(&mut stale, &key, &SealCounters::default()).unwrap();
        let chunk = ChunkName {
            ino: Ino(7),
            version: 1,
            number: 0,
        };
        let id = ShardId {
            chunk,
            attempt: AttemptId(9),
            index: 0,
        };
        let held = [(NodeId(1), alloc::vec![(id, ContentHash([0; 32]))])].into();
        let mut shards = SurvivingShards::new([NodeId(1)].into_iter(), &held);
        let mut draft = Draft {
            region,
            state: super::super::Patch::new(&stale),
        };
        shards.reconcile(&mut draft, true).unwrap();
        let counters = record::read::<SealCounters>(&draft.state, "seal counters", &key);
        assert_eq!(counters.unwrap().unwrap().attempt, id.attempt);
    }
}
