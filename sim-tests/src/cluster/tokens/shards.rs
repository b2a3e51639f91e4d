//! Checks that a token reaches only the shards of its volume, and only to read them.

use polyfs_access::Access;
use polyfs_net::Runtime as _;
use polyfs_net::wire::{Call, Refused, Reply};
use polyfs_runtime_sim::SimRuntime;
use polyfs_schema::clone::Borrower;
use polyfs_schema::erasure::{AttemptId, ContentHash, ShardId};
use polyfs_schema::ids::SessionId;
use polyfs_schema::limits::CALL_DEADLINE;
use polyfs_schema::request::ChunkName;
use polyfs_schema::shard::{Reader, ShardError, ShardRange, ShardRequest};
use polyfs_schema::snapshot::{Era, VolumeEra};

use crate::cluster::POLL_INTERVAL;

/// No chunk is sealed, so a permitted read finds its shard missing.
pub(super) async fn check(
    access: &Access<SimRuntime>,
    session: SessionId,
    own: ChunkName,
    other: ChunkName,
) {
    let (id, hash) = (
        |chunk| ShardId {
            chunk,
            attempt: AttemptId(1),
            index: 0,
        },
        ContentHash::of(b""),
    );
    let read = |chunk, borrows| ShardRequest::Read {
        reader: Reader { session, borrows },
        range: ShardRange {
            id: id(chunk),
            hash,
            offset: 0,
            len: 1,
        },
    };
    let false_claim = (
        Borrower {
            ino: own.ino,
            at: None,
        },
        VolumeEra {
            volume: other.volume(),
            era: Era(0),
        },
    );
    let cases = [
        (read(own, None), Reply::Shard(Err(ShardError::Missing))),
        (read(other, None), Reply::Shard(Err(ShardError::Denied))),
        (
            read(other, Some(false_claim)),
            Reply::Shard(Err(ShardError::Denied)),
        ),
        (
            ShardRequest::Put { id: id(own), hash },
            Reply::Refused(Refused::NotYours),
        ),
        (ShardRequest::Counts, Reply::Refused(Refused::NotYours)),
    ];
    let node = access
        .links()
        .addresses()
        .into_keys()
        .next()
        .expect("a node");
    for (request, expected) in cases {
        loop {
            match access
                .call(node, Call::Shard(request.clone()), vec![], CALL_DEADLINE)
                .await
                .map(|it| it.0)
            {
                None
                | Some(
                    Reply::Refused(Refused::Overloaded)
                    | Reply::Shard(Err(ShardError::Unavailable)),
                ) => access.runtime().sleep(POLL_INTERVAL).await,
                Some(reply) => {
                    assert_eq!(reply, expected, "token isolation: {request:?}");
                    break;
                }
            }
        }
    }
}
