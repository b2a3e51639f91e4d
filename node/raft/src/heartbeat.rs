//! Acknowledges a heartbeat without waiting for the disk (P2).
//!
//! openraft responds to any append only once all earlier ones are durable. With a slow or full disk, the leader would lose its lease
//! and confirm no read. But a heartbeat claims only what is durable already: the leader's term, and the entry that it names.

use std::time::Duration;

use futures::FutureExt as _;
use futures::future::{Either, select};
use openraft::errors::RaftError;
use openraft::raft::{AppendEntriesRequest, AppendEntriesResponse};
use openraft_rt::watch::WatchReceiver as _;
use openraft_rt::{AsyncRuntime, Instant as _};
use polyfs_net::runtime::Runtime;

use crate::inbound::may_acknowledge;
use crate::raft_state::read_state;
use crate::state::GroupState;
use crate::types::TypeConfig;

/// A healthy disk takes less, and the heartbeat then needs no second call to Raft.
const DISK_WAIT: Duration = Duration::from_millis(25);

/// Passes an append to Raft, and returns its response as early as that is known.
pub(crate) async fn append<R: Runtime>(
    raft: &openraft::Raft<TypeConfig<R>, GroupState<R>>,
    state: &GroupState<R>,
    request: AppendEntriesRequest<TypeConfig<R>>,
) -> Result<AppendEntriesResponse<TypeConfig<R>>, RaftError<TypeConfig<R>>> {
    let (vote, arrived) = (request.vote, <R::Async as AsyncRuntime>::Instant::now());
    let (is_heartbeat, named) = (request.entries.is_empty(), request.prev_log_id);
    let mut appending = std::pin::pin!(raft.append_entries(request));
    if !is_heartbeat {
        return appending.await;
    }
    if let Ok(response) = R::Async::timeout(DISK_WAIT, &mut appending).await {
        return response;
    }

    // Raft renews the leader's lease when it accepts the request, and grants no vote until that has expired.
    let is_accepted = std::pin::pin!(read_state(raft, move |raft| {
        *raft.vote_ref() == vote && raft.vote_last_modified() >= Some(arrived)
    }));
    // The metrics have the last vote that was synced. Raft may have yet to report a conflict, so the terms are compared too.
    let is_stored = |id| {
        let is_logged = state.log.is_durable(state.group, id).now_or_never();
        matches!(is_logged, Some(Ok(true)))
            || state.record().applied == Some(id)
                && may_acknowledge(state, named).now_or_never() == Some(true)
    };
    let is_durable = || raft.metrics().borrow_watched().vote == vote && named.is_none_or(is_stored);
    match select(appending, is_accepted).await {
        Either::Left((response, _)) => response,
        Either::Right((Ok(true), _)) if is_durable() => Ok(AppendEntriesResponse::Success),
        Either::Right((_, appending)) => appending.await,
    }
}
