//! A process's keys and its plaintext policy. Both can change while it runs.

use std::fs::File;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Once, Weak};
use std::time::Duration;

use parking_lot::{Mutex, RwLock};
use polyfs_schema::security::{PublicKey, TlsMode};

use super::config::KeySet;
use super::files::{self, CredentialsError, Token};
use super::keys::login_expiry;
use super::plaintext::PlaintextPeers;

const RELOAD_EVERY: Duration = Duration::from_secs(1);

static INSTALLED: RwLock<Option<Credentials>> = RwLock::new(None);
/// See [`Credentials::install_when_present`].
static AWAITED: Mutex<Option<(PathBuf, PlaintextPeers)>> = Mutex::new(None);

type Parser = fn(&[u8]) -> Result<KeySet, &'static str>;

/// A cluster secret or a token. As a [`Net`](polyfs_net::runtime::Net), it makes TLS connections. Cheap to clone.
#[derive(Clone, Debug)]
pub struct Credentials(Arc<Inner>);

#[derive(Debug)]
struct Inner {
    path: PathBuf,
    parse: Parser,
    keys: RwLock<Arc<KeySet>>,
    reloader: Once,
    allows_plaintext: AtomicBool,
    plaintext_peers: Mutex<PlaintextPeers>,
    /// Set by `polyfs secure`; overrides `allows_plaintext`.
    is_enforced: AtomicBool,
    /// The marker files that have yet to record `is_enforced`.
    markers: Mutex<Vec<PathBuf>>,
}

impl Credentials {
    /// Reads a cluster secret. Later changes to the file take effect within a second.
    ///
    /// # Errors
    /// When the file cannot be read, or does not hold one or two secrets.
    pub fn from_secret_file(path: impl AsRef<Path>) -> Result<Self, CredentialsError> {
        Self::load("secret", path.as_ref(), |bytes| {
            Ok(KeySet::of_secrets(&files::parse_secrets(bytes)?))
        })
    }

    /// Reads a token.
    ///
    /// # Errors
    /// When the file cannot be read, or does not hold a token.
    pub fn from_token_file(path: impl AsRef<Path>) -> Result<Self, CredentialsError> {
        Self::load("token", path.as_ref(), |bytes| {
            files::parse_token(bytes).map(KeySet::of_token)
        })
    }

    pub(super) fn load(
        kind: &'static str,
        path: &Path,
        parse: Parser,
    ) -> Result<Self, CredentialsError> {
        Ok(Self(Arc::new(Inner {
            keys: RwLock::new(Arc::new(files::load(kind, path, parse)?)),
            // A daemon leaves its working directory.
            path: std::path::absolute(path).unwrap_or_else(|_| path.to_owned()),
            parse,
            reloader: Once::new(),
            allows_plaintext: AtomicBool::new(false),
            plaintext_peers: Mutex::new(PlaintextPeers::All),
            is_enforced: AtomicBool::new(false),
            markers: Mutex::default(),
        })))
    }

    /// Also accepts and dials peers that have no secret, until the cluster is secured. Has no effect on a token.
    #[must_use]
    pub fn allowing_plaintext(self, allow: bool) -> Self {
        let allow = allow && self.token().is_none();
        *self.0.plaintext_peers.lock() = PlaintextPeers::All;
        self.0.allows_plaintext.store(allow, Ordering::Release);
        self
    }

    /// As [`Self::allowing_plaintext`], for some peers.
    #[must_use]
    pub fn allowing_plaintext_with(self, peers: PlaintextPeers) -> Self {
        *self.0.plaintext_peers.lock() = peers;
        let allow = self.token().is_none();
        self.0.allows_plaintext.store(allow, Ordering::Release);
        self
    }

    /// The peers that may use plaintext now.
    #[must_use]
    pub fn plaintext_peers(&self) -> Option<PlaintextPeers> {
        (self.mode() == TlsMode::Optional).then(|| self.0.plaintext_peers.lock().clone())
    }

    /// Installs the secret in `path` at the first outgoing connection that finds it there.
    pub fn install_when_present(path: PathBuf, peers: PlaintextPeers) {
        *AWAITED.lock() = Some((path, peers));
    }

    /// The secret of [`Self::install_when_present`], if it has appeared.
    pub(crate) fn awaited() -> Option<Self> {
        let awaited = AWAITED.lock();
        let (path, peers) = awaited.as_ref()?;
        if Self::installed().is_none() {
            let found = Self::from_secret_file(path).ok()?;
            found.allowing_plaintext_with(peers.clone()).install();
        }
        Self::installed()
    }

    /// The key with which this process connects.
    pub(crate) fn own_key(&self) -> PublicKey {
        self.0.keys.read().own.public()
    }

    /// Makes [`SocketNet`](crate::SocketNet) use these credentials for later listeners and outgoing connections.
    pub fn install(self) {
        *INSTALLED.write() = Some(self);
    }

    /// The credentials of this process.
    #[must_use]
    pub fn installed() -> Option<Self> {
        INSTALLED.read().clone()
    }

    /// The absolute path of the file.
    #[must_use]
    pub fn path(&self) -> &Path {
        &self.0.path
    }

    /// The token, unless this is a cluster secret.
    #[must_use]
    pub fn token(&self) -> Option<Token> {
        self.0.keys.read().token.clone()
    }

    /// A new token, signed with the first secret; `None` without a secret. It works once the master has recorded its key.
    #[must_use]
    pub fn issue_token(&self, volume: &str, read_only: bool) -> Option<Token> {
        let keys = self.0.keys.read();
        let issue = || Token::issue(&keys.own, volume, read_only);
        keys.token.is_none().then(issue)
    }

    /// A console login that expires at the Unix time `expires`, signed with the first secret; `None` without a secret.
    #[must_use]
    pub fn issue_login(&self, expires: u64) -> Option<Vec<u8>> {
        let keys = self.0.keys.read();
        keys.token.is_none().then(|| keys.own.sign_login(expires))
    }

    /// The Unix time at which a console login expires; `None` unless a current secret signed it.
    #[must_use]
    pub fn login_expiry(&self, login: &[u8]) -> Option<u64> {
        self.keys()
            .cluster
            .iter()
            .find_map(|key| login_expiry(login, *key))
    }

    /// Keeps [`TlsMode::Enforced`] across restarts: it applies if `marker` exists, and creates `marker` when it begins.
    ///
    /// # Errors
    /// When the marker cannot be examined or written.
    pub fn persist_mode_in(&self, marker: &Path) -> io::Result<()> {
        if marker.try_exists()? {
            return self.enforce();
        }
        self.0.markers.lock().push(std::path::absolute(marker)?);
        match self.mode() {
            TlsMode::Enforced => self.enforce(),
            _ => Ok(()),
        }
    }

    /// Refuses plaintext from now on, and records that durably.
    pub(crate) fn enforce(&self) -> io::Result<()> {
        self.0.allows_plaintext.store(false, Ordering::Release);
        let mut markers = self.0.markers.lock();
        while let Some(marker) = markers.last() {
            File::create(marker)?.sync_all()?;
            File::open(marker.parent().unwrap_or(marker))?.sync_all()?;
            markers.pop();
        }
        self.0.is_enforced.store(true, Ordering::Release);
        Ok(())
    }

    pub(crate) fn mode(&self) -> TlsMode {
        if self.0.is_enforced.load(Ordering::Acquire) {
            TlsMode::Enforced
        } else if self.0.allows_plaintext.load(Ordering::Acquire) {
            TlsMode::Optional
        } else {
            TlsMode::Required
        }
    }

    pub(crate) fn accepted_keys(&self) -> Vec<PublicKey> {
        self.0.keys.read().cluster.clone()
    }

    pub(super) fn accepts(&self, cluster: PublicKey) -> bool {
        self.0.keys.read().cluster.contains(&cluster)
    }

    /// The keys for a new connection.
    pub(super) fn keys(&self) -> Arc<KeySet> {
        self.0.reloader.call_once(|| {
            // A session belongs to one token, so a mount keeps the one it started with.
            if self.token().is_none() {
                watch_file(Arc::downgrade(&self.0));
            }
        });
        Arc::clone(&self.0.keys.read())
    }

    /// Takes the file's new content. Invalid content changes nothing.
    pub(super) fn reload(&self, bytes: &[u8]) {
        let file = self.0.path.display();
        match (self.0.parse)(bytes) {
            Ok(keys) => {
                tracing::info!(%file, fingerprints = ?keys.cluster, "credentials loaded");
                *self.0.keys.write() = Arc::new(keys);
            }
            Err(problem) => {
                tracing::warn!(%file, problem, "invalid credentials; keeping the previous ones");
            }
        }
    }
}

/// Reads on another thread, so that a stalled disk under the file cannot stall connections.
fn watch_file(inner: Weak<Inner>) {
    let mut loaded = None;
    let check = move || {
        let Some(credentials) = inner.upgrade().map(Credentials) else {
            return false;
        };
        // A pipe can be read only once.
        if credentials.path().is_file()
            && let Ok(bytes) = files::read(credentials.path())
            && loaded.as_ref() != Some(&bytes)
        {
            credentials.reload(&bytes);
            loaded = Some(bytes);
        }
        true
    };
    polyfs_threads::SHARED.repeat(RELOAD_EVERY, Box::new(check));
}
