//! Routes a node's unsolicited messages to mounts.
//!
//! Each session's route is the one on which it last sent a request. A closed route is forgotten; a recall then waits
//! for the lease to expire.

use std::sync::Arc;

use parking_lot::Mutex;
use polyfs_collections::SortedMap;
use polyfs_schema::ids::{NodeId, SessionId};

use crate::conn::{Conn, Peer};
use crate::wire::Message;

/// A route to a mount.
#[derive(Clone)]
pub enum Route {
    /// Over a connection.
    Conn(Arc<Conn>),
    /// To a mount in this process, through a callback.
    Local(Arc<dyn Fn(NodeId, Message) + Send + Sync>),
}

/// The routes to all mounts.
#[derive(Default)]
pub struct Sessions(Mutex<SortedMap<SessionId, Route>>);

impl Sessions {
    /// Records the route on which a session sent a request.
    pub fn heard(&self, session: SessionId, route: &Route) {
        if session != SessionId::CLUSTER {
            self.0.lock().insert(session, route.clone());
        }
    }

    /// Forgets the routes over a closed connection. If its peer is a node, that node may have exited, and has lost its
    /// routes to the mounts of this process, which learn it as a change of leaders.
    pub fn closed(&self, conn: &Conn) {
        let mut local = Vec::new();
        self.0.lock().retain(|session, route| match route {
            Route::Conn(of) => of.number() != conn.number(),
            Route::Local(deliver) => {
                local.push((*session, Arc::clone(deliver)));
                true
            }
        });
        if let Peer::Node(peer) = conn.peer() {
            for (session, deliver) in local {
                deliver(peer.node, Message::LeaderChanged { session });
            }
        }
    }

    /// Notifies a mount that this node, `from`, has begun or ceased to lead one of its regions.
    pub fn announce_leader_change(&self, session: SessionId, from: NodeId) {
        self.tell(session, from, Message::LeaderChanged { session });
    }

    /// Whether there is a route to the session's mount.
    #[must_use]
    pub fn reaches(&self, session: SessionId) -> bool {
        self.0.lock().contains_key(&session)
    }

    /// The machine ID of a session's mount, if known. `here` is that of this process.
    #[must_use]
    pub fn machine_of(&self, session: SessionId, here: Option<u128>) -> Option<u128> {
        match self.0.lock().get(&session)? {
            Route::Conn(conn) => conn.path().get()?.machine(),
            Route::Local(_) => here,
        }
    }

    /// Forgets the route to an ended mount in this process.
    pub fn forget(&self, session: SessionId) {
        self.0.lock().remove(&session);
    }

    /// Delivers another node's message to a mount in this process.
    pub fn deliver(&self, session: SessionId, from: NodeId, message: Message) {
        let route = self.0.lock().get(&session).cloned();
        match route {
            Some(Route::Local(deliver)) => deliver(from, message),
            // A message for another process is not forwarded, since it could loop.
            Some(Route::Conn(_)) | None => {
                tracing::info!(%session, "dropped a message for an unknown mount");
            }
        }
    }

    /// Sends a message from this node, `from`, to a mount, if there is a route.
    pub fn tell(&self, session: SessionId, from: NodeId, message: Message) {
        // Delivered without the lock, because a local mount may send a request at once.
        let route = self.0.lock().get(&session).cloned();
        match route {
            // If the connection has closed, the expiry of the lease covers the loss.
            Some(Route::Conn(conn)) => drop(conn.send(&message, vec![]).ok()),
            Some(Route::Local(deliver)) => deliver(from, message),
            None => tracing::info!(%session, "no connection to the mount"),
        }
    }
}
