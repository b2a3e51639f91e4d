//! Sends requests to the holders of shards, and drives reads of sealed blocks.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures::StreamExt as _;
use futures::channel::{mpsc, oneshot};
use parking_lot::Mutex;
use polyfs_collections::SortedMap;
use polyfs_erasure::{BlockRead, HolderHealth, ReadError, ReadStep};
use polyfs_net::conn::Answerer;
use polyfs_net::runtime::{Lane, Runtime};
use polyfs_net::wire::{Call, Reply};
use polyfs_schema::erasure::{ContentHash, Layout, SealedRead, ShardId};
use polyfs_schema::ids::{GroupId, NodeId};
use polyfs_schema::limits::REQUEST_DEADLINE;
use polyfs_schema::request::{ChunkName, ChunkState, DataReply};
use polyfs_schema::shard::{
    PROBE_SHARDS_MAX, Reader, ReleaseCount, ShardCounts, ShardError, ShardRange, ShardReply,
    ShardRequest,
};
use polyfs_schema::time::Instant;

use crate::Access;

/// Bounds the wait for a stalled disk. The connection to a dead node closes much earlier.
const DEADLINE: Duration = Duration::from_secs(120);
/// The wait for a node to check a block with the master, the remaining holders and the region.
const LOSS_CHECK_DEADLINE: Duration = Duration::from_secs(2);
/// How often a waiting read looks for overdue responses.
const TICK: Duration = Duration::from_millis(50);
/// The shards that one request verifies.
const VERIFY_BATCH: usize = 64;

type Response = Result<(ShardReply, Bytes), ShardError>;

/// The result of a read.
pub struct Fetched {
    /// The data.
    pub bytes: Bytes,
    /// A data shard was bypassed, so a newer layout may be faster.
    pub is_decoded: bool,
}

/// A client of all nodes' shard stores. Clones share their knowledge of slow holders.
#[derive(Clone)]
pub struct ShardClient<R: Runtime> {
    access: Access<R>,
    health: Arc<Mutex<HolderHealth>>,
}

impl<R: Runtime> ShardClient<R> {
    /// Creates a client.
    #[must_use]
    pub fn new(access: Access<R>) -> Self {
        Self {
            access,
            health: Arc::default(),
        }
    }

    fn now(&self) -> Instant {
        self.access.runtime().now().mono
    }

    fn send(
        &self,
        node: NodeId,
        request: ShardRequest,
        payload: Bytes,
        done: impl FnOnce(Response) + Send + 'static,
    ) {
        let answer: Answerer = Box::new(move |reply, payload| {
            done(match reply {
                Reply::Shard(result) => result.map(|reply| (reply, payload)),
                _ => Err(ShardError::Unavailable),
            });
        });
        match self.access.here(node) {
            Some(here) => here.shard(request, payload, answer),
            None => self
                .access
                .send(node, Call::Shard(request), vec![payload], answer),
        }
    }

    async fn call(
        &self,
        node: NodeId,
        request: ShardRequest,
        payload: Bytes,
    ) -> Result<ShardReply, ShardError> {
        let (sender, response) = oneshot::channel();
        self.send(node, request, payload, move |it| drop(sender.send(it)));
        match self.access.in_time(DEADLINE, response).await {
            Some(Ok(response)) => Ok(response?.0),
            _ => Err(ShardError::Unavailable),
        }
    }

    /// Stores a shard durably. Concurrent puts to a node share a checkpoint.
    ///
    /// # Errors
    /// If the node is full or unavailable, this process is not a node, or the bytes are not whole pages with this hash.
    pub async fn put(
        &self,
        node: NodeId,
        id: ShardId,
        hash: ContentHash,
        bytes: Bytes,
    ) -> Result<(), ShardError> {
        self.call(node, ShardRequest::Put { id, hash }, bytes)
            .await
            .map(drop)
    }

    /// The state of each shard on a node. Without `verify`, only damage that is already known is reported.
    ///
    /// # Errors
    /// If the node is unavailable.
    pub async fn probe(
        &self,
        node: NodeId,
        ids: Vec<ShardId>,
        verify: bool,
    ) -> Result<Vec<ChunkState>, ShardError> {
        let mut all = Vec::with_capacity(ids.len());
        for batch in ids.chunks(if verify {
            VERIFY_BATCH
        } else {
            PROBE_SHARDS_MAX
        }) {
            let request = ShardRequest::Probe {
                shards: batch.to_vec(),
                verify,
            };
            match self.call(node, request, Bytes::new()).await? {
                ShardReply::States(states) if states.len() == batch.len() => all.extend(states),
                _ => return Err(ShardError::Invalid),
            }
        }
        Ok(all)
    }

    /// Counts a node's shards by reading all their records.
    ///
    /// # Errors
    /// If the node is unavailable.
    pub async fn counts(&self, node: NodeId) -> Result<ShardCounts, ShardError> {
        match self.call(node, ShardRequest::Counts, Bytes::new()).await? {
            ShardReply::Counts(counts) => Ok(counts),
            _ => Err(ShardError::Invalid),
        }
    }

    /// Counts the damaged shards that a node's latest scrub has read, even if they have been rebuilt.
    ///
    /// # Errors
    /// If the node is unavailable.
    pub async fn scrub_damage(&self, node: NodeId) -> Result<u64, ShardError> {
        match self
            .call(node, ShardRequest::ScrubDamage, Bytes::new())
            .await?
        {
            ShardReply::ScrubDamage(shards) => Ok(shards),
            _ => Err(ShardError::Invalid),
        }
    }

    /// The release counters that a node reports in time.
    pub async fn releases(
        &self,
        node: NodeId,
        groups: Vec<GroupId>,
    ) -> Vec<(GroupId, ReleaseCount)> {
        let call = self.call(node, ShardRequest::Releases { groups }, Bytes::new());
        match self
            .access
            .in_time(self.access.links().deadline(REQUEST_DEADLINE), call)
            .await
        {
            Some(Ok(ShardReply::Releases(counts))) => counts,
            _ => Vec::new(),
        }
    }

    /// Whether the region confirms that it still owns all these shards of a layout. Each holder asks for its own.
    pub async fn are_owned(&self, reader: Reader, layout: &Layout, ids: &[ShardId]) -> bool {
        for &id in ids {
            let holder = layout.shards[usize::from(id.index)].node;
            if self
                .call(holder, ShardRequest::IsOwned { reader, id }, Bytes::new())
                .await
                != Ok(ShardReply::Owned(true))
            {
                return false;
            }
        }
        true
    }

    /// Whether `node` confirms in time that this is the chunk's current layout, and that removed nodes have left it with too
    /// few shards. A member that is down may return, so its shard is not lost.
    pub async fn is_lost(
        &self,
        node: NodeId,
        reader: Reader,
        chunk: ChunkName,
        layout: &Layout,
    ) -> bool {
        let links = self.access.links();
        let request = ShardRequest::IsLost {
            reader,
            chunk,
            layout: layout.clone(),
        };
        let call = self.call(node, request, Bytes::new());
        let reply = self
            .access
            .in_time(links.deadline(LOSS_CHECK_DEADLINE), call)
            .await;
        reply == Some(Ok(ShardReply::Lost(true)))
    }

    /// Reads a whole block from any k shards, and verifies its hash.
    ///
    /// # Errors
    /// If too few shards can be read, or the hash is wrong.
    pub async fn fetch_block(&self, chunk: ChunkName, layout: &Layout) -> Result<Bytes, ReadError> {
        let block = self
            .read_range(Reader::default(), chunk, layout, 0, layout.length)
            .await?
            .bytes;
        let hash = layout.hash;
        let verify = move || (ContentHash::of(&block) == hash).then_some(block);
        self.access
            .runtime()
            .blocking(Lane::Read, verify)
            .await
            .ok_or(ReadError::Invalid)
    }

    /// The data of a region's reply to this node's read, whether or not the chunk is sealed.
    pub async fn data_of(&self, reply: DataReply, payload: Bytes) -> Option<Bytes> {
        let DataReply::Sealed(sealed) = reply else {
            return Some(payload);
        };
        Some(
            self.read(Reader::default(), &sealed, &payload)
                .await
                .ok()?
                .bytes,
        )
    }

    /// Completes a read that a region has answered with a layout and `payload`.
    pub async fn read(
        &self,
        reader: Reader,
        sealed: &SealedRead,
        payload: &[u8],
    ) -> Result<Fetched, ReadError> {
        let mut fetched = self
            .read_range(
                reader,
                sealed.chunk,
                &sealed.layout,
                sealed.offset,
                sealed.len,
            )
            .await?;
        fetched.bytes = sealed
            .merge(fetched.bytes, payload)
            .ok_or(ReadError::Invalid)?;
        Ok(fetched)
    }

    async fn read_range(
        &self,
        reader: Reader,
        chunk: ChunkName,
        layout: &Layout,
        offset: u32,
        len: u32,
    ) -> Result<Fetched, ReadError> {
        let mut read = BlockRead::new(chunk, layout.clone(), offset, len)?;
        self.try_slow_holders(reader, chunk, layout, len);
        let (sender, mut responses) = mpsc::unbounded();
        let (mut sent, deadline) = (SortedMap::new(), self.now() + DEADLINE);
        while self.now() < deadline {
            let step = self.plan(&mut read, &sent)?;
            let is_decoded = step == ReadStep::Decode;
            let ReadStep::Fetch(fetches) = step else {
                let finish = move || (read.finish(), read);
                let bytes;
                (bytes, read) = match is_decoded {
                    true => self.access.runtime().blocking(Lane::Read, finish).await,
                    false => finish(),
                };
                match bytes {
                    Some(bytes) => return Ok(Fetched { bytes, is_decoded }),
                    None => continue,
                }
            };
            for (node, range) in fetches {
                sent.insert(node, self.now());
                let sender = sender.clone();
                let done = move |response: Response| {
                    drop(sender.unbounded_send((node, range.id, response)))
                };
                self.send(
                    node,
                    ShardRequest::Read { reader, range },
                    Bytes::new(),
                    done,
                );
            }
            if let Some(Some((node, id, response))) =
                self.access.in_time(TICK, responses.next()).await
            {
                let now = self.now();
                match (&response, sent.remove(&node)) {
                    (Ok(_), Some(at)) => self.health.lock().responded(node, now.since(at)),
                    (Err(ShardError::Unavailable), _) => self.health.lock().mark_slow(now, node),
                    (Err(error), _) => {
                        polyfs_log::debug!(%node, ?id, ?error, "cannot read a shard")
                    }
                    (Ok(_), None) => {}
                }
                read.receive(id.index, response.map(|(_, bytes)| bytes));
            }
        }
        Err(ReadError::Unavailable)
    }

    /// Marks the holders of overdue requests as slow, and plans the next step.
    fn plan(
        &self,
        read: &mut BlockRead,
        sent: &SortedMap<NodeId, Instant>,
    ) -> Result<ReadStep, ReadError> {
        let (now, mut health) = (self.now(), self.health.lock());
        for (node, at) in sent {
            if now.since(*at) >= health.patience() {
                health.mark_slow(now, *node);
            }
        }
        read.step(|node| health.is_slow(node))
    }

    /// Tests in the background whether slow holders have recovered.
    fn try_slow_holders(&self, reader: Reader, chunk: ChunkName, layout: &Layout, len: u32) {
        let (began, len) = (self.now(), len.min(layout.shard_bytes()));
        for ((id, node), shard) in layout.holders(chunk).zip(&layout.shards) {
            if !self.health.lock().begin_trial(began, node) {
                continue;
            }
            let (client, range) = (
                self.clone(),
                ShardRange {
                    id,
                    hash: shard.hash,
                    offset: 0,
                    len,
                },
            );
            self.access.runtime().spawn(async move {
                let response = client
                    .call(node, ShardRequest::Read { reader, range }, Bytes::new())
                    .await;
                let now = client.now();
                let latency = (response != Err(ShardError::Unavailable)).then(|| now.since(began));
                client.health.lock().end_trial(now, node, latency);
            });
        }
    }
}
