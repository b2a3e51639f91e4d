//! Routes a node's unsolicited messages to mounts.
//!
//! Each session's route is the one on which it last sent a request. A closed route is forgotten; a recall then waits
//! for the lease to expire.

use std::sync::Arc;

use parking_lot::Mutex;
use polyfs_collections::SortedMap;
use polyfs_schema::ids::{NodeId, SessionId};

use crate::conn::Conn;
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

    /// Forgets the routes over a closed connection.
    pub fn closed(&self, conn: &Conn) {
        let here = |route: &Route| matches!(route, Route::Conn(of) if of.number() == conn.number());
        self.0.lock().retain(|_, route| !here(route));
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

/// The former name of [`Route`].
pub use self::Route as Way;
