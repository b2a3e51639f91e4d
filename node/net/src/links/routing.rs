//! Drives each peer's [`Route`](polyfs_replication::route::Route): dials, searches for relays, and tests of the direct path.

use std::sync::{Arc, Weak};

use futures::StreamExt as _;
use futures::stream::FuturesUnordered;
use openraft_rt::AsyncRuntime as _;
use polyfs_replication::route::{Action, Input, choose_relays};
use polyfs_schema::ids::NodeId;
use polyfs_schema::limits::REQUEST_DEADLINE;
use polyfs_schema::time::Instant;

use super::connect::timed_out;
use super::relay::Offer;
use super::{Inner, Links};
use crate::handshake;
use crate::runtime::{NetError, Runtime};

impl<R: Runtime> Links<R> {
    /// Passes an event to the route of a known node, and performs its actions. The caller must not hold the peers' lock.
    pub(super) fn drive(&self, node: NodeId, input: Input) {
        (self.inner.drive)(self, node, input);
    }

    /// Reports a change, if the links still exist.
    pub(super) fn drive_weak(inner: &Weak<Inner<R>>, node: NodeId) {
        if let Some(inner) = inner.upgrade() {
            Self { inner }.drive(node, Input::Changed);
        }
    }

    /// Sends `input`, and waits up to [`REQUEST_DEADLINE`] while a connection is being made.
    pub(super) async fn connect(&self, node: NodeId, input: Input) {
        self.drive(node, input);
        let waiting = (self.inner.peers.lock().get_mut(&node)).and_then(|peer| peer.wait());
        if let Some(waiting) = waiting {
            let _ = R::Async::timeout(self.deadline(REQUEST_DEADLINE), waiting).await;
        }
    }

    pub(super) fn drive_route(&self, node: NodeId, input: Input) {
        let now = self.inner.runtime.now().mono;
        let mut peers = self.inner.peers.lock();
        let Some(peer) = peers.get_mut(&node).filter(|_| !self.is_me(node)) else {
            return;
        };
        if self.is_stopped() {
            return peer.waiting.clear();
        }
        let (actions, timer) = peer.handle_input(now, input);
        drop(peers);
        for action in actions {
            self.perform(node, action);
        }
        if let Some(at) = timer {
            self.set_timer(node, at);
        }
    }

    fn set_timer(&self, node: NodeId, at: Instant) {
        let (inner, runtime) = (Arc::downgrade(&self.inner), self.inner.runtime.clone());
        self.inner.runtime.spawn(async move {
            runtime.sleep(at.since(runtime.now().mono)).await;
            let Some(inner) = inner.upgrade() else { return };
            if let Some(peer) = inner.peers.lock().get_mut(&node) {
                peer.timer.take_if(|timer| *timer == at);
            }
            Self { inner }.drive(node, Input::Changed);
        });
    }

    fn perform(&self, node: NodeId, action: Action) {
        let (links, runtime) = (self.clone(), &self.inner.runtime);
        match action {
            Action::Dial => runtime.spawn(links.dial(node)),
            Action::Search { round } => runtime.spawn(links.search(node, round)),
            Action::TakeOffer => runtime.spawn(links.take_offer(node)),
            Action::DropOffer => drop(self.remove_offer(node)),
            Action::Probe => runtime.spawn(links.probe(node)),
            Action::CloseDirect | Action::CloseRelayed => {
                let is_relayed = action == Action::CloseRelayed;
                if is_relayed {
                    tracing::info!(%node, "direct connection works again; leaving the relay");
                }
                let conns = self
                    .inner
                    .peers
                    .lock()
                    .get(&node)
                    .map(|it| it.conns.clone());
                for conn in conns.into_iter().flatten() {
                    if conn.relay().is_some() == is_relayed {
                        conn.close();
                    }
                }
            }
        }
    }

    async fn dial(self, node: NodeId) {
        let address = (self.inner.peers.lock().get(&node)).and_then(|peer| peer.address.clone());
        let Some(address) = address else {
            return self.drive(node, Input::DialFailed { is_denied: false });
        };
        let within = self.deadline(self.handshake_timeout());
        let dialled = R::Async::timeout(within, self.dial_handshake(&address, Some(node))).await;
        let input = match dialled.unwrap_or_else(|_| Err(timed_out())) {
            Ok(_) => Input::Dialled,
            Err(error) => {
                handshake::warn_if_denied(&address, &error);
                tracing::info!(%node, address, %error, "could not connect");
                let is_denied = matches!(error, NetError::Denied(_));
                Input::DialFailed { is_denied }
            }
        };
        self.drive(node, input);
    }

    fn relays_to_ask(&self, node: NodeId, round: u32) -> Vec<NodeId> {
        let (mut connected, mut others) = (Vec::new(), Vec::new());
        let peers = self.inner.peers.lock();
        let late = peers.get(&node).and_then(|peer| peer.route.late_relay());
        let may_relay = |id: &NodeId| *id != node && Some(*id) != late;
        for (id, peer) in peers.iter() {
            match peer.carrier() {
                _ if !may_relay(id) || self.is_me(*id) => {}
                Some(conn) if !conn.is_stalled() => {
                    connected.push(*id);
                }
                None if peer.address.is_some() && peer.live().is_none() => others.push(*id),
                Some(_) | None => {}
            }
        }
        let own = peers.get(&node).and_then(|peer| peer.route.relay());
        let in_use = || peers.values().find_map(|peer| peer.live()?.relay());
        let proven = own.or_else(in_use).filter(may_relay);
        let salt = self.inner.salt.get_or_init(|| self.inner.runtime.random());
        let salt = u32::try_from(salt.wrapping_add(node.0) % (1 << 32)).expect("32 bits");
        choose_relays(round, salt, proven, &connected, &others)
    }

    async fn search(self, node: NodeId, round: u32) {
        let mut requests = FuturesUnordered::new();
        for relay in self.relays_to_ask(node, round) {
            requests.push(self.request_offer(relay, node));
        }
        let first = async move {
            loop {
                if let Some(offer) = requests.next().await? {
                    return Some(offer);
                }
            }
        };
        let offer = R::Async::timeout(self.deadline(REQUEST_DEADLINE), first).await;
        let offer = offer.ok().flatten();
        let has_offer = offer.is_some();
        if let Some(peer) = self.inner.peers.lock().get_mut(&node) {
            peer.offer = offer;
        }
        self.drive(node, Input::Searched { has_offer });
    }

    fn remove_offer(&self, node: NodeId) -> Option<Offer> {
        self.inner.peers.lock().get_mut(&node)?.offer.take()
    }

    async fn take_offer(self, node: NodeId) {
        if let Some(offer) = self.remove_offer(node) {
            let (relay, halves) = (offer.relay, offer.tunnel.into_halves(offer.principal));
            let address = (self.inner.peers.lock().get(&node)).and_then(|it| it.address.clone());
            let address = address.unwrap_or_default();
            let greeted = self.send_hello(halves, &address, Some(node), Some(relay));
            let greeted = R::Async::timeout(self.deadline(REQUEST_DEADLINE), greeted).await;
            match greeted.unwrap_or_else(|_| Err(timed_out())) {
                Ok(_) => tracing::info!(%node, %relay, "no direct connection; using a relay"),
                Err(error) => tracing::info!(%node, %relay, %error, "could not connect"),
            }
        }
        self.drive(node, Input::OfferTaken);
    }

    async fn probe(self, node: NodeId) {
        let direct = (self.inner.peers.lock().get(&node)).and_then(|peer| peer.direct().cloned());
        // The echo is judged against the relayed connection at the same moment.
        if let Some(relayed) = self.live(node) {
            relayed.ping();
        }
        let has_passed = match direct {
            Some(conn) => self.echoes(&conn).await,
            None => false,
        };
        self.drive(node, Input::Probed { has_passed });
    }
}
