//! The TLS state of one connection, shared by its sender, its shortcut and its receiver. Never waits for a socket.

use std::io::{self, BufRead as _, IoSlice, Write};
use std::sync::{Arc, OnceLock};

use bytes::{Buf as _, BytesMut};
use parking_lot::{Mutex, MutexGuard};
use polyfs_net::runtime::NetError;
use polyfs_schema::security::{Principal, PublicKey, TlsMode};
use rustls::{AlertDescription, Connection, Error};

use super::config::{KeySet, UNCHECKED_PAYLOADS};
use super::credentials::Credentials;
use super::keys::{Endorsement, is_endorsed, public_key_in};
use super::plaintext::PlaintextPeers;

/// The first byte of a TLS handshake record.
pub(crate) const HANDSHAKE_RECORD: u8 = 0x16;
/// The first byte of a TLS alert record.
pub(crate) const ALERT_RECORD: u8 = 0x15;
/// The fatal alert `certificate_required`, which tells a plaintext peer that it needs a secret.
pub(crate) const TLS_REQUIRED: &[u8] = &[ALERT_RECORD, 3, 3, 0, 2, 2, 116];
/// Bytes encrypted ahead of the socket: enough to amortise a system call, and few enough to stay in the CPU's cache.
const SEND_BUFFER_BYTES: usize = 256 << 10;

/// Why a handshake failed.
#[derive(Debug)]
pub(crate) enum HandshakeError {
    /// The peer responded in plaintext.
    Plaintext,
    /// The peer closed the connection without a response, as releases without TLS do.
    Closed,
    Other(NetError),
}

impl From<NetError> for HandshakeError {
    fn from(error: NetError) -> Self {
        Self::Other(error)
    }
}

impl From<HandshakeError> for NetError {
    fn from(error: HandshakeError) -> Self {
        match error {
            HandshakeError::Plaintext => Self::Denied(
                "the peer runs without a secret; start it with --secret-file, or add --allow-plaintext here during a migration",
            ),
            HandshakeError::Closed => Self::Failed(
                "the peer closed the connection before the TLS handshake; it may be a release that supports no secret".into(),
            ),
            HandshakeError::Other(error) => error,
        }
    }
}

/// The outcome of the handshake.
#[derive(Clone, Copy, Debug)]
enum Established {
    Plaintext,
    Tls {
        peer: Principal,
        cluster: PublicKey,
        omits_checksums: bool,
    },
}

/// A connection of a process that has credentials.
#[derive(Debug)]
pub(crate) struct Channel {
    credentials: Credentials,
    keys: Arc<KeySet>,
    tls: Mutex<Connection>,
    established: OnceLock<Established>,
    /// The peer has connected, and must use TLS even while others need not.
    needs_tls: bool,
}

impl Channel {
    pub(crate) fn outgoing(credentials: &Credentials) -> Result<Self, NetError> {
        let channel = Self::new(credentials, KeySet::connect)?;
        if let Some(token) = &channel.keys.token {
            // rustls holds it back until the server is authenticated.
            let queued = channel.tls.lock().writer().write_all(&token.endorsement);
            queued.map_err(failed)?;
        }
        Ok(channel)
    }

    /// `is_own_user`: the peer is a local process of root or of this process's user.
    pub(crate) fn incoming(credentials: &Credentials, is_own_user: bool) -> Result<Self, NetError> {
        let is_for_all = matches!(credentials.plaintext_peers(), Some(PlaintextPeers::All));
        Ok(Self {
            needs_tls: !is_own_user && !is_for_all,
            ..Self::new(credentials, KeySet::accept)?
        })
    }

    fn new(
        credentials: &Credentials,
        start: fn(&KeySet) -> Result<Connection, Error>,
    ) -> Result<Self, NetError> {
        let keys = credentials.keys();
        let mut tls = start(&keys).map_err(failed)?;
        tls.set_buffer_limit(Some(SEND_BUFFER_BYTES));
        Ok(Self {
            credentials: credentials.clone(),
            keys,
            tls: Mutex::new(tls),
            established: OnceLock::new(),
            needs_tls: false,
        })
    }

    /// Skips the handshake if plaintext is allowed; returns whether it is.
    pub(crate) fn fall_back(&self) -> bool {
        !self.needs_tls
            && self.credentials.mode() == TlsMode::Optional
            && self.established.set(Established::Plaintext).is_ok()
    }

    pub(crate) fn is_encrypted(&self) -> bool {
        !matches!(self.established.get(), Some(Established::Plaintext))
    }

    /// Whether both ends have agreed to leave the integrity of payloads to TLS.
    pub(crate) fn omits_checksums(&self) -> bool {
        matches!(
            self.established.get(),
            Some(Established::Tls {
                omits_checksums: true,
                ..
            })
        )
    }

    /// `None` during the handshake.
    pub(crate) fn peer(&self) -> Option<Principal> {
        self.established.get().map(|established| match established {
            Established::Plaintext => Principal::Plaintext,
            Established::Tls { peer, .. } => *peer,
        })
    }

    /// Whether a frame may pass. Checked for each, because secrets are removed and plaintext is ended at run time.
    pub(crate) fn check(&self) -> Result<(), NetError> {
        let problem = match self.established.get() {
            None => "the TLS handshake is incomplete",
            Some(Established::Plaintext) if self.credentials.mode() != TlsMode::Optional => {
                "plaintext connections are no longer allowed"
            }
            Some(Established::Tls { cluster, .. }) if !self.credentials.accepts(*cluster) => {
                "the connection's secret was removed"
            }
            Some(_) => return Ok(()),
        };
        Err(NetError::Failed(problem.into()))
    }

    /// Encrypts a prefix of `slices` into the send buffer; returns its length.
    pub(crate) fn encrypt(&self, slices: &[IoSlice<'_>]) -> io::Result<usize> {
        let mut tls = self.tls.lock();
        let taken = tls.writer().write_vectored(slices);
        // The executor may be waiting with a small frame in the other direction.
        MutexGuard::unlock_fair(tls);
        taken
    }

    /// Empties the send buffer, or fails with `WouldBlock`.
    pub(crate) fn flush(&self, mut socket: impl Write) -> io::Result<()> {
        let mut tls = self.tls.lock();
        while tls.wants_write() {
            if tls.write_tls(&mut socket)? == 0 {
                return Err(io::ErrorKind::WriteZero.into());
            }
        }
        Ok(())
    }

    /// Consumes `input` until `output` holds `wanted` bytes. Authenticates the peer when the handshake completes.
    pub(crate) fn decrypt(
        &self,
        input: &mut BytesMut,
        output: &mut BytesMut,
        wanted: usize,
    ) -> Result<(), NetError> {
        let mut tls = self.tls.lock();
        while !input.is_empty() && output.len() < wanted {
            match tls.read_tls(&mut &input[..]).map_err(failed)? {
                0 => return Err(NetError::Closed),
                taken => input.advance(taken),
            }
            let processed = tls.process_new_packets();
            processed.map_err(|error| self.explain(&tls, &error))?;
            let mut reader = tls.reader();
            while let Ok(record @ [_, ..]) = reader.fill_buf() {
                let length = record.len();
                output.extend_from_slice(record);
                reader.consume(length);
            }
            MutexGuard::bump(&mut tls);
        }
        if self.established.get().is_none() && !tls.is_handshaking() {
            self.authenticate(&tls, output)?;
        }
        Ok(())
    }

    /// A peer without the cluster key must send the cluster's signature on its own key before anything else.
    fn authenticate(&self, tls: &Connection, received: &mut BytesMut) -> Result<(), NetError> {
        const UNKNOWN: NetError = NetError::Denied("the peer has neither the secret nor a token");
        let cluster = self.keys.cluster_key_of(tls).ok_or(UNKNOWN)?;
        let key = tls.peer_certificates().and_then(<[_]>::first);
        let key = key.and_then(|key| public_key_in(key)).ok_or(UNKNOWN)?;
        let peer = if key == cluster {
            Principal::Cluster
        } else if received.len() < size_of::<Endorsement>() {
            return Ok(());
        } else if is_endorsed(key, cluster, &received.split_to(size_of::<Endorsement>())) {
            Principal::Token(key)
        } else {
            return Err(UNKNOWN);
        };
        self.established.get_or_init(|| Established::Tls {
            peer,
            cluster,
            omits_checksums: tls.alpn_protocol() == Some(UNCHECKED_PAYLOADS),
        });
        Ok(())
    }

    fn explain(&self, tls: &Connection, error: &Error) -> NetError {
        let is_other_key = match error {
            Error::AlertReceived(AlertDescription::AccessDenied) | Error::InvalidCertificate(_) => {
                true
            }
            _ => self.keys.cluster_key_of(tls).is_none(),
        };
        match (is_other_key, &self.keys.token) {
            (true, None) => NetError::Denied(
                "wrong secret: the peer has a different one; use the same --secret-file on every machine, or copy it to the default place (/etc/polyfs/secret for root)",
            ),
            (true, Some(_)) => NetError::Denied(
                "the token belongs to another cluster or to a removed secret; create a new one with `polyfs token create VOLUME`",
            ),
            (false, _) => failed(error),
        }
    }
}

fn failed(error: impl std::fmt::Display) -> NetError {
    NetError::Failed(format!("TLS: {error}"))
}
