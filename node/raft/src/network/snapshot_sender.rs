//! Sends a snapshot to a follower, piece by piece. Regions at level 9 are sent by difference instead.

use std::collections::VecDeque;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures::future::{Either, select};
use openraft::OptionalSend;
use openraft::errors::{ReplicationClosed, StreamingError};
use openraft::raft::SnapshotResponse;
use openraft_rt::{AsyncRuntime, Select2};
use polyfs_net::log_event::LogEvent;
use polyfs_net::runtime::{Lane, Runtime};
use polyfs_net::wire::{RaftCall, RaftReply, SnapshotPiece};
use polyfs_store::state::{StateView, StoreError};

use super::difference_sender::{Pass, region_of};
use super::{Network, unreachable_because};
use crate::health::Health;
use crate::holding::Holding;
use crate::snapshot::{
    ALL_PIECES, Cursor, PIECE_DEADLINE, PIECES_AHEAD_MAX, Piece, ROUND_TRIP_PER_PIECE, Snapshot,
    SnapshotOf,
};
use crate::types::{SnapshotMeta, TypeConfig, Vote};

/// The pause before an interrupted transfer resumes.
pub(super) const RETRY: Duration = Duration::from_millis(200);

/// A transfer is abandoned after this many retries without progress, and openraft starts again with a newer view. A
/// view retains all space that is freed after it, so a receiver with a full disk would otherwise fill the sender's too.
pub(super) const STALLED_RETRIES_MAX: u32 = 10;
/// It is abandoned at its first interruption if more than this is retained, and more than the disk has free.
pub(super) const RETAINED_BYTES_MIN: u64 = 16 << 20;

/// Sends a snapshot piece by piece, resuming after interruptions, until it is installed or openraft cancels it.
pub(super) async fn send<R: Runtime>(
    network: &mut Network<R>,
    vote: Vote,
    snapshot: SnapshotOf<R>,
    cancel: impl Future<Output = ReplicationClosed> + OptionalSend + 'static,
) -> Result<SnapshotResponse<TypeConfig<R>>, StreamingError<TypeConfig<R>>> {
    let unreachable = |why: &str| StreamingError::Unreachable(unreachable_because::<R>(why));
    let Snapshot::Pinned(view, holding, health) = &snapshot.snapshot else {
        return Err(unreachable("there is nothing to send"));
    };
    let transferred = transfer(network, vote, &snapshot.meta, view, *holding, health);
    match R::Async::select2(cancel, transferred).await {
        Select2::First(closed) => Err(StreamingError::Closed(closed)),
        Select2::Second(Ok(vote)) => Ok(SnapshotResponse::new(vote)),
        Select2::Second(Err(why)) => Err(unreachable(&why)),
    }
}

async fn transfer<R: Runtime>(
    network: &Network<R>,
    vote: Vote,
    meta: &SnapshotMeta,
    view: &Arc<StateView<R::Dir>>,
    holding: Holding,
    health: &Health,
) -> Result<Vote, String> {
    // A witness replica gets only the log position and the membership.
    let is_empty = network.ends.to.is_witness();
    let region = region_of(network.ends.group, view, holding);
    let region = region.inspect_err(|error| health.source_failed(network.ends.group, error));
    if let Some(region) = region.map_err(|error| error.to_string())?
        && !is_empty
    {
        return Pass::new(network, Arc::clone(view), holding)
            .run(vote, meta, region)
            .await;
    }
    let (mut reached, mut stalled_retries) = (0, 0);
    loop {
        let begin = RaftCall::SnapshotBegin {
            from_leader: vote,
            meta: meta.clone(),
        };
        let RaftReply::SnapshotAt(there) = network.ask(begin, vec![], PIECE_DEADLINE).await? else {
            return Err("unexpected response type".into());
        };
        stalled_retries = if there > reached {
            0
        } else {
            stalled_retries + 1
        };
        reached = reached.max(there);
        if stalled_retries > STALLED_RETRIES_MAX {
            return Err("snapshot transfer stalled".into());
        }
        match send_pieces(network, vote, meta, view, holding, there).await {
            Ok(vote) => return Ok(vote),
            Err(TransferError::Peer(why)) => {
                let state = &network.state.shared;
                let usage = state.db().data().usage();
                if usage.kept + usage.retired > state.room().free.max(RETAINED_BYTES_MIN) {
                    return Err(format!("snapshot transfer retains too much space: {why}"));
                }
                tracing::info!(name: LogEvent::SnapshotResumed.name(), why, "snapshot transfer interrupted; resuming");
            }
            Err(TransferError::Source(error)) => {
                // A retry would read the same bytes. Another replica must lead and be the source.
                health.source_failed(network.ends.group, &error);
                return Err(error.to_string());
            }
        }
        R::Async::sleep(RETRY).await;
    }
}

/// Why a transfer failed.
enum TransferError {
    /// The connection or the receiver failed.
    Peer(String),
    /// The local state cannot be read.
    Source(StoreError),
}

impl From<String> for TransferError {
    fn from(why: String) -> Self {
        Self::Peer(why)
    }
}

async fn send_pieces<R: Runtime>(
    network: &Network<R>,
    vote: Vote,
    meta: &SnapshotMeta,
    view: &Arc<StateView<R::Dir>>,
    holding: Holding,
    there: u64,
) -> Result<Vote, TransferError> {
    let mut cursor = Cursor::skipping(there);
    let mut in_flight = VecDeque::new();
    let pieces = loop {
        if there == ALL_PIECES || network.ends.to.is_witness() {
            break there;
        }
        // Off the executor, which has heartbeats to send: a piece is a megabyte, and many may have to be skipped.
        let view = Arc::clone(view);
        let read = move || cursor.read(&view, holding);
        let read = network.log.runtime().blocking(Lane::Read, read).await;
        let (read_to, next) = read.map_err(TransferError::Source)?;
        cursor = read_to;
        let Some(Piece {
            pairs,
            chunks,
            payload,
        }) = next
        else {
            break cursor.pieces;
        };
        assert!(
            cursor.pieces > there,
            "a piece that the receiver has is not sent again"
        );
        let listed: usize = chunks.iter().map(|(_, _, bytes)| *bytes as usize).sum();
        assert_eq!(
            listed,
            payload.iter().map(Bytes::len).sum::<usize>(),
            "a piece's payload holds exactly its chunk ranges"
        );
        let piece = SnapshotPiece {
            last: meta.last_log_id,
            number: cursor.pieces - 1,
            pairs,
            chunks,
        };
        let runtime = network.log.runtime();
        let mut slot = network.pace.reserve(piece.bytes(), runtime.now().mono);
        while let Some(pause) = network.pace.pause(&mut slot, runtime.now().mono) {
            runtime.sleep(pause).await;
        }
        // The first poll sends it.
        let sending = Box::pin(send_piece(network, piece, payload));
        match select(sending, std::future::ready(())).await {
            Either::Left((sent, _)) => sent?,
            Either::Right(((), sending)) => in_flight.push_back(sending),
        }
        while in_flight.len() as u64 > pieces_ahead(network)
            && let Some(oldest) = in_flight.pop_front()
        {
            oldest.await?;
        }
    };
    for sending in in_flight {
        sending.await?;
    }
    let end = RaftCall::SnapshotEnd {
        from_leader: vote,
        meta: meta.clone(),
        pieces,
    };
    match network.ask(end, vec![], PIECE_DEADLINE * 4).await? {
        RaftReply::SnapshotDone(vote) => Ok(vote),
        _ => Err(TransferError::Peer(
            "the receiver expects a different piece".into(),
        )),
    }
}

/// How many pieces may be unanswered when the next is sent.
pub(super) fn pieces_ahead<R: Runtime>(network: &Network<R>) -> u64 {
    let parts = network.round_trip().as_millis() / ROUND_TRIP_PER_PIECE.as_millis();
    PIECES_AHEAD_MAX.min(parts.try_into().unwrap_or(u64::MAX))
}

async fn send_piece<R: Runtime>(
    network: &Network<R>,
    piece: SnapshotPiece,
    payload: Vec<Bytes>,
) -> Result<(), TransferError> {
    let next = piece.number + 1;
    match network
        .ask(RaftCall::SnapshotPiece(piece), payload, PIECE_DEADLINE)
        .await?
    {
        RaftReply::SnapshotAt(at) if at == next => Ok(()),
        _ => Err(TransferError::Peer(
            "the receiver expects a different piece".into(),
        )),
    }
}
