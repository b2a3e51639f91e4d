//! The client of a waypoint.

use std::time::Duration;

use openraft_rt::AsyncRuntime;
use parking_lot::Mutex;
use polyfs_schema::level::Levels;
use polyfs_schema::limits::REQUEST_DEADLINE;
use polyfs_schema::security::{Principal, TlsMode};
use polyfs_schema::waypoint::{Reply, Request};
use thiserror::Error;

use crate::handshake::{self, PeerInfo};
use crate::runtime::{Frame, FrameReceiver, FrameSender, Net, NetError, Runtime, with_handshake};
use crate::wire::{HelloRefusal, Message, WIRE_VERSION};

/// Why a request to a waypoint failed.
#[derive(Debug, Error)]
pub enum AskError {
    /// The waypoint is unreachable, or timed out.
    #[error(transparent)]
    Net(#[from] NetError),
    /// The peer is not a waypoint, or has an incompatible version.
    #[error(transparent)]
    Refused(#[from] HelloRefusal),
}

/// Sends a request to the waypoint at `address`, resolving its name. The timeout is [`REQUEST_DEADLINE`].
///
/// # Errors
/// When the peer is unreachable, times out, or is not a waypoint.
pub async fn ask<R: Runtime>(
    runtime: &R,
    address: &str,
    request: Request,
) -> Result<Reply, AskError> {
    Ok(Client::new(runtime.clone(), address)
        .ask(request)
        .await?
        .reply)
}

/// Whether the waypoint at `address` uses TLS, and whether it has recorded `polyfs secure`.
///
/// # Errors
/// As [`ask`].
pub async fn probe<R: Runtime>(runtime: &R, address: &str) -> Result<Response, AskError> {
    Client::new(runtime.clone(), address)
        .ask(Request::Where)
        .await
}

/// A waypoint's reply, and the state of the connection.
#[derive(Debug)]
pub struct Response {
    /// The reply.
    pub reply: Reply,
    /// The waypoint holds the cluster secret.
    pub uses_tls: bool,
    /// It has recorded `polyfs secure`.
    pub enforces_tls: bool,
}

type Connection<N> = (<N as Net>::Sender, <N as Net>::Receiver);

/// Sends requests to one waypoint, and keeps a TLS connection for the next request.
pub struct Client<R: Runtime> {
    runtime: R,
    address: String,
    idle: Mutex<Option<Connection<R::Net>>>,
}

impl<R: Runtime> Client<R> {
    /// A client of the waypoint at `address`. It connects on the first request.
    pub fn new(runtime: R, address: &str) -> Self {
        Self {
            runtime,
            address: address.to_owned(),
            idle: Mutex::new(None),
        }
    }

    /// Sends one request and waits for its response.
    pub async fn ask(&self, request: Request) -> Result<Response, AskError> {
        self.ask_allowing(request, Duration::ZERO).await
    }

    /// [`Self::ask`] with a timeout that is `extra` longer.
    pub async fn ask_allowing(
        &self,
        request: Request,
        extra: Duration,
    ) -> Result<Response, AskError> {
        let message = Message::Ask {
            version: WIRE_VERSION,
            levels: Levels::BUILD.with_older(),
            request,
        };
        // Waypoints use extensions only for TLS.
        let net = self.runtime.net();
        let extensions = (net.tls_mode() != TlsMode::Off).then(|| PeerInfo::own(net).encode());
        let frame = message.frame(Vec::from_iter(extensions));
        let idle = self.idle.lock().take();
        let asked = async {
            // The waypoint may have closed it. All requests are idempotent.
            if let Some(connection) = idle
                && let Ok(response) = self.exchange(connection, frame.clone()).await
            {
                return Ok(response);
            }
            let connection = self.runtime.net().dial(&self.address).await?;
            self.exchange(connection, frame).await
        };
        let timeout = with_handshake(self.runtime.net(), REQUEST_DEADLINE) + extra;
        let asked = R::Async::timeout(timeout, asked).await;
        asked.unwrap_or_else(|_| Err(NetError::Failed("timed out".into()).into()))
    }

    async fn exchange(
        &self,
        (mut sender, mut receiver): Connection<R::Net>,
        request: Frame,
    ) -> Result<Response, AskError> {
        sender.send(vec![request]).await?;
        let (reply, info) = match Message::of(receiver.receive().await?) {
            Ok((Message::Told(told), payload)) => (told?, PeerInfo::decode(&payload)?),
            Ok((Message::Welcome(Err(refusal)), _)) => return Err(refusal.into()),
            Ok(_) | Err(_) => return Err(NetError::Garbage("invalid waypoint response").into()),
        };
        let principal = receiver.principal();
        handshake::adopt(&self.runtime, principal, info.as_ref()).await;
        let uses_tls = principal == Principal::Cluster;
        if uses_tls {
            *self.idle.lock() = Some((sender, receiver));
        }
        Ok(Response {
            reply,
            uses_tls,
            enforces_tls: uses_tls && info.is_some_and(|info| info.enforces_tls),
        })
    }
}
