//! Classifies a node's failures by the repair that its data directory needs.

use polyfs_raft::health::NodeFailure;
use polyfs_raft::identity::IdentityError;
use polyfs_raft::store::StoreOpenError;
use polyfs_server::join::JoinError;
use polyfs_server::node::NodeError;
use polyfs_store::wal::LogError;

/// What an operator must do before a node can start again.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Repair {
    /// Give it an empty data directory.
    StartEmpty,
    /// Accept the loss of its log's end, or give it an empty data directory.
    AcceptLogLoss,
    /// Finish an interrupted recovery.
    FinishRecovery,
}

impl Repair {
    /// `None` if the error is not about a node's data directory.
    #[must_use]
    pub fn of(error: &anyhow::Error) -> Option<Self> {
        if let Some(error) = error.downcast_ref() {
            return match error {
                JoinError::Identity(error) => Self::of_identity(error),
                JoinError::Damaged(_) | JoinError::ComeBackEmpty | JoinError::Removed => {
                    Some(Self::StartEmpty)
                }
                _ => None,
            };
        }
        if let Some(error) = error.downcast_ref() {
            return match error {
                StoreOpenError::Identity(error) => Self::of_identity(error),
                StoreOpenError::LogBroken(_)
                | StoreOpenError::Missing { .. }
                | StoreOpenError::Log(LogError::BootBehind { .. }) => Some(Self::StartEmpty),
                StoreOpenError::State(polyfs_store::state::StoreError::Corrupt { .. }) => {
                    Some(Self::StartEmpty)
                }
                StoreOpenError::LogTailLost { .. } | StoreOpenError::LogTruncated { .. } => {
                    Some(Self::AcceptLogLoss)
                }
                _ => None,
            };
        }
        let failure = match error.downcast_ref() {
            Some(NodeError::End(failure)) => failure,
            _ => error.downcast_ref()?,
        };
        matches!(failure, NodeFailure::Corrupt(_)).then_some(Self::StartEmpty)
    }

    const fn of_identity(error: &IdentityError) -> Option<Self> {
        match error {
            IdentityError::Damaged(_) | IdentityError::Disowned | IdentityError::Fenced => {
                Some(Self::StartEmpty)
            }
            IdentityError::Recovering => Some(Self::FinishRecovery),
            _ => None,
        }
    }
}
