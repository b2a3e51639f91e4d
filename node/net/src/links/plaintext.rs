//! The plaintext connections of a node during a migration to TLS.

use std::sync::{Arc, Weak};

use parking_lot::Mutex;
use polyfs_collections::SortedSet;

use crate::conn::{Conn, Peer};

const REPORTED_MAX: usize = 64;

/// The connections, each with a description of its peer.
#[derive(Default)]
pub(super) struct PlaintextPeers(Mutex<Vec<(Weak<Conn>, String)>>);

impl PlaintextPeers {
    pub(super) fn add(&self, conn: &Arc<Conn>, address: &str, host: Option<&str>) {
        let description = match (conn.peer(), host) {
            (Peer::Node(identity), _) => identity.node.to_string(),
            (Peer::Mount, Some(host)) => format!("a client on {host} ({address})"),
            (Peer::Mount, None) => format!("a client ({address})"),
        };
        let mut peers = self.0.lock();
        peers.retain(|(conn, _)| conn.strong_count() > 0);
        peers.push((Arc::downgrade(conn), description));
    }

    pub(super) fn descriptions(&self) -> Vec<String> {
        let peers = self.0.lock();
        let open = peers
            .iter()
            .filter(|(conn, _)| conn.upgrade().is_some_and(|conn| conn.is_open()));
        let distinct: SortedSet<_> = open.map(|(_, description)| description).collect();
        distinct.into_iter().take(REPORTED_MAX).cloned().collect()
    }

    pub(super) fn close(&self) {
        let peers = std::mem::take(&mut *self.0.lock());
        for conn in peers.iter().filter_map(|(conn, _)| conn.upgrade()) {
            conn.close();
        }
    }
}
