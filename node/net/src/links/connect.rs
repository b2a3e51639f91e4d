//! Makes connections: dialling, accepting, and the handshake, which is the same in a tunnel.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use futures::future::abortable;
use openraft_rt::AsyncRuntime;
use polyfs_replication::route::Input;
use polyfs_schema::codec;
use polyfs_schema::handshake::MountInfo;
use polyfs_schema::ids::{ClusterId, NodeId};
use polyfs_schema::level::{Levels, UnknownLevel};
use polyfs_schema::limits::{HANDSHAKE_BYTES_MAX, HANDSHAKES_MAX};
use polyfs_schema::security::{Principal, TlsMode};

use super::Links;
use super::relay::Dispatch;
use crate::conn::{Conn, Negotiated, Peer};
use crate::handshake::{self, PeerInfo};
use crate::runtime::{
    Frame, FrameReceiver, FrameSender, Listener, Net, NetError, Runtime, with_handshake,
};
use crate::wire::{Dialler, Hello, HelloRefusal, Message, NodeIdentity, WIRE_VERSION};

/// The timeout of a handshake.
const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(2);
/// The pause after the listener has failed.
const ACCEPT_PAUSE: Duration = Duration::from_secs(1);

/// Held by the accepting task. The handler owns the links, so this breaks the cycle if the executor drops the task of
/// links that were never stopped.
struct ReleaseHandler<R: Runtime>(Links<R>);

impl<R: Runtime> Drop for ReleaseHandler<R> {
    fn drop(&mut self) {
        self.0.release_handler();
    }
}

impl<R: Runtime> Links<R> {
    pub(super) fn handshake_timeout(&self) -> Duration {
        with_handshake(self.inner.runtime.net(), HANDSHAKE_TIMEOUT)
    }

    /// Records a new connection's machine, and whether `polyfs secure` would close it.
    fn track(&self, conn: &Arc<Conn>, address: &str, info: Option<PeerInfo>) {
        let machine = info.as_ref().and_then(|info| info.machine);
        let path = || self.inner.uplink.path_to(conn.peer(), address, machine);
        conn.path().get_or_init(path);
        if let Peer::Node(peer) = conn.peer() {
            self.link(&mut self.inner.peers.lock(), peer.node).machine = machine;
        }
        let is_migrating = self.inner.runtime.net().tls_mode() == TlsMode::Optional;
        if is_migrating && conn.principal() == Principal::Plaintext {
            let host = info.and_then(|info| info.host);
            self.inner.plaintext.add(conn, address, host.as_deref());
        }
    }

    /// Dials an address whose node is unknown, and records the node that responds.
    ///
    /// # Errors
    /// When no node responds in time, or the node belongs to another cluster.
    pub async fn introduce(&self, address: &str) -> Result<NodeId, NetError> {
        let handshake_result =
            R::Async::timeout(self.handshake_timeout(), self.dial_handshake(address, None)).await;
        let node = handshake_result.unwrap_or(Err(timed_out()))?;
        self.set_address(node, address);
        Ok(node)
    }

    pub(super) async fn dial_handshake(
        &self,
        address: &str,
        expects: Option<NodeId>,
    ) -> Result<NodeId, NetError> {
        let halves = self.inner.runtime.net().dial(address).await?;
        self.send_hello(halves, address, expects, None).await
    }

    /// The connecting side's handshake.
    pub(super) async fn send_hello(
        &self,
        (mut sender, mut receiver): (impl FrameSender, impl FrameReceiver),
        address: &str,
        expects: Option<NodeId>,
        relay: Option<NodeId>,
    ) -> Result<NodeId, NetError> {
        let hello = Hello {
            version: WIRE_VERSION,
            cluster: self.inner.cluster,
            expects,
            from: self.inner.me.map_or(Dialler::Mount, Dialler::Node),
            levels: self.gate().known(),
            level: self.gate().level(),
        };
        let sent = self.inner.runtime.now().mono;
        let (identity, info) =
            exchange(self.inner.runtime.net(), &mut sender, &mut receiver, hello).await?;
        let negotiated = Negotiated {
            round_trip: Some(self.inner.runtime.now().mono.since(sent)),
            relay,
        };
        if let Err(HelloRefusal::Cluster(other)) = identity {
            self.fence_if_superseded(other);
        }
        if let Err(HelloRefusal::Copy(by)) = identity {
            tracing::warn!(node = %by, "peer refused this node: its ID is in use by a later start of the same store; if the data directory was copied, stop one of the two");
            self.inner.highest_met.fetch_max(by.0, Ordering::AcqRel);
        }
        if let Err(
            HelloRefusal::Level(UnknownLevel::Older(level, _))
            | HelloRefusal::Apart(Levels { newest: level, .. }, _),
        ) = identity
        {
            self.gate().note_node_at(level);
        }
        if let Err(HelloRefusal::Level(UnknownLevel::Newer(level, _))) = identity {
            self.gate()
                .check(level)
                .map_err(|unknown| refused(unknown.into()))?;
        }
        let identity = identity.map_err(refused)?;
        if expects.is_some_and(|node| identity.node != node)
            || identity.cluster != self.inner.cluster
        {
            return Err(refused(HelloRefusal::OtherNode(identity.node)));
        }
        self.admit(identity).map_err(refused)?;
        handshake::adopt(&self.inner.runtime, receiver.principal(), info.as_ref()).await;
        if let Some(conn) = self.begin((sender, receiver), Peer::Node(identity), negotiated) {
            self.track(&conn, address, info);
        }
        Ok(identity.node)
    }

    /// Accepts connections until the links are stopped.
    pub fn serve(&self, mut listener: <R::Net as Net>::Listener) {
        let guard = ReleaseHandler(self.clone());
        let (accepting, handle) = abortable(async move {
            let links = &guard.0;
            let waiting = Arc::new(());
            while !links.is_stopped() {
                match listener.accept().await {
                    Ok(_) if Arc::strong_count(&waiting) > HANDSHAKES_MAX => {
                        tracing::warn!("too many pending handshakes; closing a connection");
                    }
                    Ok((sender, receiver, from)) => {
                        let (links, waiting) = (links.clone(), Arc::clone(&waiting));
                        let runtime = links.inner.runtime.clone();
                        runtime.spawn(async move {
                            let handshake_result =
                                links.accept_handshake(sender, receiver, &from, None);
                            match R::Async::timeout(links.handshake_timeout(), handshake_result)
                                .await
                            {
                                Ok(Ok(())) => {}
                                Ok(Err(error)) => {
                                    handshake::warn_if_denied(&from, &error);
                                    tracing::info!(from, %error, "handshake failed");
                                }
                                Err(_) => tracing::info!(from, "handshake timed out"),
                            }
                            drop(waiting);
                        });
                    }
                    Err(error) => {
                        tracing::warn!(%error, "cannot accept connections");
                        links.inner.runtime.sleep(ACCEPT_PAUSE).await;
                    }
                }
            }
        });
        self.inner.listeners.lock().push(handle);
        self.inner
            .runtime
            .spawn(async move { accepting.await.unwrap_or_default() });
    }

    pub(super) async fn accept_handshake(
        &self,
        mut sender: impl FrameSender,
        mut receiver: impl FrameReceiver,
        from: &str,
        relay: Option<NodeId>,
    ) -> Result<(), NetError> {
        receiver.expect_small(HANDSHAKE_BYTES_MAX);
        let (hello, info) = match Message::of(receiver.receive().await?) {
            Ok((Message::Hello(hello), payload)) => (hello, PeerInfo::decode(&payload)?),
            Ok((Message::Ask { .. }, _)) => {
                let told = Message::Told(Err(HelloRefusal::IsNode));
                return sender.send(vec![told.frame(vec![])]).await;
            }
            Ok(_) | Err(_) => return Err(NetError::Garbage("expected a handshake")),
        };
        let principal = receiver.principal();
        if matches!(principal, Principal::Token(_)) && hello.from != Dialler::Mount {
            return Err(NetError::Denied("a token cannot act as a node"));
        }
        let verdict = self.check_hello(&hello);
        let welcome = Message::Welcome(verdict.clone().map(|_| self.me()));
        let negotiated = Negotiated {
            round_trip: None,
            relay,
        };
        let level = (verdict.is_ok()).then(|| hello.levels.newest.min(self.gate().known().newest));
        let mut payload = Vec::from_iter(level.map(|level| codec::encode(&level).into()));
        if level.is_some() && info.is_some() {
            handshake::adopt(&self.inner.runtime, principal, info.as_ref()).await;
            payload.push(PeerInfo::own(self.inner.runtime.net()).encode());
        }
        sender.send(vec![welcome.frame(payload)]).await?;
        match verdict {
            Ok(peer) => {
                if let Some(conn) = self.begin((sender, receiver), peer, negotiated) {
                    let (newest, address) = (hello.levels.newest, from.to_owned());
                    conn.mount_info()
                        .get_or_init(|| MountInfo { newest, address });
                    self.gate().watch(&conn, hello.levels);
                    self.track(&conn, from, info);
                }
            }
            // The peer receives our version, and the log shows the peer's.
            Err(HelloRefusal::Version(_)) => {
                let theirs = HelloRefusal::Version(hello.version);
                return Err(NetError::Failed(theirs.to_string()));
            }
            Err(refusal) => return Err(NetError::Failed(refusal.to_string())),
        }
        Ok(())
    }

    fn check_hello(&self, hello: &Hello) -> Result<Peer, HelloRefusal> {
        let me = self.me();
        // An old peer first asks for the cluster's ID, and then learns from the gate why it is refused.
        let known = self.gate().known().with_older();
        HelloRefusal::check(known, hello.version, hello.levels)?;
        if hello.cluster != me.cluster {
            return Err(HelloRefusal::Cluster(me.cluster));
        }
        if hello.expects.is_some_and(|expected| expected != me.node) {
            return Err(HelloRefusal::OtherNode(me.node));
        }
        self.gate().admit(hello)?;
        match hello.from {
            Dialler::Mount => Ok(Peer::Mount),
            Dialler::Node(identity) if identity.node == me.node => Err(HelloRefusal::Myself),
            Dialler::Node(identity) => {
                self.admit(identity)?;
                // The peer's level may be outdated, so only a level above those known here is conclusive.
                if let Some(level) = hello
                    .level
                    .filter(|level| *level > self.gate().known().newest)
                {
                    self.gate().check(level)?;
                }
                Ok(Peer::Node(identity))
            }
        }
    }

    /// P1: a node ID belongs to one store, whose boot number never decreases.
    fn admit(&self, identity: NodeIdentity) -> Result<(), HelloRefusal> {
        let mut peers = self.inner.peers.lock();
        let peer = self.link(&mut peers, identity.node);
        let copy = peer
            .identity
            .is_some_and(|known| known.store != identity.store || known.boot.0 > identity.boot.0);
        if copy {
            return Err(HelloRefusal::Copy(self.me().node));
        }
        peer.identity = Some(identity);
        let met = identity.node.0;
        self.inner.highest_met.fetch_max(met, Ordering::AcqRel);
        Ok(())
    }

    fn begin(
        &self,
        halves: (impl FrameSender, impl FrameReceiver),
        peer: Peer,
        negotiated: Negotiated,
    ) -> Option<Arc<Conn>> {
        let incoming = Arc::new(Dispatch {
            links: Arc::downgrade(&self.inner),
            handler: self.inner.incoming.lock().clone()?,
        });
        if self.is_stopped() {
            return None;
        }
        let number = self.inner.next_number.fetch_add(1, Ordering::Relaxed);
        let conn = Conn::start(
            &self.inner.runtime,
            halves,
            peer,
            number,
            incoming,
            negotiated,
        );
        let Peer::Node(identity) = peer else {
            let mut mounts = self.inner.mounts.lock();
            mounts.retain(|conn| conn.strong_count() > 0);
            mounts.push(Arc::downgrade(&conn));
            return Some(conn);
        };
        let (inner, node) = (Arc::downgrade(&self.inner), identity.node);
        conn.on_stall(Box::new(move || Self::drive_weak(&inner, node)));
        let replaced = (self.link(&mut self.inner.peers.lock(), node)).add(Arc::clone(&conn));
        self.drive(node, Input::Changed);
        // Closed after the lock is released: pending requests fail at once, and their callers may redial.
        for old in replaced {
            old.close();
        }
        Some(conn)
    }
}

/// Requests the cluster ID of the node at `address`.
///
/// # Errors
/// When no node responds in time.
pub async fn cluster_at<R: Runtime>(runtime: &R, address: &str) -> Result<ClusterId, NetError> {
    let asked = async {
        let (mut sender, mut receiver) = runtime.net().dial(address).await?;
        let hello = Hello {
            version: WIRE_VERSION,
            // No cluster has this ID, so the refusal names the node's cluster.
            cluster: ClusterId::default(),
            expects: None,
            from: Dialler::Mount,
            // An old node must name its cluster too.
            levels: Levels::BUILD.with_older(),
            level: None,
        };
        match exchange(runtime.net(), &mut sender, &mut receiver, hello)
            .await?
            .0
        {
            Ok(NodeIdentity { cluster, .. }) | Err(HelloRefusal::Cluster(cluster)) => Ok(cluster),
            Err(refusal) => Err(refused(refusal)),
        }
    };
    let asked = R::Async::timeout(with_handshake(runtime.net(), HANDSHAKE_TIMEOUT), asked).await;
    asked.unwrap_or(Err(timed_out()))
}

pub(super) fn timed_out() -> NetError {
    NetError::Failed("handshake timed out".into())
}

fn refused(refusal: HelloRefusal) -> NetError {
    NetError::Failed(refusal.to_string())
}

/// The response to a `Hello`, and the extensions.
type Welcome = (Result<NodeIdentity, HelloRefusal>, Option<PeerInfo>);

async fn exchange(
    net: &impl Net,
    sender: &mut impl FrameSender,
    receiver: &mut impl FrameReceiver,
    hello: Hello,
) -> Result<Welcome, NetError> {
    sender
        .send(vec![
            Message::Hello(hello).frame(vec![PeerInfo::own(net).encode()]),
        ])
        .await?;
    let frame: Frame = receiver.receive().await?;
    match Message::of(frame) {
        Ok((Message::Welcome(welcome), payload)) => {
            Ok((welcome, PeerInfo::decode_welcome(&payload)?))
        }
        _ => Err(NetError::Garbage("expected a handshake")),
    }
}
