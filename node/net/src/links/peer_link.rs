//! The connections to one node, and the state of dialling it.

use std::sync::Arc;

use futures::channel::oneshot;
use polyfs_schema::time::Instant;

use crate::conn::{Conn, Peer};
use crate::wire::NodeIdentity;

#[derive(Default)]
pub(super) struct PeerLink {
    pub(super) address: Option<String>,
    pub(super) identity: Option<NodeIdentity>,
    /// The machine ID in its last handshake.
    pub(super) machine: Option<u128>,
    /// If both sides dialled at once, both connections stay open and this side uses its first.
    pub(super) conns: Vec<Arc<Conn>>,
    pub(super) dialling: bool,
    pub(super) failures: u32,
    /// A dial has failed since the last connection was made.
    pub(super) redial_failed: bool,
    pub(super) not_before: Instant,
    pub(super) waiting: Vec<oneshot::Sender<()>>,
}

impl PeerLink {
    pub(super) fn live(&self) -> Option<Arc<Conn>> {
        self.conns.iter().find(|conn| conn.is_open()).cloned()
    }

    /// Registers a waiter for the running dial. Without one, nothing would ever remove the waiter.
    pub(super) fn wait_for_dial(&mut self) -> Option<oneshot::Receiver<()>> {
        self.dialling.then(|| {
            let (sender, receiver) = oneshot::channel();
            self.waiting.push(sender);
            receiver
        })
    }

    /// Adds a connection, and returns those to earlier starts of the peer (P1), possibly including the new one.
    pub(super) fn add(&mut self, conn: Arc<Conn>) -> Vec<Arc<Conn>> {
        self.conns.retain(|conn| conn.is_open());
        self.conns.push(conn);
        self.redial_failed = false;
        let latest = self.identity.map(Peer::Node);
        let is_stale = |conn: &mut Arc<Conn>| Some(conn.peer()) != latest;
        self.conns.extract_if(.., is_stale).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_running_dial_has_waiters() {
        let mut peer = PeerLink::default();
        assert!(peer.wait_for_dial().is_none() && peer.waiting.is_empty());
        peer.dialling = true;
        assert!(peer.wait_for_dial().is_some());
        assert_eq!(peer.waiting.len(), 1);
    }
}
