//! Makes every region record the end of a session, and then lets group 0 forget the session.

use std::sync::Arc;

use polyfs_master::entry::Entry;
use polyfs_net::runtime::Runtime;
use polyfs_net::wire::{Call, Reply};
use polyfs_schema::ids::{Epoch, GroupId, SessionId};

use crate::context::Context;
use crate::groups::Groups;
use crate::master::leader::MasterLeader;
use crate::master::term_state::TermState;
use crate::master_client::MasterClient;

/// The most ended sessions in one message to a region.
const ENDS_AT_ONCE: usize = 256;

/// Notifies the regions of ended sessions.
pub(crate) struct SessionEnds<R: Runtime> {
    context: Arc<Context<R>>,
    groups: Arc<Groups<R>>,
    master_client: Arc<MasterClient<R>>,
    leader: Arc<MasterLeader<R>>,
}

impl<R: Runtime> SessionEnds<R> {
    pub(crate) fn new(
        context: &Arc<Context<R>>,
        groups: &Arc<Groups<R>>,
        master_client: &Arc<MasterClient<R>>,
        leader: &Arc<MasterLeader<R>>,
    ) -> Arc<Self> {
        Arc::new(Self {
            context: Arc::clone(context),
            groups: Arc::clone(groups),
            master_client: Arc::clone(master_client),
            leader: Arc::clone(leader),
        })
    }

    /// Notifies every region of the ended sessions, and lets group 0 forget those that all regions have recorded.
    pub(super) async fn propagate(self: &Arc<Self>) {
        let Some(state) = self.leader.state() else {
            return;
        };
        let ended = state.sessions.iter().filter(|(_, session)| session.ended);
        let ended: Vec<SessionId> = ended.map(|(id, _)| *id).collect();
        if ended.is_empty() {
            return;
        }
        let regions = state
            .groups
            .iter()
            .filter(|(_, group)| group.region.is_some());
        let regions: Vec<_> = regions.map(|(id, group)| (*id, group.epoch)).collect();
        let notified = regions
            .iter()
            .map(|region| self.notify_region(*region, &ended));
        futures::future::join_all(notified).await;
        let done = self.leader.with_term(|term_state, _| {
            let everywhere = |session: &&SessionId| {
                let over_at = term_state.over_at.get(session);
                over_at.is_some_and(|at| regions.iter().all(|(group, _)| at.contains(group)))
            };
            let done: Vec<SessionId> = ended.iter().filter(everywhere).copied().collect();
            for session in &done {
                term_state.over_at.remove(session);
            }
            done
        });
        for session in done.unwrap_or_default() {
            self.leader.propose(Entry::ForgetSession { session }).await;
        }
    }

    async fn notify_region(&self, (group, epoch): (GroupId, Epoch), ended: &[SessionId]) {
        let not_yet_recorded = |term_state: &mut TermState, _| {
            let is_over = |session: &&SessionId| {
                let at = term_state.over_at.get(session);
                at.is_some_and(|at| at.contains(&group))
            };
            let left = ended.iter().filter(|session| !is_over(session));
            // Sessions that another region has yet to record do not delay later ones here.
            left.copied().take(ENDS_AT_ONCE).collect::<Vec<_>>()
        };
        let Some(sessions) = self
            .leader
            .with_term(not_yet_recorded)
            .filter(|left| !left.is_empty())
        else {
            return;
        };
        let Some(node) = self
            .leader
            .reported_leader(group)
            .or_else(|| self.groups.leader_of(group))
        else {
            return;
        };
        let over = if node == self.context.identity().node {
            self.groups.end_sessions(group, epoch, &sessions)
        } else {
            let call = Call::EndSessions {
                group,
                epoch,
                sessions,
            };
            match self.master_client.ask_node(node, call).await {
                Some(Reply::SessionsOver(over)) => over,
                _ => return,
            }
        };
        self.leader.with_term(|term_state, _| {
            for session in over {
                term_state.over_at.entry(session).or_default().insert(group);
            }
        });
    }
}
