//! Turns layouts into data below a mount's client, which therefore reads sealed and replicated chunks alike.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use parking_lot::Mutex;
use polyfs_access::Access;
use polyfs_access::erasure::shards::ShardClient;
use polyfs_erasure::{LayoutCache, LayoutKey, Outages, ReadError};
use polyfs_net::conn::Answerer;
use polyfs_net::runtime::Runtime;
use polyfs_net::wire::{Refused, Reply};
use polyfs_schema::erasure::SealedRead;
use polyfs_schema::error::FsError;
use polyfs_schema::ids::NodeId;
use polyfs_schema::request::{Answer, DataQuery, DataReply, Request, RequestBody};
use polyfs_schema::shard::Reader;

/// The longest pause before the client asks for the layout of an unreadable block again.
const RETRY_PAUSE_MAX: Duration = Duration::from_secs(1);
/// An attempt that took longer may span a pause of the mount, and does not count as an outage of its block.
const ATTEMPT_MAX: Duration = Duration::from_secs(10);

/// One mount's reads of sealed chunks.
pub(crate) struct SealedReads<R: Runtime> {
    access: Access<R>,
    shards: ShardClient<R>,
    layouts: Mutex<LayoutCache>,
    outages: Mutex<Outages>,
}

/// A read that awaits its data.
struct PendingRead {
    /// The node that the client sent it to.
    node: NodeId,
    reader: Reader,
    timeout: Option<Duration>,
    answer: Answerer,
}

impl<R: Runtime> SealedReads<R> {
    pub(crate) fn new(access: &Access<R>) -> Arc<Self> {
        Arc::new(Self {
            access: access.clone(),
            shards: ShardClient::new(access.clone()),
            layouts: Mutex::default(),
            outages: Mutex::default(),
        })
    }

    /// Like [`Access::request`], but `answer` never receives a layout. `timeout` returns the mount's timeout.
    pub(crate) fn request(
        self: &Arc<Self>,
        node: NodeId,
        request: Request,
        payload: Bytes,
        timeout: impl FnOnce() -> Option<Duration>,
        answer: Answerer,
    ) {
        if request.body.chunk_read().is_none() {
            return self.access.request(node, request, payload, answer);
        }
        let borrows = match request.body.plain() {
            RequestBody::DataQuery(DataQuery::ReadBorrowed {
                borrower, snapshot, ..
            }) => Some((*borrower, *snapshot)),
            _ => None,
        };
        let reader = Reader {
            session: request.header.session,
            borrows,
        };
        let pending = PendingRead {
            node,
            reader,
            timeout: timeout(),
            answer,
        };
        let key = LayoutKey::of(&request);
        if let Some(sealed) = key.and_then(|key| self.layouts.lock().get(&key)) {
            return self.start(pending, sealed, Bytes::new());
        }
        let reads = Arc::clone(self);
        let answer = move |reply: Reply, payload: Bytes| match reply {
            Reply::Answer(Answer::Data(Ok(DataReply::Sealed(sealed)))) => {
                if let Some(key) = key {
                    reads.layouts.lock().insert(&key, sealed.layout.clone());
                }
                reads.start(pending, *sealed, payload);
            }
            reply => (pending.answer)(reply, payload),
        };
        self.access
            .request(node, request, payload, Box::new(answer));
    }

    fn start(self: &Arc<Self>, pending: PendingRead, sealed: SealedRead, payload: Bytes) {
        let reads = Arc::clone(self);
        self.access.runtime().spawn(async move {
            let PendingRead {
                node,
                reader,
                timeout,
                answer,
            } = pending;
            let (reply, bytes) = reads.read(node, reader, timeout, &sealed, &payload).await;
            answer(reply, bytes);
        });
    }

    async fn read(
        &self,
        node: NodeId,
        reader: Reader,
        timeout: Option<Duration>,
        sealed: &SealedRead,
        payload: &[u8],
    ) -> (Reply, Bytes) {
        let (runtime, chunk) = (self.access.runtime(), sealed.chunk);
        let began = runtime.now().mono;
        let result = self.shards.read(reader, sealed, payload).await;
        if result.as_ref().map_or(true, |it| it.is_decoded) {
            self.layouts.lock().remove(chunk);
        }
        let error = match result {
            Ok(fetched) => {
                self.outages.lock().end(chunk);
                return (
                    Reply::Answer(Answer::Data(Ok(sealed.reply.into()))),
                    fetched.bytes,
                );
            }
            Err(error) => error,
        };
        let now = runtime.now().mono;
        let began = match now.since(began) < ATTEMPT_MAX {
            true => began,
            false => now,
        };
        let outage = self.outages.lock().failed(now, began, chunk);
        let is_final = match &error {
            // The layout may have come from a lagging replica or the cache, and its shards may have been collected since.
            ReadError::Lost(ids) => self.shards.are_owned(reader, &sealed.layout, ids).await,
            ReadError::Unavailable => {
                self.shards
                    .is_lost(node, reader, chunk, &sealed.layout)
                    .await
            }
            ReadError::Invalid => true,
        };
        if is_final || timeout.is_some_and(|timeout| outage >= timeout) {
            let holders: Vec<NodeId> = sealed.layout.shards.iter().map(|it| it.node).collect();
            tracing::warn!(ino = ?chunk.ino, offset_mib = chunk.number, ?holders, needed = sealed.layout.data_shards, %error, "cannot read a sealed block; returning EIO. Run `polyfs status` and `polyfs fsck`");
            return (Reply::Answer(Answer::Data(Err(FsError::Io))), Bytes::new());
        }
        polyfs_log::debug!(?chunk, %error, "cannot read a sealed block; requesting its layout again");
        runtime.sleep(outage.min(RETRY_PAUSE_MAX)).await;
        // The client treats this as a failed delivery: it finds the leader and repeats the read there.
        (Reply::Refused(Refused::Overloaded), Bytes::new())
    }
}
