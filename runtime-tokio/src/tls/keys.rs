//! Ed25519 keys: derivation from a secret, and the cluster's signature on a token's key.

use std::sync::Arc;

use polyfs_schema::security::PublicKey;
use ring::hkdf::{HKDF_SHA256, Salt};
use ring::rand::{SecureRandom as _, SystemRandom};
use ring::signature::{ED25519, Ed25519KeyPair, KeyPair as _, UnparsedPublicKey};
use rustls::sign::CertifiedKey;
use zeroize::Zeroizing;

/// The DER that precedes the 32 bytes of a private key and of a public key (RFC 8410).
const PKCS8_PREFIX: &[u8] = b"\x30\x2e\x02\x01\x00\x30\x05\x06\x03\x2b\x65\x70\x04\x22\x04\x20";
const SPKI_PREFIX: &[u8] = b"\x30\x2a\x30\x05\x06\x03\x2b\x65\x70\x03\x21\x00";
/// Keeps endorsements apart from TLS signatures, whose input begins with 64 spaces.
const ENDORSEMENT_CONTEXT: &[u8] = b"polyfs token v1\0";
/// Keeps console logins apart from both.
const LOGIN_CONTEXT: &[u8] = b"polyfs console login v1\0";

/// The cluster key's signature on a token's public key.
pub(super) type Endorsement = [u8; 64];

/// A private key.
#[derive(Clone)]
pub(super) struct Key {
    pub(super) seed: Zeroizing<[u8; 32]>,
}

impl Key {
    /// The cluster key. Changing this derivation would disconnect the nodes of different releases.
    pub(super) fn derive(secret: &str) -> Self {
        let mut seed = Zeroizing::new([0; 32]);
        Salt::new(HKDF_SHA256, b"polyfs")
            .extract(secret.as_bytes())
            .expand(&[b"cluster key v1"], HKDF_SHA256)
            .and_then(|output| output.fill(&mut seed[..]))
            .expect("the output has the length of the hash");
        Self { seed }
    }

    pub(super) fn random() -> Self {
        let mut seed = Zeroizing::new([0; 32]);
        let filled = SystemRandom::new().fill(&mut seed[..]);
        filled.expect("the kernel provides random bytes");
        Self { seed }
    }

    fn pair(&self) -> Ed25519KeyPair {
        Ed25519KeyPair::from_seed_unchecked(&self.seed[..]).expect("any 32 bytes are a seed")
    }

    pub(super) fn public(&self) -> PublicKey {
        let bytes = <[u8; 32]>::try_from(self.pair().public_key().as_ref());
        PublicKey(bytes.expect("an Ed25519 public key has 32 bytes"))
    }

    pub(super) fn endorse(&self, token: PublicKey) -> Endorsement {
        let signature = self.pair().sign(&[ENDORSEMENT_CONTEXT, &token.0].concat());
        Endorsement::try_from(signature.as_ref()).expect("an Ed25519 signature has 64 bytes")
    }

    /// A console login: `expires`, then this key's signature on it.
    pub(super) fn sign_login(&self, expires: u64) -> Vec<u8> {
        let expires = expires.to_be_bytes();
        let signature = self.pair().sign(&[LOGIN_CONTEXT, &expires].concat());
        [&expires, signature.as_ref()].concat()
    }

    /// The key as rustls takes it.
    pub(super) fn certified(&self) -> Arc<CertifiedKey> {
        let der = Zeroizing::new([PKCS8_PREFIX, &self.seed[..]].concat());
        let key = rustls::crypto::ring::sign::any_eddsa_type(&der.as_slice().into());
        let public = [SPKI_PREFIX, &self.public().0].concat();
        let key = key.expect("the DER is well formed");
        Arc::new(CertifiedKey::new(vec![public.into()], key))
    }
}

impl std::fmt::Debug for Key {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "Key({})", self.public())
    }
}

/// The Ed25519 key in a peer's `SubjectPublicKeyInfo`.
pub(super) fn public_key_in(der: &[u8]) -> Option<PublicKey> {
    der.strip_prefix(SPKI_PREFIX)?
        .try_into()
        .ok()
        .map(PublicKey)
}

pub(super) fn is_endorsed(token: PublicKey, cluster: PublicKey, endorsement: &[u8]) -> bool {
    let message = [ENDORSEMENT_CONTEXT, &token.0].concat();
    let cluster = UnparsedPublicKey::new(&ED25519, cluster.0);
    cluster.verify(&message, endorsement).is_ok()
}

/// When a console login expires, if `cluster` signed it.
pub(super) fn login_expiry(login: &[u8], cluster: PublicKey) -> Option<u64> {
    let (expires, signature) = login.split_first_chunk::<8>()?;
    let cluster = UnparsedPublicKey::new(&ED25519, cluster.0);
    cluster
        .verify(&[LOGIN_CONTEXT, expires].concat(), signature)
        .ok()?;
    Some(u64::from_be_bytes(*expires))
}
