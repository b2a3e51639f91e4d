//! The three roles in a tunnel: the origin that asks for it, the relay that copies its frames, and the target.
//!
//! Both hops use the direct connections that the processes share anyway, whichever side dialled them.

use std::net::SocketAddr;
use std::pin::pin;
use std::sync::{Arc, Weak};
use std::time::Duration;

use bytes::Bytes;
use futures::future::{Either, select};
use openraft_rt::AsyncRuntime as _;
use polyfs_replication::route::Input;
use polyfs_schema::ids::NodeId;
use polyfs_schema::limits::REQUEST_DEADLINE;
use polyfs_schema::relay::{Endpoint, Routes, TunnelId, TunnelMessage, relayed_principal};
use polyfs_schema::security::Principal;

use super::{Inner, Links};
use crate::conn::{Conn, Incoming, Peer, Tunnel};
use crate::runtime::{Net as _, Runtime};
use crate::wire::Message;

/// More than a jumbo frame, and less than bulk data.
static ECHO: [u8; 10_000] = [0; 10_000];
/// Pads the messages that open a tunnel around a stalled connection. It exceeds an Ethernet frame, and is shorter than
/// [`ECHO`] because a search sends several at once.
const PADDING_BYTES: usize = 2_000;
/// A relay first tests its link with up to so many round trips in this time. At a loss of 15%, 1% of such tests see none.
const LOSS_TEST: (u32, Duration) = (16, Duration::from_millis(40));
/// The size of those echoes. It tells the target that a connection to it has stalled.
const LOSS_TEST_BYTES: usize = 1;
/// The target then tests its own connections, at most this often.
const TESTS_EVERY: Duration = Duration::from_secs(4);

/// A tunnel whose target awaits a handshake.
pub(super) struct Offer {
    pub(super) relay: NodeId,
    pub(super) tunnel: Tunnel,
    /// The target's.
    pub(super) principal: Principal,
}

/// Takes what concerns the links from a connection, and passes the rest to the process's handler.
pub(super) struct Dispatch<R: Runtime> {
    pub(super) links: Weak<Inner<R>>,
    pub(super) handler: Arc<dyn Incoming>,
}

impl<R: Runtime> Incoming for Dispatch<R> {
    fn incoming(&self, from: &Arc<Conn>, message: Message, payload: Bytes) {
        let Message::Tunnel { id, body } = message else {
            return self.handler.incoming(from, message, payload);
        };
        if let Some(inner) = self.links.upgrade() {
            Links { inner }.tunnel_message(from, id, body, payload);
        }
    }

    fn closed(&self, conn: &Arc<Conn>) {
        if let Peer::Node(peer) = conn.peer() {
            Links::drive_weak(&self.links, peer.node);
        }
        self.handler.closed(conn);
    }
}

/// Routes have one hop.
fn may_carry_tunnels(conn: &Conn) -> bool {
    conn.relay().is_none()
}

fn host_of(address: &str) -> Option<&str> {
    let (host, _) = address.rsplit_once(':')?;
    // A dual-stack listener reports IPv4 peers in this form.
    Some(host.trim_matches(['[', ']']).trim_start_matches("::ffff:"))
}

impl<R: Runtime> Links<R> {
    /// How this node is connected to nodes and clients, without the connection `asker`. Never dials.
    #[must_use]
    pub fn routes(&self, with_direct: bool, asker: Option<&Conn>) -> Routes {
        let mut conns = Vec::from_iter(self.inner.mounts.lock().iter().filter_map(Weak::upgrade));
        conns.extend(self.inner.peers.lock().values().filter_map(|it| it.live()));
        conns.retain(|it| it.is_open() && asker.is_none_or(|asker| asker.number() != it.number()));
        let mut routes = Routes::default();
        for conn in conns {
            if let Some(relay) = conn.relay() {
                routes.relayed.insert((self.endpoint_of(&conn), relay));
            } else if with_direct && may_carry_tunnels(&conn) && !conn.is_stalled() {
                routes.direct.insert(self.endpoint_of(&conn));
            }
        }
        // A relayed client's direct connection is only being tested.
        for (peer, _) in &routes.relayed {
            routes.direct.remove(peer);
        }
        routes
    }

    fn endpoint_of(&self, conn: &Conn) -> Endpoint {
        if let Peer::Node(peer) = conn.peer() {
            return Endpoint::Node(peer.node);
        }
        let address = conn.mount_info().get().map_or("", |it| &it.address);
        let host = host_of(address).or(conn.relay().map(|_| address));
        // A client on a local socket has the address of this node.
        let own = || {
            let peers = self.inner.peers.lock();
            host_of(peers.get(&self.me().node)?.address.as_ref()?).map(str::to_owned)
        };
        Endpoint::Client(host.map(str::to_owned).or_else(own).unwrap_or_default())
    }

    fn tunnel_message(&self, from: &Arc<Conn>, id: TunnelId, body: TunnelMessage, payload: Bytes) {
        if !may_carry_tunnels(from) {
            tracing::warn!("unexpected tunnel message; closing the connection");
            return from.close();
        }
        let close = |payload| {
            let body = TunnelMessage::Close;
            let _ = from.send(&Message::Tunnel { id, body }, payload);
        };
        let accept = || self.inner.me.and_then(|_| from.tunnel(id));
        let padding = Bytes::from_static(&ECHO[..payload.len().min(PADDING_BYTES)]);
        match body {
            TunnelMessage::Echo if payload.len() <= ECHO.len() => {
                if payload.len() == LOSS_TEST_BYTES && from.peer() != Peer::Mount {
                    self.test_connections();
                }
                close(vec![payload]);
            }
            TunnelMessage::Open { to } => match accept() {
                Some(tunnel) => {
                    let relayed = self.clone().relay(Arc::clone(from), tunnel, to, padding);
                    self.inner.runtime.spawn(relayed);
                }
                None => close(vec![]),
            },
            TunnelMessage::Incoming { origin, principal } => {
                let mode = self.inner.runtime.net().tls_mode();
                if let Peer::Node(relay) = from.peer()
                    && let Some(principal) = relayed_principal(from.principal(), principal, mode)
                    && let Some(tunnel) = accept()
                {
                    let opened = TunnelMessage::Opened {
                        principal: Principal::Plaintext,
                    };
                    if tunnel.send(opened, padding).is_ok() {
                        self.accept_tunnel(relay.node, tunnel, origin, principal);
                    }
                    return;
                }
                close(vec![]);
            }
            body => from.deliver_to_tunnel(id, body, payload),
        }
    }

    /// The target's part.
    fn accept_tunnel(&self, relay: NodeId, tunnel: Tunnel, origin: Endpoint, principal: Principal) {
        let from = match origin {
            // Others read the host from a socket address.
            Endpoint::Client(host) => host
                .parse()
                .map_or(host, |ip| SocketAddr::new(ip, 0).to_string()),
            Endpoint::Node(node) => {
                // Behind NAT, this node can make the direct connection that the origin could not.
                self.drive(node, Input::WantedDirect);
                let peers = self.inner.peers.lock();
                let address = peers.get(&node).and_then(|peer| peer.address.clone());
                address.unwrap_or_else(|| node.to_string())
            }
        };
        let (links, (sender, receiver)) = (self.clone(), tunnel.into_halves(principal));
        self.inner.runtime.spawn(async move {
            let accepted = links.accept_handshake(sender, receiver, &from, Some(relay));
            // The origin first gives the direct path a chance, and drops most offers.
            let within = links.deadline(links.handshake_timeout() + REQUEST_DEADLINE);
            if let Ok(Err(error)) = R::Async::timeout(within, accepted).await {
                polyfs_log::debug!(from, %relay, %error, "no handshake in a tunnel");
            }
        });
    }

    /// The relay's part. Nothing from the origin is sent anywhere before a member has identified itself as `to`.
    async fn relay(self, from: Arc<Conn>, mut origin: Tunnel, to: NodeId, padding: Bytes) {
        let conn = match select(pin!(self.reach_directly(to)), pin!(origin.next())).await {
            Either::Left((conn, _)) => conn,
            Either::Right(_) => return,
        };
        let Some(conn) = conn else {
            if !self.is_stopped() {
                let _ = origin.send(TunnelMessage::Unreachable, Bytes::new());
            }
            return;
        };
        if !padding.is_empty() {
            // If both nodes dialled at once, the target's heartbeats may use another connection. A distant target gets no echo.
            let conns = (self.inner.peers.lock().get(&to)).map(|it| it.conns.clone());
            let crossed = conns.into_iter().flatten();
            self.send_padding(crossed.filter(|it| it.number() != conn.number()));
            self.await_losses(to, &conn).await;
        }
        let incoming = TunnelMessage::Incoming {
            origin: self.endpoint_of(&from),
            principal: from.principal(),
        };
        let Some(mut target) = self.open_tunnel(&conn, incoming, padding.clone()) else {
            return;
        };
        loop {
            let received = match select(pin!(origin.next()), pin!(target.next())).await {
                Either::Left((received, _)) => Either::Left(received),
                Either::Right((received, _)) => Either::Right(received),
            };
            let sent = match received {
                Either::Left(Some((body @ TunnelMessage::Frame { .. }, payload))) => {
                    target.send(body, payload)
                }
                Either::Right(Some((body @ TunnelMessage::Frame { .. }, payload))) => {
                    origin.send(body, payload)
                }
                Either::Right(Some((TunnelMessage::Opened { .. }, _))) => {
                    let principal = conn.principal();
                    origin.send(TunnelMessage::Opened { principal }, padding.clone())
                }
                Either::Left(_) | Either::Right(_) => return,
            };
            if let Err(error) = sent {
                return tracing::info!(%to, %error, "closing a tunnel");
            }
        }
    }

    /// Sends a large packet to each connected node and back. If this host loses those, all its connections stall, and not only
    /// those to the few relays that were asked. Its heartbeats would otherwise keep its leaders in place.
    fn test_connections(&self) {
        let (now, mut due) = (self.inner.runtime.now().mono, self.inner.tests_due.lock());
        if now < *due {
            return;
        }
        *due = now + TESTS_EVERY;
        drop(due);
        let conns = Vec::from_iter(self.inner.peers.lock().values().map(|it| it.conns.clone()));
        self.send_padding(conns.into_iter().flatten());
    }

    fn send_padding(&self, conns: impl Iterator<Item = Arc<Conn>>) {
        for conn in conns {
            let links = self.clone();
            self.inner.runtime.spawn(async move {
                links.echoes_bytes(&conn, PADDING_BYTES).await;
            });
        }
    }

    /// Delays the offer of a relay whose own link loses packets, such as the node on the origin's machine. The first offer
    /// wins, and a single round trip over such a link usually succeeds.
    async fn await_losses(&self, to: NodeId, conn: &Arc<Conn>) {
        let now = || self.inner.runtime.now().mono;
        let (rounds, span) = LOSS_TEST;
        let end = now() + span;
        for _ in 0..rounds {
            if now() + conn.stats().round_trip >= end
                || !self.echoes_bytes(conn, LOSS_TEST_BYTES).await
            {
                break;
            }
        }
        // A link that is known to be bad may pass that test by chance.
        if (self.inner.peers.lock().get(&to)).is_some_and(|it| it.route.doubts_direct(now())) {
            self.inner.runtime.sleep(span * 4).await;
        }
    }

    /// The origin's part: asks one node to relay.
    pub(super) async fn request_offer(&self, relay: NodeId, to: NodeId) -> Option<Offer> {
        let conn = self.reach_directly(relay).await?;
        // A host that loses large packets must not get one new connection after another. Each would carry heartbeats until it
        // stalled too, and so keep the host's leaders in place.
        let live = self.inner.peers.lock().get(&to)?.live();
        let is_padded = live.is_some();
        let padding = Bytes::from_static(&ECHO[..if is_padded { PADDING_BYTES } else { 0 }]);
        let mut tunnel = self.open_tunnel(&conn, TunnelMessage::Open { to }, padding)?;
        match tunnel.next().await?.0 {
            TunnelMessage::Opened { principal } => {
                let mode = self.inner.runtime.net().tls_mode();
                Some(Offer {
                    relay,
                    tunnel,
                    principal: relayed_principal(conn.principal(), principal, mode)?,
                })
            }
            TunnelMessage::Unreachable => {
                self.drive(to, Input::UnreachableFrom(relay));
                None
            }
            _ => None,
        }
    }

    /// Whether a large packet crosses the connection in both directions.
    pub(super) async fn echoes(&self, conn: &Arc<Conn>) -> bool {
        self.echoes_bytes(conn, ECHO.len()).await
    }

    async fn echoes_bytes(&self, conn: &Arc<Conn>, len: usize) -> bool {
        let echo = Bytes::from_static(&ECHO[..len]);
        let Some(mut tunnel) = self.open_tunnel(conn, TunnelMessage::Echo, echo) else {
            return false;
        };
        let echoed = R::Async::timeout(self.deadline(REQUEST_DEADLINE), tunnel.next()).await;
        matches!(echoed, Ok(Some((_, payload))) if payload.len() == len)
    }

    fn open_tunnel(&self, on: &Arc<Conn>, first: TunnelMessage, payload: Bytes) -> Option<Tunnel> {
        let id = may_carry_tunnels(on).then(|| TunnelId(self.inner.runtime.random()))?;
        let tunnel = on.tunnel(id)?;
        tunnel.send(first, payload).ok()?;
        Some(tunnel)
    }

    /// A direct connection to a known node, dialled if necessary.
    async fn reach_directly(&self, node: NodeId) -> Option<Arc<Conn>> {
        let carrier = || self.inner.peers.lock().get(&node)?.carrier();
        if let Some(conn) = carrier() {
            return Some(conn);
        }
        self.connect(node, Input::WantedDirect).await;
        carrier()
    }
}
