//! The connections to one node, and the state of its route.

use std::sync::Arc;
use std::time::Duration;

use futures::channel::oneshot;
use polyfs_replication::route::{Action, Input, Paths, Route};
use polyfs_schema::time::Instant;

use super::relay::Offer;
use crate::conn::{Conn, Peer};
use crate::wire::NodeIdentity;

/// Relayed connections that begin within this time were made by both sides at once. Each would close the other's.
const CROSSING: Duration = Duration::from_secs(1);

pub(super) struct PeerLink {
    pub(super) address: Option<String>,
    pub(super) identity: Option<NodeIdentity>,
    /// The machine ID in its last handshake.
    pub(super) machine: Option<u128>,
    /// If both sides connected at once, both connections stay open and this side uses its first.
    pub(super) conns: Vec<Arc<Conn>>,
    pub(super) route: Route,
    pub(super) offer: Option<Offer>,
    /// The earliest timer that is running for the route.
    pub(super) timer: Option<Instant>,
    /// Dropping a sender wakes its caller.
    pub(super) waiting: Vec<oneshot::Sender<()>>,
}

impl PeerLink {
    /// `is_node` describes this process.
    pub(super) fn new(is_node: bool) -> Self {
        Self {
            address: None,
            identity: None,
            machine: None,
            conns: Vec::new(),
            route: Route::new(is_node),
            offer: None,
            timer: None,
            waiting: Vec::new(),
        }
    }

    fn first_open(&self, is_relayed: bool) -> Option<&Arc<Conn>> {
        let mut conns = self.conns.iter();
        conns.find(|conn| conn.relay().is_some() == is_relayed && conn.is_open())
    }

    pub(super) fn direct(&self) -> Option<&Arc<Conn>> {
        self.first_open(false)
    }

    /// The connection in use. Beside a relayed one, a direct one is only being tested.
    pub(super) fn live(&self) -> Option<Arc<Conn>> {
        self.first_open(true).or_else(|| self.direct()).cloned()
    }

    /// The connection for the tunnels of other pairs.
    pub(super) fn carrier(&self) -> Option<Arc<Conn>> {
        let direct = self.direct().filter(|_| self.route.trusts_direct());
        direct.cloned()
    }

    /// Returns the route's actions, and the time of a timer that the caller must start.
    pub(super) fn handle_input(
        &mut self,
        now: Instant,
        input: Input,
    ) -> (Vec<Action>, Option<Instant>) {
        if self.address.is_none() && matches!(input, Input::Wanted | Input::WantedDirect) {
            return (Vec::new(), None);
        }
        let live = self.live();
        let paths = Paths {
            has_direct: self.direct().is_some(),
            relay: live.as_ref().and_then(|conn| conn.relay()),
            is_stalled: live.as_ref().is_some_and(|conn| conn.is_stalled()),
            is_losing_packets: live.as_ref().is_some_and(|conn| conn.is_losing_packets()),
            latency: live.as_ref().map(|it| it.latency()).unwrap_or_default(),
        };
        let actions = self.route.handle_input(now, paths, input);
        if live.is_some() || !self.route.is_connecting() {
            self.waiting.clear();
        }
        let is_earlier = |at: &Instant| self.timer.is_none_or(|timer| *at < timer);
        let timer = self.route.poll_timeout().filter(is_earlier);
        self.timer = timer.or(self.timer);
        (actions, timer)
    }

    /// Registers a waiter while a connection is being made. Otherwise nothing would ever remove it.
    pub(super) fn wait(&mut self) -> Option<oneshot::Receiver<()>> {
        (self.route.is_connecting() && self.live().is_none()).then(|| {
            let (sender, receiver) = oneshot::channel();
            self.waiting.push(sender);
            receiver
        })
    }

    /// Adds a connection, and returns those to close: all to earlier starts of the peer (P1), possibly including the new one,
    /// and those that a relayed one replaces. A recall could overtake its grant if a mount used two.
    pub(super) fn add(&mut self, new: Arc<Conn>) -> Vec<Arc<Conn>> {
        let latest = self.identity.map(Peer::Node);
        let replaces = new.relay().is_some() && Some(new.peer()) == latest;
        let is_replaced = |old: &mut Arc<Conn>| {
            replaces && (old.relay().is_none() || old.age() >= CROSSING || old.is_stalled())
        };
        self.conns.retain(|conn| conn.is_open());
        let mut closed = Vec::from_iter(self.conns.extract_if(.., is_replaced));
        self.conns.push(new);
        closed.extend(self.conns.extract_if(.., |it| Some(it.peer()) != latest));
        closed
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_running_dial_has_waiters() {
        let (mut peer, now) = (PeerLink::new(false), Instant(0));
        assert!(peer.wait().is_none() && peer.waiting.is_empty());
        peer.address = Some("node:1".into());
        assert_eq!(peer.handle_input(now, Input::Wanted).0, [Action::Dial]);
        assert!(peer.wait().is_some());
        assert_eq!(peer.waiting.len(), 1);
        peer.handle_input(now, Input::DialFailed { is_denied: true });
        assert!(peer.waiting.is_empty());
    }
}
