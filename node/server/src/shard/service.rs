//! Authorises and serves shard requests.

use std::sync::Arc;

use bytes::Bytes;
use polyfs_net::conn::Answerer;
use polyfs_net::conn::{Conn, Peer};
use polyfs_net::runtime::Runtime;
use polyfs_net::wire::Reply;
use polyfs_region::{self as region, sealed};
use polyfs_schema::clone::CloneQuery;
use polyfs_schema::erasure::Ownership;
use polyfs_schema::ids::GroupId;
use polyfs_schema::level::Level;
use polyfs_schema::planted;
use polyfs_schema::request::{Answer, MetaQuery, MetaReply};
use polyfs_schema::security::Rights;
use polyfs_schema::shard::{PROBE_SHARDS_MAX, ReleaseCount, ShardError, ShardReply, ShardRequest};

use super::collector;
use crate::node::Node;

fn fail(answer: Answerer, error: ShardError) {
    answer(Reply::Shard(Err(error)), Bytes::new());
}

/// Serves a call from a peer that is not a token.
pub(crate) fn serve_peer<R: Runtime>(
    node: &Node<R>,
    from: &Arc<Conn>,
    id: u64,
    request: ShardRequest,
    payload: Bytes,
) {
    let conn = Arc::clone(from);
    let answer: Answerer = Box::new(move |reply, payload| conn.reply(id, reply, payload));
    match (&request, from.peer()) {
        (ShardRequest::Put { .. }, Peer::Mount) => fail(answer, ShardError::Denied),
        _ => serve(node, request, payload, answer),
    }
}

/// Serves a token. It may read the shards of its volume, and those that its cloned files borrow.
pub(crate) fn serve_token<R: Runtime>(
    node: &Node<R>,
    rights: Rights,
    request: ShardRequest,
    answer: Answerer,
) {
    let Some((reader, id)) = request.token_access() else {
        return fail(answer, ShardError::Denied);
    };
    if id.chunk.volume() == rights.volume || planted!("token_reads_foreign_shards") {
        return serve(node, request, Bytes::new(), answer);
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
    let (runtime, node) = (node.runtime(), node.clone());
    runtime.spawn(async move {
        let verdict = node
            .router()
            .query(query.place(), MetaQuery::Clone(query))
            .await;
        match verdict.map(|it| it.and_its_views().0) {
            Some(Answer::Meta(Ok(MetaReply::Done))) => serve(&node, request, Bytes::new(), answer),
            Some(_) => fail(answer, ShardError::Denied),
            None => fail(answer, ShardError::Unavailable),
        }
    });
}

/// Serves an authorised request.
pub(crate) fn serve<R: Runtime>(
    node: &Node<R>,
    request: ShardRequest,
    payload: Bytes,
    answer: Answerer,
) {
    if node.is_stopped() {
        return fail(answer, ShardError::Unavailable);
    }
    if let ShardRequest::Read { range, .. } = request {
        return node.shards().read_range(range, move |result| match result {
            Ok(bytes) => answer(Reply::Shard(Ok(ShardReply::Done)), bytes),
            Err(error) => fail(answer, error),
        });
    }
    let (runtime, node) = (node.runtime(), node.clone());
    runtime.spawn(async move {
        let result = execute(&node, request, payload).await;
        answer(Reply::Shard(result), Bytes::new());
    });
}

async fn execute<R: Runtime>(
    node: &Node<R>,
    request: ShardRequest,
    payload: Bytes,
) -> Result<ShardReply, ShardError> {
    // An older release would sweep the shards away. Once the node has recorded the level, no such release opens its store.
    if node.links().gate().level() < Some(Level::ERASURE) {
        return Err(ShardError::Unavailable);
    }
    let store = node.shards();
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
        ShardRequest::Releases { groups } => {
            let count = |group| Some((group, release_count(node, group)?));
            Ok(ShardReply::Releases(
                groups.into_iter().filter_map(count).collect(),
            ))
        }
        ShardRequest::IsOwned { id, .. } => match collector::owners(node, &[id]).await.as_deref() {
            Some([Ownership::Owned]) => Ok(ShardReply::Owned(true)),
            Some([Ownership::Released]) => Ok(ShardReply::Owned(false)),
            _ => Err(ShardError::Unavailable),
        },
        ShardRequest::Read { .. } => unreachable!("reads are served without a task"),
    }
}

fn release_count<R: Runtime>(node: &Node<R>, group: GroupId) -> Option<ReleaseCount> {
    let replica = node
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
