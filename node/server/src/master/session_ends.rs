//! Makes every region refuse the ended sessions, and then lets group 0 forget them (P18).
//!
//! The rules are in [`polyfs_master::session_ends`].

use std::sync::Arc;
use std::time::Duration;

use futures::future::join_all;
use openraft_rt::AsyncRuntime as _;
use polyfs_master::controller::Liveness;
use polyfs_master::entry::Entry;
use polyfs_master::session_ends::{self, Target};
use polyfs_master::state::{MasterState, writers};
use polyfs_net::notify::Notify;
use polyfs_net::runtime::Runtime;
use polyfs_net::wire::{Call, Reply};
use polyfs_schema::ids::{Epoch, GroupId, NodeId, SessionId};
use polyfs_schema::session_ends::{FenceReport, SessionSet};
use polyfs_schema::volume::Phase;

use crate::master::cuts::Cuts;
use crate::master::leader::MasterLeader;
use crate::scan_interval::scan_interval;

/// The time between passes while no further session ends.
const INTERVAL: Duration = Duration::from_millis(400);
/// The sessions that end within this time after a pass share the next.
const PAUSE: Duration = Duration::from_millis(100);

/// Notifies the nodes and regions of ended sessions.
pub(crate) struct SessionEnds<R: Runtime> {
    leader: Arc<MasterLeader<R>>,
    has_ended: Notify,
}

impl<R: Runtime> SessionEnds<R> {
    pub(crate) fn new(leader: &Arc<MasterLeader<R>>) -> Arc<Self> {
        Arc::new(Self {
            leader: Arc::clone(leader),
            has_ended: Notify::default(),
        })
    }

    /// The end of a session was applied.
    pub(super) fn notify(&self) {
        self.has_ended.notify();
    }

    /// Runs one pass at a time, until the node stops.
    pub(super) async fn run(self: Arc<Self>) {
        let context = self.leader.context();
        while !context.is_stopped() {
            R::Async::select2(context.runtime().rest(INTERVAL), self.has_ended.notified()).await;
            if self.pass().await == Some(true) {
                // Each pass surveys all regions that still wait for their election.
                let open = self.leader.with_term(|it, _| it.ends.open_regions().len());
                let surveyed = open.unwrap_or(0);
                context
                    .runtime()
                    .sleep(PAUSE + scan_interval(surveyed) * 2)
                    .await;
            }
        }
    }

    /// Returns whether any session was ending; `None` if this node is not the master.
    async fn pass(&self) -> Option<bool> {
        // Only the master decodes the state.
        self.leader.with_term(|_, _| ())?;
        let state = self.leader.state()?;
        self.leader.with_term(|it, _| it.ends.follow(&state))?;
        let targets = self.survey(&state).await?;
        let is_saturated = self.leader.context.replica_context().lull.is_saturated();
        let due = self.leader.with_term(|it, now| {
            let is_urgent = is_urgent(&state, &it.cuts) && !is_saturated;
            it.ends.pace(now.mono, &state, targets, is_urgent)
        })?;
        let mut calls = Vec::new();
        for (target, sessions) in due {
            calls.push(self.notify_region(target, state.groups[&target.group].epoch, sessions));
        }
        join_all(calls).await;
        for session in self.leader.with_term(|it, _| it.ends.forgettable())? {
            self.leader
                .propose(Entry::ForgetSession { session })
                .await?;
        }
        Some(state.sessions.values().any(|it| it.ended))
    }

    /// Makes the nodes refuse the ended sessions. Returns the regions for which that is not enough.
    async fn survey(&self, state: &MasterState) -> Option<Vec<Target>> {
        let nodes = self.leader.with_term(|it, now| {
            let mut nodes = it.ends.survey(state);
            // An unreachable node would delay each pass by a timeout.
            if !nodes.is_empty() && it.controller.can_judge(now.mono, state) {
                nodes
                    .retain(|(node, _)| it.controller.liveness(now.mono, *node) == Liveness::Alive);
            }
            nodes
        })?;
        let ended = session_ends::ended(state);
        let mut calls = Vec::new();
        for (node, groups) in nodes {
            calls.push(self.fence_node(node, ended.clone(), groups));
        }
        let responses: Vec<_> = join_all(calls).await.into_iter().flatten().collect();
        self.leader
            .with_term(|it, _| it.ends.on_reports(state, &responses))
    }

    async fn fence_node(
        &self,
        node: NodeId,
        ended: SessionSet,
        groups: Vec<GroupId>,
    ) -> Option<(NodeId, Vec<FenceReport>)> {
        if node == self.leader.context.identity().node {
            return Some((
                node,
                self.leader.groups.fence_sessions(&ended, &groups).await,
            ));
        }
        let call = Call::FenceSessions { ended, groups };
        match self.leader.client().ask_node(node, call).await? {
            Reply::SessionsFenced(reports) => Some((node, reports)),
            _ => None,
        }
    }

    async fn notify_region(&self, target: Target, epoch: Epoch, sessions: Vec<SessionId>) {
        let Target { group, node, .. } = target;
        polyfs_log::debug!(%group, ?sessions, "ending sessions in a region");
        let over = if node == self.leader.context.identity().node {
            self.leader.groups.end_sessions(group, epoch, &sessions)
        } else {
            let call = Call::EndSessions {
                group,
                epoch,
                sessions,
            };
            match self.leader.client().ask_node(node, call).await {
                Some(Reply::SessionsOver(over)) => over,
                _ => return,
            }
        };
        self.leader
            .with_term(|it, _| it.ends.on_recorded(group, &over));
    }
}

/// Whether a client may be waiting. After a clean unmount, only a successor or a purge does.
fn is_urgent(state: &MasterState, cuts: &Cuts) -> bool {
    let mut ended = state.sessions.iter().filter(|(_, it)| it.ended);
    ended.any(|(id, session)| {
        let volume = state.catalog.get(session.volume);
        !cuts.is_closed(*id)
            || writers::is_exclusive(state, session.volume)
            || volume.is_some_and(|it| it.phase != Phase::Ready)
    })
}
