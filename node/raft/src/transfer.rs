//! Handles the request with which a leader transfers its leadership.

use openraft::Raft;
use openraft::raft::{TransferLeaderError, TransferLeaderRequest};
use polyfs_net::runtime::Runtime;
use polyfs_net::wire::{RaftReply, Refused, TransferRefusal};

use super::state::GroupState;
use super::types::TypeConfig;

/// How often the target waits an election timeout for the leader's last entries.
const WAITS_MAX: u32 = 5;

/// The target campaigns as soon as it has the whole log. On a slow or lossy link that may take longer than openraft waits.
/// The leader serves nothing meanwhile, and an election would begin only a timeout after its last append.
pub(super) async fn handle<R: Runtime>(
    raft: &Raft<TypeConfig<R>, GroupState<R>>,
    request: TransferLeaderRequest<TypeConfig<R>>,
) -> Result<RaftReply, Refused> {
    let mut waits = 1;
    loop {
        let result = raft.handle_transfer_leader(request.clone()).await;
        match result.map_err(|_| Refused::Stopping)? {
            Err(TransferLeaderError::LogNotFlushed { .. }) if waits < WAITS_MAX => waits += 1,
            taken => return Ok(RaftReply::Transfer(taken.map_err(transfer_refusal))),
        }
    }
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
