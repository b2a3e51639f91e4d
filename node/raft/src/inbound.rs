//! Handles a leader's requests that transfer its state to a replica, whole or by difference.

use bytes::Bytes;
use openraft::raft::AppendEntriesRequest;
use openraft_rt::watch::WatchReceiver as _;
use polyfs_net::runtime::Runtime;
use polyfs_net::wire::{RaftCall, RaftReply, Refused};

use crate::catch_up::{DifferenceReceiver, Raft};
use crate::snapshot::{ALL_PIECES, Snapshot, SnapshotOf, SnapshotReceiver};
use crate::state::GroupState;
use crate::types::{LogId, SnapshotMeta, Vote};

/// The transfers to one replica.
pub(crate) struct Inbound<R: Runtime> {
    state: GroupState<R>,
    stage: SnapshotReceiver<R>,
    difference: DifferenceReceiver<R>,
}

impl<R: Runtime> Inbound<R> {
    pub(crate) fn new(state: &GroupState<R>) -> Self {
        Self {
            state: state.clone(),
            stage: SnapshotReceiver::new(state.shared.clone(), state.log.runtime().clone()),
            difference: DifferenceReceiver::new(state.clone()),
        }
    }

    /// The bytes received of an incomplete transfer.
    pub(crate) fn received(&self) -> u64 {
        self.stage.received() + self.difference.received()
    }

    /// Whether a transfer has recently failed for lack of disk space.
    pub(crate) fn lacks_space(&self) -> bool {
        self.stage.lacks_space() || self.difference.lacks_space()
    }

    /// Deletes an incomplete snapshot. A difference is deleted after the replica's record.
    pub(crate) async fn close(&self) {
        self.stage.close().await;
        self.difference.close().await;
    }

    /// Handles a request of a transfer, and refuses any other.
    pub(crate) async fn handle(
        &self,
        raft: &Raft<R>,
        call: RaftCall,
        payload: Bytes,
    ) -> Result<RaftReply, Refused> {
        match call {
            RaftCall::SnapshotBegin { meta, .. } | RaftCall::CatchUpBegin { meta, .. }
                if self.has_applied(&meta) =>
            {
                Ok(RaftReply::SnapshotAt(ALL_PIECES))
            }
            RaftCall::SnapshotBegin { from_leader, meta } => {
                let there = self.stage.begin(from_leader, &meta).await;
                there.map(RaftReply::SnapshotAt).ok_or(Refused::NoReplica)
            }
            RaftCall::SnapshotPiece(piece) => match self.stage.piece(piece, payload).await {
                Ok(pieces) => Ok(RaftReply::SnapshotAt(pieces)),
                Err(error) => {
                    tracing::warn!(%error, "snapshot piece rejected");
                    Err(Refused::Stopping)
                }
            },
            RaftCall::SnapshotEnd {
                from_leader,
                meta,
                pieces,
            } => self.install(raft, from_leader, meta, pieces).await,
            RaftCall::CatchUpBegin {
                from_leader,
                pass,
                region,
                ..
            } => {
                // The region has reached level 9, so no whole snapshot will be resumed.
                self.stage.abandon().await;
                Ok(RaftReply::CatchUp(
                    self.difference.begin(pass, from_leader, region).await,
                ))
            }
            RaftCall::CatchUp { pass, request } => Ok(RaftReply::CatchUp(
                self.difference.respond(pass, request, payload).await,
            )),
            _ => Err(Refused::NotYours),
        }
    }

    /// Whether it has already applied a snapshot's content. A leader of release 0.4.0 that resumes from hibernation with
    /// an empty log offers each follower a snapshot, and commits nothing meanwhile.
    fn has_applied(&self, meta: &SnapshotMeta) -> bool {
        self.state.record().applied >= meta.last_log_id
    }

    /// A snapshot of a prefix of the log only advances the commit index (Raft, section 7). That costs less than
    /// installing it.
    async fn commit_if_logged(
        raft: &Raft<R>,
        vote: Vote,
        last: Option<LogId>,
    ) -> Result<(), Refused> {
        let logged = raft.metrics().borrow_watched().last_log_index;
        if logged > last.map(|id| id.index()) {
            let commit = AppendEntriesRequest {
                vote,
                prev_log_id: last,
                entries: Vec::new(),
                leader_commit: last,
            };
            // Installing also detects a conflicting entry or a later leader.
            let result = raft.append_entries(commit).await;
            let _ = result.map_err(|_| Refused::Stopping)?;
        }
        Ok(())
    }

    async fn install(
        &self,
        raft: &Raft<R>,
        from: Vote,
        meta: SnapshotMeta,
        pieces: u64,
    ) -> Result<RaftReply, Refused> {
        let last = meta.last_log_id;
        Self::commit_if_logged(raft, from, last).await?;
        let leads = raft.metrics().borrow_watched().state.is_leader();
        // A deposed leader's state machine may still be reading the state.
        if self.difference.staged(pieces).is_some() && !leads {
            let vote = self.difference.install(raft, pieces, meta).await;
            return self
                .acknowledge(from, vote.ok_or(Refused::Overloaded)?, last)
                .await;
        }
        let staged = match self.stage.end(meta.clone(), pieces).await {
            Some(staged) => staged,
            // openraft notes its leader, and ignores the snapshot.
            None if self.has_applied(&meta) => SnapshotOf::<R> {
                meta,
                snapshot: Snapshot::Known,
            },
            None => return Err(Refused::NoReplica),
        };
        let lineage = staged.snapshot.staged();
        let installed = raft.install_full_snapshot(from, staged).await;
        let response = installed.map_err(|_| Refused::Stopping)?;
        // openraft has now installed the snapshot, or ignored it because it is not newer than the state.
        if let Some(lineage) = lineage.filter(|lineage| *lineage != self.state.record().lineage) {
            self.stage.forget(lineage);
        }
        self.acknowledge(from, response.vote, last).await
    }

    async fn acknowledge(
        &self,
        from: Vote,
        own: Vote,
        last: Option<LogId>,
    ) -> Result<RaftReply, Refused> {
        // Another copy of the snapshot may still be installing, and must not be acknowledged yet.
        if own == from && !may_acknowledge(&self.state, last).await {
            return Err(Refused::Stopping);
        }
        Ok(RaftReply::SnapshotDone(own))
    }
}

/// Only durable entries are acknowledged (P1).
pub(crate) async fn may_acknowledge<R: Runtime>(
    state: &GroupState<R>,
    matching: Option<LogId>,
) -> bool {
    match matching {
        Some(id) => state.is_durable(id).await.unwrap_or(false),
        None => true,
    }
}
