//! Who a peer is, and what it may do. The runtime authenticates peers; this module knows no cryptography.

pub mod policy;
mod sessions;

pub use self::sessions::{Admission, SessionOwners};
pub use crate::schema::security::*;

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
