//! Keys, tokens and TLS reports.

pub mod policy;

use alloc::collections::BTreeSet;
use alloc::string::String;
use alloc::vec::Vec;
use core::fmt;

use serde::{Deserialize, Serialize};

use crate::ids::{SessionId, VolumeId};
use crate::time::Timestamp;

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

/// A node's TLS state.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct SecurityReport {
    /// Which connections it accepts.
    pub mode: TlsMode,
    /// The keys of its secrets, in the order of its secret file.
    pub cluster_keys: Vec<PublicKey>,
    /// Descriptions of the peers that are connected in plaintext during a migration.
    pub plaintext_peers: Vec<String>,
}

/// What a token permits.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Rights {
    /// The only volume that it may access.
    pub volume: VolumeId,
    /// It may not modify files, or take exclusive leases or locks.
    pub read_only: bool,
}

/// A token to be recorded. Its private key is never sent.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct NewToken {
    /// The token's public key.
    pub key: PublicKey,
    /// The cluster key that signed it.
    pub issuer: PublicKey,
    /// The name of its volume.
    pub volume: String,
    /// Whether it forbids changes.
    pub read_only: bool,
}

/// A token in the master's state.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct TokenRecord {
    /// What it permits.
    pub rights: Rights,
    /// The cluster key that signed it.
    pub issuer: PublicKey,
    /// When it was created.
    pub created: Timestamp,
    /// When it was revoked.
    pub revoked: Option<Timestamp>,
    /// The sessions that it opened. Those that the master has forgotten are pruned when it opens the next.
    pub sessions: BTreeSet<SessionId>,
}

/// A log entry that changes the token table. All are idempotent.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[expect(missing_docs, reason = "the fields are explained at each variant")]
pub enum TokenEntry {
    /// Records a token at the proposer's time.
    Create { token: NewToken, at: Timestamp },
    /// Invalidates a token and ends its sessions.
    Revoke { token: PublicKey, at: Timestamp },
    /// `Entry::CreateSession` on behalf of a token.
    OpenSession {
        token: PublicKey,
        volume: String,
        read_only: bool,
        nonce: u64,
    },
}

/// A request to the master about tokens.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum TokenRequest {
    /// Records a token.
    Create(NewToken),
    /// Lists all tokens.
    List,
    /// Revokes a token. Repeat it to follow the progress.
    Revoke(PublicKey),
    /// Asks what a token permits.
    Rights {
        /// The token's key.
        token: PublicKey,
        /// A session that the token must own.
        session: Option<SessionId>,
    },
    /// Asks for the current name of a token's volume. Level 11.
    VolumeName(PublicKey),
}

/// The response to a [`TokenRequest`].
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum TokenResponse {
    /// The token is recorded.
    Created,
    /// All tokens, including recently revoked ones.
    List(Vec<TokenLine>),
    /// The token opens no more sessions.
    Revoked {
        /// Its sessions whose end some region has yet to record.
        sessions_left: u64,
    },
    /// `None` if the token is unknown or revoked, or does not own the session.
    Rights(Option<Rights>),
    /// `None` if the token is unknown or revoked, or its volume is removed. Level 11.
    VolumeName(Option<String>),
}

/// One row of `polyfs token list`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct TokenLine {
    /// The token's key. Its fingerprint is the token's ID.
    pub key: PublicKey,
    /// The name of its volume; `None` if that was removed.
    pub volume: Option<String>,
    /// Whether it forbids changes.
    pub read_only: bool,
    /// The cluster key that signed it.
    pub issuer: PublicKey,
    /// When it was created.
    pub created: Timestamp,
    /// Whether it was revoked.
    pub revoked: bool,
    /// The number of its sessions.
    pub mounts: u64,
}

/// What a peer has proved about itself.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub enum Principal {
    /// Nothing. A process that accepts plaintext at all gives such a peer full access.
    #[default]
    Plaintext,
    /// It holds the cluster secret, and has full access.
    Cluster,
    /// It holds the private half of this token key. The token may have been revoked.
    Token(PublicKey),
}
