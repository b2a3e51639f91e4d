//! The shards that the survivors of a recovery hold, in temporary files.

use alloc::collections::BTreeMap;
use alloc::vec::Vec;

use polyfs_schema::codec;
use polyfs_schema::erasure::{ContentHash, Shard, ShardId};
use polyfs_schema::ids::NodeId;
use polyfs_schema::kv::KvError;
use polyfs_schema::records::key::{self, Kind};
use polyfs_schema::request::ChunkName;

use crate::spill::{Scratch, SpillMap};

/// A shard with its holder.
type Held = (NodeId, ShardId, ContentHash);

/// See the module. Every method that returns a `Result` fails if a temporary file does.
pub struct ShardList {
    /// By chunk, holder and order of arrival.
    shards: SpillMap,
    counts: BTreeMap<NodeId, u64>,
    /// The shard with the highest attempt.
    pub(super) newest: Option<Shard>,
}

impl ShardList {
    /// An empty list.
    #[must_use]
    pub fn new(scratch: &Scratch) -> Self {
        Self {
            shards: SpillMap::new(scratch),
            counts: BTreeMap::new(),
            newest: None,
        }
    }

    /// Notes that a node has listed its shards, even if it has none.
    pub fn add_node(&mut self, node: NodeId) {
        self.counts.entry(node).or_default();
    }

    /// Adds a shard.
    pub fn add(&mut self, node: NodeId, id: ShardId, hash: ContentHash) -> Result<(), KvError> {
        let count = self.counts.entry(node).or_default();
        *count += 1;
        let mut key = key::chunk(Kind::Block, &id.chunk);
        key.extend(node.0.to_be_bytes());
        key.extend(count.to_be_bytes());
        let attempt = id.attempt;
        if self.newest.is_none_or(|it| it.attempt < attempt) {
            self.newest = Some(Shard {
                node,
                attempt,
                hash,
            });
        }
        self.shards.insert(&key, &codec::encode(&(node, id, hash)))
    }

    /// Speeds up lookups. Call it after the last addition.
    pub fn compact(&mut self) -> Result<(), KvError> {
        self.shards.compact()
    }

    /// The number of shards of each node that has listed them.
    #[must_use]
    pub const fn counts(&self) -> &BTreeMap<NodeId, u64> {
        &self.counts
    }

    /// The shards of one chunk, or else of all.
    pub fn of(
        &self,
        chunk: Option<ChunkName>,
    ) -> Result<impl Iterator<Item = Result<Held, KvError>>, KvError> {
        let prefix = chunk.map_or_else(Vec::new, |it| key::chunk(Kind::Block, &it));
        let pairs = self.shards.with_prefix(&prefix)?;
        Ok(pairs.map(|pair| -> Result<Held, KvError> { Ok(codec::decode("shard", &pair?.1)?) }))
    }
}
