//! Detects a full disk and reports it to the peers, and stops the heartbeats of groups that must not be led from here.

use std::sync::Arc;
use std::time::Duration;

use polyfs_collections::SortedSet;
use polyfs_net::log_event::LogEvent;
use polyfs_net::runtime::{Lane, Runtime};
use polyfs_net::wire::Message;
use polyfs_raft::health::NodeFailure;
use polyfs_schema::ids::{GroupId, ReplicaId};
use polyfs_schema::limits::RAFT_HEARTBEAT;

use crate::context::Context;
use crate::groups::Groups;

const METADATA_INTERVAL: Duration = Duration::from_secs(2);

/// Watches a node's disk.
pub(crate) struct DiskMonitor<R: Runtime> {
    context: Arc<Context<R>>,
    groups: Arc<Groups<R>>,
}

impl<R: Runtime> DiskMonitor<R> {
    pub(crate) fn new(context: &Arc<Context<R>>, groups: &Arc<Groups<R>>) -> Arc<Self> {
        Arc::new(Self {
            context: Arc::clone(context),
            groups: Arc::clone(groups),
        })
    }

    /// Writes that leaders accept before they learn of a full disk must fit its reserve, so a disk that is about to
    /// fill is watched closely.
    async fn pause(&self) {
        let (state, runtime) = (self.context.state(), self.context.runtime());
        match !state.reserve_only() && state.room().free < state.reserve().bytes() {
            true => runtime.sleep(RAFT_HEARTBEAT / 8).await,
            false => runtime.rest(RAFT_HEARTBEAT).await,
        }
    }

    /// P2: openraft's heartbeats need no disk, so they must be stopped here.
    pub(crate) async fn watch_stalls(self: Arc<Self>) {
        let mut silent = SortedSet::new();
        while !self.context.is_stopped() {
            self.pause().await;
            if let Err(error) = self.context.state().look_at_space().await {
                tracing::info!(%error, "cannot read the disk's free space");
            }
            if let Some(why) = self.context.state().poisoned() {
                self.context.health().end(NodeFailure::Poisoned(why));
            }
            self.update_heartbeats(&mut silent);
        }
    }

    /// P10: reports a full disk to all peers, whose leaders then stop counting on this node for payloads.
    pub(crate) async fn announce_full(self: Arc<Self>) {
        while !self.context.is_stopped() {
            self.pause().await;
            if self.context.state().reserve_only() {
                self.context.links().tell_all(&Message::Full);
            }
        }
    }

    /// Suspends the heartbeats of groups that the disk has stalled, and resumes them afterwards.
    fn update_heartbeats(&self, silent: &mut SortedSet<(GroupId, ReplicaId)>) {
        let failed = self.context.failure().is_some();
        if silent.is_empty() && !failed && !self.context.log().anything_stands_still() {
            return;
        }
        for group in self.groups.all() {
            let replica = group.replica();
            let who = (replica.group(), replica.id());
            let beat = !failed && !self.context.log().stands_still(who.0);
            let changed = if beat {
                silent.remove(&who)
            } else {
                silent.insert(who)
            };
            if changed {
                if beat {
                    tracing::warn!(group = %who.0, "disk recovered; resuming heartbeats");
                } else if self.context.is_full() {
                    tracing::warn!(name: LogEvent::DiskStalled.name(), group = %who.0, "disk is full; suspending heartbeats");
                } else {
                    tracing::warn!(name: LogEvent::DiskStalled.name(), group = %who.0, "disk stalled; suspending heartbeats");
                }
                replica.beat(beat);
            }
        }
    }
}

/// Follows the size of a witness's database. Only that fills its disk, so without it the disk would look empty until it is full.
pub(crate) async fn measure_metadata<R: Runtime>(context: Arc<Context<R>>) {
    while !context.is_stopped() {
        // This waits for a punch that is under way.
        let (runtime, db) = (context.runtime(), context.state().db().clone());
        let measured = runtime.blocking(Lane::Read, move || db.database_bytes());
        if let Ok(bytes) = measured.await {
            context.set_metadata_bytes(bytes);
        }
        runtime.rest(METADATA_INTERVAL).await;
    }
}
