//! Handles the request with which a leader transfers its leadership.

use openraft::Raft;
use openraft::raft::{TransferLeaderError, TransferLeaderRequest};
use openraft_rt::watch::WatchReceiver as _;
use polyfs_net::runtime::Runtime;
use polyfs_net::wire::{RaftReply, Refused, TransferRefusal};

use super::state::GroupState;
use super::types::TypeConfig;

/// How often the target waits an election timeout for the leader's last entries.
const WAITS_MAX: u32 = 5;

/// The target campaigns as soon as it has the whole log. On a slow or lossy link that may take longer than openraft waits.
/// The other followers may be unable to elect a leader without the old one.
pub(super) async fn handle<R: Runtime>(
    raft: &Raft<TypeConfig<R>, GroupState<R>>,
    mut request: TransferLeaderRequest<TypeConfig<R>>,
) -> Result<RaftReply, Refused> {
    if has_had_since_start(raft, &request) {
        request = TransferLeaderRequest::new(*request.from_leader(), *request.to_node_id(), None);
    }
    let mut waits = 1;
    loop {
        let result = raft.handle_transfer_leader(request.clone()).await;
        match result.map_err(|_| Refused::Stopping)? {
            Err(TransferLeaderError::LogNotFlushed { .. }) if waits < WAITS_MAX => waits += 1,
            taken => return Ok(RaftReply::Transfer(taken.map_err(transfer_refusal))),
        }
    }
}

/// Whether the log had the leader's last index when Raft started. openraft counts only later appends as flushed, and in an
/// idle group none comes.
fn has_had_since_start<R: Runtime>(
    raft: &Raft<TypeConfig<R>, GroupState<R>>,
    request: &TransferLeaderRequest<TypeConfig<R>>,
) -> bool {
    let flushed = raft.watch_log_progress().get();
    let last_index = raft.metrics().borrow_watched().last_log_index;
    flushed.is_none_or(|it| it.last_log_id.is_none())
        && last_index >= request.last_log_id().map(|it| it.index)
}

fn transfer_refusal<R: Runtime>(error: TransferLeaderError<TypeConfig<R>>) -> TransferRefusal {
    match error {
        TransferLeaderError::VoteChanged { expected, actual } => {
            TransferRefusal::VoteChanged { expected, actual }
        }
        TransferLeaderError::LogNotFlushed { expected, actual } => {
            TransferRefusal::LogNotFlushed { expected, actual }
        }
    }
}
