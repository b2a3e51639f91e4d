//! Mutual TLS 1.3 with raw public keys (RFC 7250): no certificate authority, host names or expiry.
//!
//! Every holder of the cluster secret derives the same Ed25519 key. A token has a key of its own, signed by the cluster key.
//! This module establishes who a peer is; `polyfs_schema::security` decides what it may do.

mod channel;
mod config;
mod credentials;
mod files;
mod keys;
mod plaintext;
#[cfg(test)]
mod tests;

pub(crate) use channel::{ALERT_RECORD, Channel, HANDSHAKE_RECORD, HandshakeError, TLS_REQUIRED};
pub use credentials::Credentials;
pub use files::{
    CredentialsError, Token, load_disk_keys, new_secret, parse_disk_keys, random_disk_key,
};
pub use plaintext::{KnownPeers, PlaintextPeers};
