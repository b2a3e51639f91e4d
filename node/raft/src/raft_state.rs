//! Reads the state of an openraft instance.

use futures::channel::oneshot;
use openraft::errors::Fatal;
use openraft::{Raft, RaftState};
use polyfs_net::runtime::Runtime;

use crate::state::GroupState;
use crate::types::TypeConfig;

/// Runs after the instance's earlier requests. Unlike `Raft::with_raft_state`, this logs no error if it is cancelled.
pub(crate) async fn read_state<R: Runtime, T: Send + 'static>(
    raft: &Raft<TypeConfig<R>, GroupState<R>>,
    read: impl FnOnce(&RaftState<TypeConfig<R>>) -> T + Send + 'static,
) -> Result<T, Fatal<TypeConfig<R>>> {
    let (sender, receiver) = oneshot::channel();
    let request = move |state: &RaftState<_>| drop(sender.send(read(state)));
    raft.external_request(request).await?;
    receiver.await.map_err(|_| Fatal::Stopped)
}
