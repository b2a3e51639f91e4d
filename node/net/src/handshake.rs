//! The extensions that nodes, mounts and waypoints exchange when they connect.
//!
//! They travel in the payload of `Hello` and `Ask`, which earlier releases ignore. A response carries extensions only if its
//! request did.

use bytes::Bytes;
use polyfs_schema::codec::{self, DecodeError};
use polyfs_schema::extensions::{Extensions, Tag};
use polyfs_schema::level::Level;
use polyfs_schema::security::{Principal, TlsMode};

use crate::runtime::{Lane, Net, NetError, Runtime};

/// The longest DNS name.
const HOST_NAME_BYTES_MAX: usize = 253;

/// The extensions that this build knows.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct PeerInfo {
    /// For diagnostics only: the peer chooses it.
    pub host: Option<String>,
    pub(crate) enforces_tls: bool,
    /// See [`Net::machine_id`].
    pub machine: Option<u128>,
}

impl PeerInfo {
    /// Those of this process.
    pub fn own(net: &impl Net) -> Self {
        Self {
            host: net.host_name(),
            machine: net.machine_id(),
            enforces_tls: net.tls_mode() == TlsMode::Enforced,
        }
    }

    /// The payload of a handshake message.
    pub fn encode(&self) -> Bytes {
        let mut extensions = Extensions::default();
        if let Some(host) = &self.host {
            extensions.insert(Tag::HOST_NAME, host);
        }
        if let Some(machine) = &self.machine {
            extensions.insert(Tag::MACHINE_ID, machine);
        }
        if self.enforces_tls {
            extensions.insert(Tag::TLS_ENFORCED, &());
        }
        codec::encode(&extensions).into()
    }

    /// `None` if the peer's release knows no extensions.
    pub fn decode(payload: &[u8]) -> Result<Option<Self>, NetError> {
        if payload.is_empty() {
            return Ok(None);
        }
        Self::of(&codec::decode("extensions", payload).map_err(invalid)?).map(Some)
    }

    /// The extensions in the payload of a `Welcome`. They follow the highest level that both ends support.
    pub(crate) fn decode_welcome(payload: &[u8]) -> Result<Option<Self>, NetError> {
        match codec::decode::<(Level, Extensions)>("welcome", payload) {
            Ok((_, extensions)) => Self::of(&extensions).map(Some),
            Err(_) => Ok(None),
        }
    }

    fn of(extensions: &Extensions) -> Result<Self, NetError> {
        if let Some(Tag(tag)) = extensions.unknown_critical(&[]) {
            return Err(NetError::Failed(format!(
                "the peer requires handshake extension {tag:#x}; upgrade polyfs on this machine"
            )));
        }
        let host: Option<String> = extensions.get(Tag::HOST_NAME).map_err(invalid)?;
        let enforced: Option<()> = extensions.get(Tag::TLS_ENFORCED).map_err(invalid)?;
        let is_plausible = |host: &String| {
            host.len() <= HOST_NAME_BYTES_MAX && host.bytes().all(|byte| byte.is_ascii_graphic())
        };
        Ok(Self {
            host: host.filter(is_plausible),
            machine: extensions.get(Tag::MACHINE_ID).map_err(invalid)?,
            enforces_tls: enforced.is_some(),
        })
    }
}

fn invalid(_: DecodeError) -> NetError {
    NetError::Garbage("invalid handshake extensions")
}

/// Follows a holder of the secret that enforces TLS. This is how `polyfs secure` reaches processes that were down.
pub async fn adopt<R: Runtime>(runtime: &R, principal: Principal, peer: Option<&PeerInfo>) {
    if principal == Principal::Cluster && peer.is_some_and(|peer| peer.enforces_tls) {
        enforce_tls(runtime).await;
    }
}

/// Ends plaintext in this process.
pub(crate) async fn enforce_tls<R: Runtime>(runtime: &R) {
    let net = runtime.net().clone();
    if net.tls_mode() != TlsMode::Enforced
        && let Err(error) = runtime
            .blocking(Lane::Read, move || net.enforce_tls())
            .await
    {
        tracing::warn!(%error, "cannot record that TLS is required; remove --allow-plaintext before the next start");
    }
}

/// Logs a failed connection. Mismatched credentials are a warning, because only an operator can fix them.
pub fn warn_if_denied(peer: &str, error: &NetError) {
    if let NetError::Denied(reason) = error {
        tracing::warn!(peer, "authentication failed: {reason}");
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_form_of_a_welcome_is_understood() {
        let ours = PeerInfo {
            host: Some("db1".into()),
            machine: Some(7),
            enforces_tls: true,
        };
        let mut payload = Vec::new();
        assert_eq!(PeerInfo::decode_welcome(&payload), Ok(None));
        payload.extend(codec::encode(&Level::BASE));
        assert_eq!(PeerInfo::decode_welcome(&payload), Ok(None));
        payload.extend(ours.encode());
        assert_eq!(PeerInfo::decode_welcome(&payload), Ok(Some(ours)));
    }

    #[test]
    fn only_an_unknown_critical_extension_fails_the_handshake() {
        let with =
            |tag| PeerInfo::decode(&codec::encode(&Extensions::default().with(Tag(tag), &7)));
        assert_eq!(with(0x3f), Ok(Some(PeerInfo::default())));
        assert!(with(0x803f).unwrap_err().to_string().contains("upgrade"));
    }
}
