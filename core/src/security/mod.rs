//! Who a peer is, and what it may do. The runtime authenticates peers; this module knows no cryptography.

use core::fmt;
use serde::{Deserialize, Serialize};

/// An Ed25519 public key. It is displayed as its fingerprint: the first 8 bytes in hexadecimal.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct PublicKey(pub [u8; 32]);

impl fmt::Display for PublicKey {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0[..8]
            .iter()
            .try_for_each(|byte| write!(f, "{byte:02x}"))
    }
}

impl fmt::Debug for PublicKey {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Display::fmt(self, f)
    }
}

/// Which connections a process makes and accepts, from the least strict to the most.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum TlsMode {
    /// Plaintext only: the process has no secret.
    Off,
    /// TLS where the peer has the secret, else plaintext.
    Optional,
    /// TLS only.
    Required,
    /// TLS only, whatever the flags say: `polyfs secure` was run.
    Enforced,
}

/// What a peer has proved about itself.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Principal {
    /// Nothing. A process that accepts plaintext at all gives such a peer full access.
    #[default]
    Plaintext,
    /// It holds the cluster secret, and has full access.
    Cluster,
    /// It holds the private half of this token key. The token may have been revoked.
    Token(PublicKey),
}
