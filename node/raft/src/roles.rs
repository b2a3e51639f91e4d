//! Watches a replica's role, vote and membership.

use openraft::metrics::RaftServerMetrics;
use openraft::type_config::alias::WatchReceiverOf;
use openraft_rt::watch::{RecvError, WatchReceiver as _};
use polyfs_net::runtime::Runtime;

use crate::consensus::Raft;
use crate::types::TypeConfig;

type ServerMetrics<R> = RaftServerMetrics<TypeConfig<R>>;

/// The metrics of a Raft instance that rarely change.
pub struct Roles<R: Runtime> {
    receiver: WatchReceiverOf<TypeConfig<R>, ServerMetrics<R>>,
    seen: Option<ServerMetrics<R>>,
}

impl<R: Runtime> Roles<R> {
    /// Watches an instance.
    #[must_use]
    pub fn of(raft: &Raft<R>) -> Self {
        Self {
            receiver: raft.server_metrics(),
            seen: None,
        }
    }

    /// Waits for a change. Cancel-safe.
    ///
    /// # Errors
    /// When the instance has stopped.
    pub async fn changed(&mut self) -> Result<(), RecvError> {
        loop {
            self.receiver.changed().await?;
            let mut current = self.receiver.borrow_watched().clone();
            // It changes with every append.
            current.last_leader_contact = None;
            if self.seen.as_ref() != Some(&current) {
                self.seen = Some(current);
                return Ok(());
            }
        }
    }
}
