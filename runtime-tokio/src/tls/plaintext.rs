//! Which peers may use plaintext with a process that has a secret, until its cluster is secured.

use std::collections::BTreeSet;
use std::fs::{self, File};
use std::net::SocketAddr;
use std::path::PathBuf;
use std::sync::Arc;

use parking_lot::Mutex;
use polyfs_net::runtime::NetError;
use polyfs_schema::security::PublicKey;

use super::channel::HandshakeError;

/// The peers that may use plaintext.
#[derive(Clone, Debug)]
pub enum PlaintextPeers {
    /// Every peer.
    All,
    /// Local processes of root or of this process's user.
    OwnUser,
    /// For a client that was not told whether its cluster has a secret: those local processes, and other machines that have
    /// never proved this secret.
    Unknown(Arc<KnownPeers>),
}

impl PlaintextPeers {
    /// Decides about the server at `address`, whose TLS handshake ended with `cause`.
    pub(crate) fn check_server(
        &self,
        (address, is_own_user): (SocketAddr, bool),
        key: PublicKey,
        cause: HandshakeError,
    ) -> Result<(), NetError> {
        match (self, cause) {
            (Self::All, _) => Ok(()),
            (Self::OwnUser, HandshakeError::Plaintext) if is_own_user => Ok(()),
            (Self::Unknown(known), HandshakeError::Plaintext) => {
                known.check(address, is_own_user, key)
            }
            (_, cause) => Err(cause.into()),
        }
    }
}

/// The addresses that have proved a secret. A server without one at such an address may be an impostor.
#[derive(Debug)]
pub struct KnownPeers {
    /// Holds an empty file for each address and key.
    directory: PathBuf,
    /// The names of those files, even if they cannot be written.
    met: Mutex<BTreeSet<String>>,
    warning: std::sync::Once,
}

impl KnownPeers {
    /// Those that are recorded in `directory`, which is created when it is needed.
    #[must_use]
    pub fn new(directory: PathBuf) -> Arc<Self> {
        Arc::new(Self {
            directory,
            met: Mutex::default(),
            warning: std::sync::Once::new(),
        })
    }

    pub(crate) fn record(&self, address: SocketAddr, key: PublicKey) {
        let name = name(address, key);
        let path = self.directory.join(&name);
        if !is_loopback(address) && self.met.lock().insert(name) && !path.exists() {
            let created = fs::create_dir_all(&self.directory).and_then(|()| File::create(&path));
            if let Err(error) = created {
                tracing::info!(file = %path.display(), %error, "cannot record that a peer has the secret");
            }
        }
    }

    fn check(
        &self,
        address: SocketAddr,
        is_own_user: bool,
        key: PublicKey,
    ) -> Result<(), NetError> {
        let name = name(address, key);
        if !is_own_user && is_loopback(address) {
            return Err(NetError::Denied(
                "the peer runs without a secret, and another user may have started it; pass --no-secret if you trust it",
            ));
        }
        if !is_own_user && (self.met.lock().contains(&name) || self.directory.join(&name).exists())
        {
            return Err(NetError::Denied(
                "the peer runs without a secret, but had this one earlier; pass --no-secret if it was opened on purpose",
            ));
        }
        self.warning.call_once(|| {
            tracing::warn!(%address, "the peer has no secret, so the connection is not authenticated or encrypted; --no-secret confirms that, and --secret-file refuses it");
        });
        Ok(())
    }
}

fn name(address: SocketAddr, key: PublicKey) -> String {
    format!("{address}-{key}")
}

fn is_loopback(address: SocketAddr) -> bool {
    address.ip().to_canonical().is_loopback()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_client_never_falls_back_for_another_user_or_for_a_machine_that_had_its_secret() {
        let directory = tempfile::tempdir().unwrap();
        let known = || KnownPeers::new(directory.path().join("known"));
        let (key, other_key) = (PublicKey([1; 32]), PublicKey([2; 32]));
        let [local, closed, open] =
            ["127.0.0.1:1", "192.0.2.1:1", "192.0.2.2:1"].map(|it| it.parse().unwrap());
        known().record(closed, key);
        let peers = PlaintextPeers::Unknown(known());
        for (server, key, is_allowed) in [
            ((local, true), key, true),
            ((local, false), key, false),
            ((open, false), key, true),
            ((closed, false), key, false),
            ((closed, false), other_key, true),
        ] {
            let checked = peers.check_server(server, key, HandshakeError::Plaintext);
            assert_eq!(checked.is_ok(), is_allowed, "{server:?}");
            let closed = peers.check_server(server, key, HandshakeError::Closed);
            assert!(matches!(closed, Err(NetError::Failed(_))));
        }
    }
}
