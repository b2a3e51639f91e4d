//! Authorises and serves shard requests.

use std::sync::Arc;

use bytes::Bytes;
use polyfs_net::conn::{Answerer, Conn, Peer};
use polyfs_net::runtime::Runtime;
use polyfs_net::wire::Reply;
use polyfs_region as region;
use polyfs_region::erasure::sealed;
use polyfs_schema::clone::CloneQuery;
use polyfs_schema::erasure::{ErasureQuery, ErasureReply, Layout, Ownership, ShardId};
use polyfs_schema::ids::GroupId;
use polyfs_schema::request::{
    Answer, ChunkName, DataQuery, DataReply, MetaQuery, MetaReply, RequestBody, Space,
};
use polyfs_schema::security::Rights;
use polyfs_schema::shard::{PROBE_SHARDS_MAX, ReleaseCount, ShardError, ShardReply, ShardRequest};

use crate::context::Context;
use crate::erasure::shards::ShardStore;
use crate::groups::Groups;
use crate::router::Router;

fn fail(answer: Answerer, error: ShardError) {
    answer(Reply::Shard(Err(error)), Bytes::new());
}

/// Serves the shards of one node.
pub(crate) struct ShardService<R: Runtime> {
    pub(super) context: Arc<Context<R>>,
    pub(super) groups: Arc<Groups<R>>,
    pub(super) router: Router<R>,
    pub(super) store: Arc<ShardStore<R>>,
}

impl<R: Runtime> ShardService<R> {
    pub(crate) fn new(
        context: &Arc<Context<R>>,
        groups: &Arc<Groups<R>>,
        router: &Router<R>,
        store: &Arc<ShardStore<R>>,
    ) -> Arc<Self> {
        Arc::new(Self {
            context: Arc::clone(context),
            groups: Arc::clone(groups),
            router: router.clone(),
            store: Arc::clone(store),
        })
    }

    /// Serves a call from a peer that is not a token.
    pub(crate) fn serve_peer(
        self: &Arc<Self>,
        from: &Arc<Conn>,
        id: u64,
        request: ShardRequest,
        payload: Bytes,
    ) {
        let conn = Arc::clone(from);
        let answer: Answerer = Box::new(move |reply, payload| conn.reply(id, reply, payload));
        match (&request, from.peer()) {
            (ShardRequest::Put { .. }, Peer::Mount) => fail(answer, ShardError::Denied),
            _ => self.serve(request, payload, answer),
        }
    }

    /// Serves a token. It may read the shards of its volume, and those that its cloned files borrow.
    pub(crate) fn serve_token(
        self: &Arc<Self>,
        rights: Rights,
        request: ShardRequest,
        answer: Answerer,
    ) {
        let Some((reader, id)) = request.token_access() else {
            return fail(answer, ShardError::Denied);
        };
        if id.chunk.volume() == rights.volume {
            return self.serve(request, Bytes::new(), answer);
        }
        let Some((borrower, snapshot)) = reader.borrows else {
            return fail(answer, ShardError::Denied);
        };
        let query = CloneQuery::Borrows {
            volume: rights.volume,
            borrower,
            snapshot,
            chunk: id.chunk,
        };
        let (runtime, this) = (self.context.runtime(), Arc::clone(self));
        runtime.spawn(async move {
            let verdict = this
                .router
                .query(query.place(), MetaQuery::Clone(query))
                .await;
            match verdict.map(|it| it.and_its_views().0) {
                Some(Answer::Meta(Ok(MetaReply::Done))) => {
                    this.serve(request, Bytes::new(), answer)
                }
                Some(_) => fail(answer, ShardError::Denied),
                None => fail(answer, ShardError::Unavailable),
            }
        });
    }

    /// Serves an authorised request.
    pub(crate) fn serve(self: &Arc<Self>, request: ShardRequest, payload: Bytes, answer: Answerer) {
        if self.context.is_stopped() {
            return fail(answer, ShardError::Unavailable);
        }
        if let ShardRequest::Read { range, .. } = request {
            return self.store.read_range(range, move |result| match result {
                Ok(bytes) => answer(Reply::Shard(Ok(ShardReply::Done)), bytes),
                Err(error) => fail(answer, error),
            });
        }
        let (runtime, this) = (self.context.runtime(), Arc::clone(self));
        runtime.spawn(async move {
            let result = this.execute(request, payload).await;
            answer(Reply::Shard(result), Bytes::new());
        });
    }

    async fn execute(
        &self,
        request: ShardRequest,
        payload: Bytes,
    ) -> Result<ShardReply, ShardError> {
        let store = &self.store;
        match request {
            ShardRequest::Put { id, hash } => store
                .put(id, hash, payload)
                .await
                .map(|()| ShardReply::Done),
            ShardRequest::Probe { shards, .. } if shards.len() > PROBE_SHARDS_MAX => {
                Err(ShardError::Invalid)
            }
            ShardRequest::Probe { shards, verify } => {
                store.probe(&shards, verify).await.map(ShardReply::States)
            }
            ShardRequest::Counts => store.counts().await.map(ShardReply::Counts),
            ShardRequest::ScrubDamage => Ok(ShardReply::ScrubDamage(store.scrub_damage())),
            ShardRequest::Releases { groups } => {
                let count = |group| Some((group, self.release_count(group)?));
                Ok(ShardReply::Releases(
                    groups.into_iter().filter_map(count).collect(),
                ))
            }
            ShardRequest::IsOwned { id, .. } => match self.owners(&[id]).await.as_deref() {
                Some([Ownership::Owned]) => Ok(ShardReply::Owned(true)),
                Some([Ownership::Released]) => Ok(ShardReply::Owned(false)),
                _ => Err(ShardError::Unavailable),
            },
            ShardRequest::IsLost { layout, .. } if !layout.is_valid() => Err(ShardError::Invalid),
            ShardRequest::IsLost { chunk, layout, .. } => {
                let is_lost = self.is_lost(chunk, &layout).await;
                is_lost.map(ShardReply::Lost).ok_or(ShardError::Unavailable)
            }
            ShardRequest::Read { .. } => unreachable!("reads are served without a task"),
        }
    }

    /// The layout is confirmed last, because an outdated one names nodes that were removed after their shards had moved.
    async fn is_lost(&self, chunk: ChunkName, layout: &Layout) -> Option<bool> {
        if !self.router.lacks_shards_for_good(chunk, layout).await? {
            return Some(false);
        }
        let ids: Vec<_> = layout.holders(chunk).map(|(id, _)| id).collect();
        let is_owned = |it: &Ownership| *it == Ownership::Owned;
        Some(self.owners(&ids).await?.iter().all(is_owned))
    }

    fn release_count(&self, group: GroupId) -> Option<ReleaseCount> {
        let replica = self
            .groups
            .replica(group)
            .filter(|it| it.state().descriptor().is_some())?;
        replica
            .state()
            .read(|state| {
                Ok(ReleaseCount {
                    epoch: region::descriptor(state)?.epoch,
                    releases: sealed::releases(state)?,
                })
            })
            .ok()
    }

    /// Asks the first shard's region about all of them, in a linearizable read.
    pub(super) async fn owners(&self, ids: &[ShardId]) -> Option<Vec<Ownership>> {
        let query = ErasureQuery::Owners {
            shards: ids.to_vec(),
        };
        let body = |_| RequestBody::DataQuery(DataQuery::Erasure(query.clone()));
        match self.router.ask(Space::Data, query.place(), body).await?.0 {
            Answer::Data(Ok(DataReply::Erasure(ErasureReply::Owners { shards, .. })))
                if shards.len() == ids.len() =>
            {
                Some(shards)
            }
            _ => None,
        }
    }
}
