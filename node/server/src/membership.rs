//! Checks that a node is still a valid member. Each start is reported to the master, which detects a restored store
//! (P1).
//!
//! The node's owner receives the reason if it must stop.
//!
//! A data directory from the time when the cluster had one node elects itself as the master, so the master's response
//! proves nothing. A peer with an ID that this master never assigned does prove it: a later state of the store admitted
//! that peer. A refusal by a peer is no proof, since the restored node also refuses the real ones.

use futures::channel::oneshot;
use polyfs_net::runtime::{Lane, Runtime};
use polyfs_raft::identity;
use polyfs_schema::level::Level;
use polyfs_schema::master_rpc::{MasterReply, MasterRequest};

use crate::join::{CHECK_INTERVAL, JoinError, check_witness_level};
use crate::node::Node;

/// A node and its join request.
pub(crate) struct MembershipCheck<R: Runtime> {
    pub(crate) node: Node<R>,
    pub(crate) request: MasterRequest,
}

impl<R: Runtime> MembershipCheck<R> {
    /// Runs until the node stops, and sends the reason if it must stop.
    pub(crate) async fn watch(self, tell: oneshot::Sender<JoinError>) {
        let mut is_announced = false;
        while !self.node.is_stopped() {
            if let Some(successor) = self.node.links().successor() {
                let dir = self.node.parts.context.dir();
                let mark = move || identity::fence(&*dir, successor);
                if let Err(error) = self.node.runtime().blocking(Lane::Checkpoint, mark).await {
                    tracing::warn!(%error, "cannot record that this node is fenced out");
                }
                return drop(tell.send(identity::IdentityError::Fenced.into()));
            }
            let refusal = match is_announced {
                true => None,
                false => self.announce(&mut is_announced).await,
            };
            let refusal = refusal
                .or_else(|| self.node.links().gate().left_out().map(JoinError::Level))
                .or_else(|| {
                    self.node
                        .parts
                        .master_client
                        .contact()
                        .is_removed()
                        .then_some(JoinError::Removed)
                })
                .or_else(|| self.node.is_of_before().then_some(JoinError::ComeBackEmpty));
            if let Some(refusal) = refusal {
                // A removed store needs no mark: the master refuses each of its starts.
                if matches!(refusal, JoinError::ComeBackEmpty) {
                    self.disown().await;
                }
                // The node's owner may have dropped the receiver.
                let _ = tell.send(refusal);
                return;
            }
            self.node.runtime().rest(CHECK_INTERVAL).await;
        }
    }

    /// Reports this start to the master. Returns the reason if the master refuses it.
    async fn announce(&self, is_announced: &mut bool) -> Option<JoinError> {
        self.connect_to_partners();
        if matches!(self.request, MasterRequest::JoinWitness(_))
            && self.node.links().gate().level() < Some(Level::WITNESSES)
            && let Err(error) =
                check_witness_level(self.node.ask_master(MasterRequest::Status).await)?
        {
            return Some(error);
        }
        match self.node.ask_master(self.request.clone()).await {
            Some(MasterReply::Joined(node)) if node == self.node.identity().node => {
                *is_announced = true;
                None
            }
            Some(MasterReply::ComeBackEmpty | MasterReply::Joined(_)) => {
                Some(JoinError::ComeBackEmpty)
            }
            Some(MasterReply::Removed) => Some(JoinError::Removed),
            _ => None,
        }
    }

    /// Connects to every node that shares a group with this one, so that they refuse earlier starts of the store. If
    /// this is a copy, the original must not keep committing with one voter while the copy is elected by another.
    fn connect_to_partners(&self) {
        for group in self.node.groups() {
            let members = self.node.links().replicas_of(group.replica().group());
            let others = members
                .into_iter()
                .filter(|(_, node)| *node != self.node.identity().node);
            others.for_each(|(_, node)| drop(self.node.links().to(node)));
        }
    }

    /// Marks the store as refused. Each start has a higher boot number, so a later one would otherwise be accepted.
    async fn disown(&self) {
        let dir = self.node.parts.context.dir();
        let written = self
            .node
            .runtime()
            .blocking(Lane::Checkpoint, move || identity::disown(&*dir));
        if let Err(error) = written.await {
            tracing::warn!(%error, "cannot record that this store must not be reused");
        }
    }
}
