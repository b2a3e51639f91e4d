//! Tunnels, which carry a connection through a third node when its ends cannot reach each other. Level 10.
//!
//! ```text
//! origin ── Open ──▶ relay ── Incoming ──▶ target
//!        ◀─ Opened ─       ◀─── Opened ───
//!        ◀───── Frame: the handshake, and then the connection ─────▶
//! ```
//!
//! The payload of the first four messages is padding, whose length each hop repeats. It tests the path with large packets.

use alloc::collections::BTreeSet;
use alloc::string::String;
use core::fmt;

use serde::{Deserialize, Serialize};

use crate::ids::NodeId;
use crate::security::{Principal, TlsMode};

/// Identifies a tunnel on one connection. The side that opens it draws the number at random.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct TunnelId(pub u64);

/// A message on one hop of a tunnel.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum TunnelMessage {
    /// Asks a node to relay.
    Open {
        /// The target. The relay knows its address.
        to: NodeId,
    },
    /// From a relay to the target.
    Incoming {
        /// The process that opened the tunnel.
        origin: Endpoint,
        /// What it proved to the relay.
        principal: Principal,
    },
    /// The target awaits a handshake.
    Opened {
        /// What the target proved to the relay, which fills this in.
        principal: Principal,
    },
    /// A frame of the relayed connection. The payload has its header and then its payload.
    Frame {
        /// The length of that header.
        header_bytes: u32,
    },
    /// Ends the tunnel: the relay could not connect to the target.
    Unreachable,
    /// Ends the tunnel for any other reason.
    Close,
    /// Tests whether a connection carries large packets. It is answered by `Close` with the same payload.
    Echo,
}

/// One end of a connection.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum Endpoint {
    /// A node.
    Node(NodeId),
    /// The mounts and commands at this host address.
    Client(String),
}

impl fmt::Display for Endpoint {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Node(node) => node.fmt(f),
            Self::Client(host) => write!(f, "a client at {host}"),
        }
    }
}

/// How a node is connected to its peers.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Routes {
    /// The peers behind a relay, each with that relay.
    pub relayed: BTreeSet<(Endpoint, NodeId)>,
    /// The peers with a working direct connection, if they were requested.
    pub direct: BTreeSet<Endpoint>,
}

/// The principal of a tunnel's far end, or `None` if a process in this `mode` must refuse the tunnel. `relay` is what the
/// relay proved to this process, and `claimed` what it says that the far end proved to it.
#[must_use]
pub fn relayed_principal(relay: Principal, claimed: Principal, mode: TlsMode) -> Option<Principal> {
    match (relay, claimed) {
        // A token vouches for nobody, and its traffic never travels in plaintext.
        (Principal::Token(_), _) | (Principal::Plaintext, Principal::Token(_)) => None,
        (Principal::Plaintext, _) | (_, Principal::Plaintext) => {
            (mode < TlsMode::Required).then_some(Principal::Plaintext)
        }
        (Principal::Cluster, claimed) => Some(claimed),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::security::PublicKey;

    #[test]
    fn a_tunnel_proves_no_more_than_its_weaker_hop() {
        use Principal::{Cluster, Plaintext};
        let token = Principal::Token(PublicKey([1; 32]));
        // The relay, its claim, and the results with and without plaintext.
        for (relay, claimed, lenient, strict) in [
            (Cluster, Cluster, Some(Cluster), Some(Cluster)),
            (Cluster, token, Some(token), Some(token)),
            (Cluster, Plaintext, Some(Plaintext), None),
            (Plaintext, Cluster, Some(Plaintext), None),
            (Plaintext, Plaintext, Some(Plaintext), None),
            (Plaintext, token, None, None),
            (token, Cluster, None, None),
            (token, Plaintext, None, None),
            (token, token, None, None),
        ] {
            let modes = [
                TlsMode::Off,
                TlsMode::Optional,
                TlsMode::Required,
                TlsMode::Enforced,
            ];
            assert_eq!(
                modes.map(|mode| relayed_principal(relay, claimed, mode)),
                [lenient, lenient, strict, strict],
                "{claimed:?} through {relay:?}"
            );
        }
    }
}
