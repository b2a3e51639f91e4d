//! Whether a node is still who it was: the master hears of each start of its store, and a store of before is noticed (P1).
//!
//! Owns the watch and the evidence. Deliberately ends nothing: whoever started the node is told why it must not go on.
//!
//! A data directory of a time when the cluster was one node elects itself and asks nobody, so the master's answer is no
//! evidence: it is the master. Then others are: one whose id this master never gave was let in by a later self. That such
//! a node refuses it is none: the one of before refuses the true ones as well.

use futures::channel::oneshot;
use polyfs_net::runtime::{Lane, Runtime};
use polyfs_raft::identity;
use polyfs_schema::master_rpc::{Joiner, MasterReply, MasterRequest};

use crate::join::{JoinError, LOOK_EVERY};
use crate::node::Node;

/// A node, and how it introduces itself.
pub(crate) struct Standing<R: Runtime> {
    pub(crate) node: Node<R>,
    pub(crate) joiner: Joiner,
}

impl<R: Runtime> Standing<R> {
    /// Watches for as long as the node runs; tells why it must not go on, if it must not.
    pub(crate) async fn watch(self, tell: oneshot::Sender<JoinError>) {
        let mut announced = false;
        while !self.node.is_stopped() {
            if let Some(successor) = self.node.links().successor() {
                let dir = self.node.parts.context.dir();
                let mark = move || identity::fence(&*dir, successor);
                if let Err(error) = self.node.runtime().blocking(Lane::Checkpoint, mark).await {
                    tracing::warn!(%error, "cannot record that this node is fenced out");
                }
                return drop(tell.send(identity::IdentityError::Fenced.into()));
            }
            let refusal = match announced {
                true => None,
                false => self.announce(&mut announced).await,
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
                // Whoever started this node may have gone.
                let _ = tell.send(refusal);
                return;
            }
            self.node.runtime().rest(LOOK_EVERY).await;
        }
    }

    /// The master hears of this start of the store; why it refuses it, if it does.
    async fn announce(&self, announced: &mut bool) -> Option<JoinError> {
        self.greet_partners();
        let request = MasterRequest::Join(self.joiner.clone());
        match self.node.ask_master(request).await {
            Some(MasterReply::Joined(node)) if node == self.node.identity().node => {
                *announced = true;
                None
            }
            Some(MasterReply::ComeBackEmpty | MasterReply::Joined(_)) => {
                Some(JoinError::ComeBackEmpty)
            }
            Some(MasterReply::Removed) => Some(JoinError::Removed),
            _ => None,
        }
    }

    /// Whoever shares a group with this node hears of this start, and from then on not of an earlier one. If this is a copy
    /// whose original still runs, that one must not go on committing with one voter while this one elects with another.
    fn greet_partners(&self) {
        for group in self.node.groups() {
            let members = self.node.links().replicas_of(group.replica().group());
            let others = members
                .into_iter()
                .filter(|(_, node)| *node != self.node.identity().node);
            others.for_each(|(_, node)| drop(self.node.links().to(node)));
        }
    }

    /// Each start has a higher boot number: without a mark a later one would pass.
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
