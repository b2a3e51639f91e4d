//! The tunnels that a connection carries, and a tunnel as the transport of another connection.
//!
//! Nothing here waits for the network: the relayed connection's own window limits the bytes in a tunnel.

use std::sync::Arc;

use bytes::Bytes;
use futures::StreamExt as _;
use futures::channel::mpsc;
use parking_lot::Mutex;
use polyfs_collections::SortedMap;
use polyfs_schema::limits::FRAME_PAYLOAD_BYTES_MAX;
use polyfs_schema::relay::{TunnelId, TunnelMessage};
use polyfs_schema::security::Principal;

use super::fragment::frame_bytes;
use super::{Conn, Peer};
use crate::runtime::{Frame, FrameReceiver, FrameSender, NetError};
use crate::wire::Message;

/// The most tunnels on the connection of a mount, which needs one for each node at most.
const MOUNT_TUNNELS_MAX: usize = 2048;

type Received = (TunnelMessage, Bytes);

/// The open tunnels of a connection.
#[derive(Default)]
pub(super) struct Tunnels(Mutex<SortedMap<TunnelId, mpsc::UnboundedSender<Received>>>);

impl Tunnels {
    pub(super) fn close_all(&self) {
        drop(std::mem::take(&mut *self.0.lock()));
    }
}

impl Conn {
    /// Registers this side's end of a tunnel. `None` if the connection is closed or full, or the ID is in use.
    pub(crate) fn tunnel(self: &Arc<Self>, id: TunnelId) -> Option<Tunnel> {
        let mut tunnels = self.tunnels.0.lock();
        let is_full = self.peer == Peer::Mount && tunnels.len() >= MOUNT_TUNNELS_MAX;
        if !self.is_open() || is_full || tunnels.contains_key(&id) {
            return None;
        }
        let (sender, inbox) = mpsc::unbounded();
        tunnels.insert(id, sender);
        let conn = Arc::clone(self);
        let end = Arc::new(End { conn, id });
        Some(Tunnel { end, inbox })
    }

    /// Passes a message to its tunnel, unless that was closed.
    pub(crate) fn deliver_to_tunnel(&self, id: TunnelId, body: TunnelMessage, payload: Bytes) {
        let mut tunnels = self.tunnels.0.lock();
        let is_last = matches!(body, TunnelMessage::Close | TunnelMessage::Unreachable);
        if let Some(inbox) = tunnels.get(&id) {
            let _ = inbox.unbounded_send((body, payload));
        }
        if is_last {
            tunnels.remove(&id);
        }
    }

    /// Whether a relayed connection depends on this one.
    #[must_use]
    pub fn carries_tunnels(&self) -> bool {
        !self.tunnels.0.lock().is_empty()
    }
}

/// Closes the tunnel when it is dropped.
struct End {
    conn: Arc<Conn>,
    id: TunnelId,
}

impl End {
    fn send(&self, body: TunnelMessage, payload: Vec<Bytes>) -> Result<(), NetError> {
        let sent = self
            .conn
            .send(&Message::Tunnel { id: self.id, body }, payload);
        sent.map_err(|refused| NetError::Failed(format!("cannot relay: {refused}")))
    }
}

impl Drop for End {
    fn drop(&mut self) {
        let inbox = self.conn.tunnels.0.lock().remove(&self.id);
        if inbox.is_some() {
            // This fails only on a closed connection, which has no tunnels.
            let _ = self.send(TunnelMessage::Close, vec![]);
        }
    }
}

/// One end of one hop.
pub(crate) struct Tunnel {
    end: Arc<End>,
    inbox: mpsc::UnboundedReceiver<Received>,
}

impl Tunnel {
    /// Queues a message. After an error the tunnel must be dropped.
    pub(crate) fn send(&self, body: TunnelMessage, payload: Bytes) -> Result<(), NetError> {
        let payload = Vec::from_iter((!payload.is_empty()).then_some(payload));
        self.end.send(body, payload)
    }

    /// The next message; `None` once the tunnel or its connection has closed. Cancel-safe.
    pub(crate) async fn next(&mut self) -> Option<Received> {
        self.inbox.next().await
    }

    /// The transport of a connection whose far end has proved `principal`.
    pub(crate) fn into_halves(self, principal: Principal) -> (TunnelSender, TunnelReceiver) {
        let sender = TunnelSender(Arc::clone(&self.end));
        let tunnel = self;
        (sender, TunnelReceiver { tunnel, principal })
    }
}

pub(crate) struct TunnelSender(Arc<End>);

impl FrameSender for TunnelSender {
    async fn send(&mut self, frames: Vec<Frame>) -> Result<(), NetError> {
        for frame in frames {
            // The next hop would close the connection that carries the tunnel.
            if frame_bytes(&frame) > FRAME_PAYLOAD_BYTES_MAX {
                return Err(NetError::Failed("the frame is too long to relay".into()));
            }
            let header_bytes = u32::try_from(frame.header.len()).expect("checked above");
            let payload = [frame.header].into_iter().chain(frame.payload).collect();
            self.0
                .send(TunnelMessage::Frame { header_bytes }, payload)?;
        }
        Ok(())
    }
}

pub(crate) struct TunnelReceiver {
    tunnel: Tunnel,
    principal: Principal,
}

impl FrameReceiver for TunnelReceiver {
    async fn receive(&mut self) -> Result<Frame, NetError> {
        match self.tunnel.next().await {
            Some((TunnelMessage::Frame { header_bytes }, mut bytes))
                if header_bytes as usize <= bytes.len() =>
            {
                Ok(Frame {
                    header: bytes.split_to(header_bytes as usize),
                    payload: Vec::from_iter((!bytes.is_empty()).then_some(bytes)),
                })
            }
            Some((TunnelMessage::Close, _)) | None => Err(NetError::Closed),
            Some(_) => Err(NetError::Garbage("unexpected message in a tunnel")),
        }
    }

    fn principal(&self) -> Principal {
        self.principal
    }
}
