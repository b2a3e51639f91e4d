//! The rustls configuration of one set of keys.
//!
//! A client names the cluster key it expects in the server name indication. A server with two secrets thus serves clients of
//! either, and rejects a client with a wrong secret before it signs anything.

use std::sync::Arc;

use polyfs_schema::security::PublicKey;
use rustls::client::danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier};
use rustls::client::{AlwaysResolvesClientRawPublicKeys, Resumption};
use rustls::crypto::ring::{cipher_suite, kx_group};
use rustls::crypto::{CryptoProvider, verify_tls13_signature_with_raw_key};
use rustls::pki_types::{CertificateDer, ServerName, UnixTime};
use rustls::server::danger::{ClientCertVerified, ClientCertVerifier};
use rustls::server::{ClientHello, ResolvesServerCert};
use rustls::sign::CertifiedKey;
use rustls::version::TLS13;
use rustls::{
    CertificateError, ClientConfig, ClientConnection, Connection, DigitallySignedStruct,
    DistinguishedName, Error, PeerIncompatible, ServerConfig, ServerConnection, SignatureScheme,
};

use super::files::Token;
use super::keys::{Key, public_key_in};

/// The ALPN name of frames without payload checksums, which would repeat the work of TLS. Earlier releases ignore it.
pub(super) const UNCHECKED_PAYLOADS: &[u8] = b"polyfs/2";

/// The keys of a process at one time.
#[derive(Debug)]
pub(super) struct KeySet {
    /// The key presented on outgoing connections.
    pub(super) own: Key,
    /// The accepted cluster keys; never empty. Outgoing connections ask for the first.
    pub(super) cluster: Vec<PublicKey>,
    pub(super) token: Option<Token>,
    client: Arc<ClientConfig>,
    server: Arc<ServerConfig>,
}

impl KeySet {
    pub(super) fn of_secrets(keys: &[Key]) -> Self {
        let cluster = keys.iter().map(Key::public).collect();
        Self::new(provider(), keys[0].clone(), cluster, keys, None)
    }

    /// With the key exchanges of releases up to 0.3.0.
    #[cfg(test)]
    pub(super) fn with_default_provider(key: Key) -> Self {
        let provider = Arc::new(default_provider());
        Self::new(provider, key.clone(), vec![key.public()], &[key], None)
    }

    pub(super) fn of_token(token: Token) -> Self {
        Self::new(
            provider(),
            token.key.clone(),
            vec![token.cluster],
            &[],
            Some(token),
        )
    }

    fn new(
        provider: Arc<CryptoProvider>,
        own: Key,
        cluster: Vec<PublicKey>,
        served: &[Key],
        token: Option<Token>,
    ) -> Self {
        let resolver = AlwaysResolvesClientRawPublicKeys::new(own.certified());
        let mut client = ClientConfig::builder_with_provider(Arc::clone(&provider))
            .with_protocol_versions(&[&TLS13])
            .expect("the provider supports TLS 1.3")
            .dangerous()
            .with_custom_certificate_verifier(Arc::new(PinnedServer(cluster[0])))
            .with_client_cert_resolver(Arc::new(resolver));
        client.resumption = Resumption::disabled();
        client.alpn_protocols = vec![UNCHECKED_PAYLOADS.to_vec()];
        let named = |key: &Key| (server_name(key.public()), key.certified());
        let mut server = ServerConfig::builder_with_provider(provider)
            .with_protocol_versions(&[&TLS13])
            .expect("the provider supports TLS 1.3")
            .with_client_cert_verifier(Arc::new(KeyPossession))
            .with_cert_resolver(Arc::new(ServerKeys(served.iter().map(named).collect())));
        server.alpn_protocols = vec![UNCHECKED_PAYLOADS.to_vec()];
        server.send_tls13_tickets = 0;
        server.ignore_client_order = !has_hardware_aes();
        Self {
            own,
            cluster,
            token,
            client: Arc::new(client),
            server: Arc::new(server),
        }
    }

    /// The configuration of releases up to 0.2.0.
    #[cfg(test)]
    pub(super) fn without_alpn(mut self) -> Self {
        Arc::make_mut(&mut self.client).alpn_protocols.clear();
        Arc::make_mut(&mut self.server).alpn_protocols.clear();
        self
    }

    pub(super) fn connect(&self) -> Result<Connection, Error> {
        let name = ServerName::try_from(server_name(self.cluster[0]));
        let name = name.expect("hexadecimal digits are a valid label");
        ClientConnection::new(Arc::clone(&self.client), name).map(Connection::from)
    }

    pub(super) fn accept(&self) -> Result<Connection, Error> {
        ServerConnection::new(Arc::clone(&self.server)).map(Connection::from)
    }

    /// The cluster key that a connection uses.
    pub(super) fn cluster_key_of(&self, connection: &Connection) -> Option<PublicKey> {
        self.cluster.iter().copied().find(|key| match connection {
            Connection::Client(_) => true,
            Connection::Server(server) => server.server_name() == Some(server_name(*key).as_str()),
        })
    }
}

fn server_name(cluster: PublicKey) -> String {
    format!("{cluster}.polyfs.invalid")
}

#[expect(
    deprecated,
    reason = "ring has no post-quantum key exchange, but it builds far faster than aws-lc"
)]
fn default_provider() -> CryptoProvider {
    rustls::crypto::ring::default_provider()
}

fn provider() -> Arc<CryptoProvider> {
    let mut cipher_suites = vec![
        cipher_suite::TLS13_AES_128_GCM_SHA256,
        cipher_suite::TLS13_CHACHA20_POLY1305_SHA256,
    ];
    if !has_hardware_aes() {
        cipher_suites.reverse();
    }
    Arc::new(CryptoProvider {
        cipher_suites,
        // rustls prefers P-384 whenever both ends have it, and that takes many times as long as the rest of a handshake.
        kx_groups: vec![kx_group::X25519],
        ..default_provider()
    })
}

fn has_hardware_aes() -> bool {
    cfg_select! {
        target_arch = "x86_64" => { std::arch::is_x86_feature_detected!("aes") }
        target_arch = "aarch64" => { std::arch::is_aarch64_feature_detected!("aes") }
        _ => { false }
    }
}

/// The cluster keys, by server name.
#[derive(Debug)]
struct ServerKeys(Vec<(String, Arc<CertifiedKey>)>);

impl ResolvesServerCert for ServerKeys {
    fn resolve(&self, hello: ClientHello<'_>) -> Option<Arc<CertifiedKey>> {
        let wanted = hello.server_name()?;
        let (_, key) = self.0.iter().find(|(name, _)| name == wanted)?;
        Some(Arc::clone(key))
    }

    fn only_raw_public_keys(&self) -> bool {
        true
    }
}

/// The methods that rustls's two verifier traits have in common.
macro_rules! verify_ed25519_signatures {
    () => {
        fn verify_tls12_signature(
            &self,
            _: &[u8],
            _: &CertificateDer<'_>,
            _: &DigitallySignedStruct,
        ) -> Result<HandshakeSignatureValid, Error> {
            Err(PeerIncompatible::Tls12NotOffered.into())
        }

        fn verify_tls13_signature(
            &self,
            message: &[u8],
            key: &CertificateDer<'_>,
            signature: &DigitallySignedStruct,
        ) -> Result<HandshakeSignatureValid, Error> {
            let algorithms = default_provider().signature_verification_algorithms;
            let key = key.as_ref().into();
            verify_tls13_signature_with_raw_key(message, &key, signature, &algorithms)
        }

        fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
            vec![SignatureScheme::ED25519]
        }

        fn requires_raw_public_keys(&self) -> bool {
            true
        }
    };
}

/// Accepts only a server that holds this cluster key.
#[derive(Debug)]
struct PinnedServer(PublicKey);

impl ServerCertVerifier for PinnedServer {
    verify_ed25519_signatures!();

    fn verify_server_cert(
        &self,
        key: &CertificateDer<'_>,
        _: &[CertificateDer<'_>],
        _: &ServerName<'_>,
        _: &[u8],
        _: UnixTime,
    ) -> Result<ServerCertVerified, Error> {
        match public_key_in(key) == Some(self.0) {
            true => Ok(ServerCertVerified::assertion()),
            false => Err(CertificateError::UnknownIssuer.into()),
        }
    }
}

/// Proves only that a client holds the key it presents. The channel then requires the cluster key or an endorsed one.
#[derive(Debug)]
struct KeyPossession;

impl ClientCertVerifier for KeyPossession {
    verify_ed25519_signatures!();

    fn root_hint_subjects(&self) -> &[DistinguishedName] {
        &[]
    }

    fn verify_client_cert(
        &self,
        key: &CertificateDer<'_>,
        _: &[CertificateDer<'_>],
        _: UnixTime,
    ) -> Result<ClientCertVerified, Error> {
        public_key_in(key).ok_or(CertificateError::BadEncoding)?;
        Ok(ClientCertVerified::assertion())
    }
}
