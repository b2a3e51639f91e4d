//! Seals and replaces shards, with holders that delete a shard as soon as they may.

use alloc::vec;
use alloc::vec::Vec;

use bytes::Bytes;
use polyfs_schema::erasure::{
    AttemptId, ContentHash, ErasureOp, ErasureQuery, ErasureReply, Layout, Ownership, Replacement,
    Shard, ShardId,
};
use polyfs_schema::ids::NodeId;
use polyfs_schema::request::{Answer, ChunkName, DataOp, DataQuery, DataReply};

use super::World;
use crate::erasure::sealed;
use crate::query::{self, DataFound};

/// A log entry and its payload.
pub(crate) type Entry = (ErasureOp, Bytes);

/// The layout of a block whose shards all belong to one attempt.
pub(crate) fn layout(
    attempt: AttemptId,
    bytes: &[u8],
    data_shards: u8,
    nodes: &[NodeId],
) -> Layout {
    let hash = ContentHash::of(bytes);
    Layout {
        attempt,
        hash,
        length: u32::try_from(bytes.len()).unwrap(),
        data_shards,
        shards: Vec::from_iter(nodes.iter().map(|&node| Shard {
            node,
            attempt,
            hash,
        })),
    }
}

impl World {
    pub(super) fn collect_garbage(&mut self) {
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

    pub(crate) fn propose(&mut self, op: ErasureOp) -> Answer {
        self.apply(op.chunks()[0], DataOp::Erasure(op), &Bytes::new(), None)
    }

    /// Returns whether the entry changed its chunk.
    pub(crate) fn deliver(&mut self, (op, payload): Entry) -> bool {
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

    /// Returns the attempt, and the chunks that it covers.
    pub(crate) fn begin(&mut self, op: ErasureOp) -> (AttemptId, Vec<ChunkName>) {
        let answer = self.propose(op);
        let Answer::Data(Ok(DataReply::Erasure(ErasureReply::Begun { attempt, chunks }))) = answer
        else {
            panic!("unexpected {answer:?}");
        };
        (attempt, chunks)
    }

    /// Stores shards, and returns the entries that finish, cancel and undo the seal.
    pub(crate) fn begin_seal(&mut self, chunk: ChunkName) -> Option<[Entry; 3]> {
        let nodes = [1, 2, 3, 4].map(NodeId);
        self.propose(ErasureOp::MarkIdle {
            chunks: vec![chunk],
        });
        let (attempt, chunks) = self.begin(ErasureOp::BeginSeal {
            chunks: vec![chunk],
            nodes: nodes.into(),
        });
        chunks.first()?;
        let bytes = sealed::content(self.state(chunk), &chunk, attempt).unwrap()?;
        let layout = layout(attempt, &bytes, 2, &nodes);
        self.shards
            .extend(layout.holders(chunk).map(|(id, _)| (id, bytes.clone())));
        let (blocks, none) = (vec![(chunk, layout)], Bytes::new);
        Some([
            (ErasureOp::Seal { blocks }, none()),
            (ErasureOp::Cancel { attempt, chunks }, none()),
            (ErasureOp::Unseal { chunk, attempt }, bytes),
        ])
    }

    /// Stores one shard, and returns the entries that finish and cancel the replacement.
    pub(crate) fn begin_replace(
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
        let (attempt, chunks) = self.begin(ErasureOp::BeginReplace { blocks });
        chunks.first()?;
        let bytes = self.fetch(chunk, &layout);
        let id = ShardId {
            chunk,
            attempt,
            index,
        };
        self.shards.insert(id, bytes);
        self.covered.insert("replacement");
        let finish = ErasureOp::FinishReplace {
            attempt,
            chunks: vec![chunk],
        };
        Some([finish, ErasureOp::Cancel { attempt, chunks }].map(|op| (op, Bytes::new())))
    }

    pub(super) fn fetch(&self, chunk: ChunkName, layout: &Layout) -> Bytes {
        let shards = Vec::from_iter(
            layout
                .holders(chunk)
                .map(|(id, _)| self.shards.get(&id).expect("a shard was lost")),
        );
        shards[0].clone()
    }
}
