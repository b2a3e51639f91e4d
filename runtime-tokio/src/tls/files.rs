//! Secret files, disk key files and token files. No error quotes their content.

use std::fs::File;
use std::io::{self, Read as _};
use std::os::unix::fs::OpenOptionsExt as _;
use std::path::{Path, PathBuf};

use base64::Engine as _;
use base64::engine::general_purpose::URL_SAFE_NO_PAD as BASE64;
use nix::fcntl::{FcntlArg, OFlag, fcntl};
use polyfs_host::secret_file::{decode, lines};
use polyfs_schema::security::PublicKey;
use polyfs_store::encryption::Key as DiskKey;
use thiserror::Error;
use zeroize::Zeroizing;

use super::keys::{Endorsement, Key, is_endorsed};

const SECRET_PREFIX: &str = "polyfs-secret-";
const TOKEN_PREFIX: &str = "polyfs-token-";
/// The length of 32 bytes in base64.
const GENERATED_CHARS: usize = 43;
/// The minimum for a secret from another generator, such as `openssl rand -hex 16`.
const SECRET_CHARS_MIN: usize = 32;
const FILE_BYTES_MAX: usize = 16 << 10;

/// Why a secret file or token file cannot be used.
#[derive(Debug, Error)]
pub enum CredentialsError {
    /// The file cannot be read, or its content is invalid.
    #[error("cannot use the {kind} file {}: {problem}", .path.display())]
    File {
        /// "secret", "token" or "disk-key".
        kind: &'static str,
        /// The file.
        path: PathBuf,
        /// The cause and the fix.
        problem: String,
    },
    /// The secret or token was given in place of a file name.
    #[error("--{0}-file takes the name of a file, not the {0} itself")]
    NotAPath(&'static str),
}

/// A new cluster secret: 32 random bytes as one line of text.
#[must_use]
pub fn new_secret() -> Zeroizing<String> {
    encode(SECRET_PREFIX, &Key::random().seed[..])
}

fn encode(prefix: &str, bytes: &[u8]) -> Zeroizing<String> {
    let mut text = Zeroizing::new(String::with_capacity(prefix.len() + bytes.len() * 2));
    text.push_str(prefix);
    BASE64.encode_string(bytes, &mut text);
    text
}

/// The content of a token file. Its volume and access mode are the mount's defaults; nodes enforce the master's record.
#[derive(Clone, Debug)]
pub struct Token {
    /// The name of the volume.
    pub volume: String,
    /// Whether the token forbids changes.
    pub read_only: bool,
    pub(super) key: Key,
    pub(super) cluster: PublicKey,
    pub(super) endorsement: Endorsement,
}

impl Token {
    pub(super) fn issue(cluster: &Key, volume: &str, read_only: bool) -> Self {
        let key = Key::random();
        Self {
            volume: volume.to_owned(),
            read_only,
            cluster: cluster.public(),
            endorsement: cluster.endorse(key.public()),
            key,
        }
    }

    /// The key under which the master records the token.
    #[must_use]
    pub fn public_key(&self) -> PublicKey {
        self.key.public()
    }

    /// The cluster key that signed the token.
    #[must_use]
    pub fn issuer(&self) -> PublicKey {
        self.cluster
    }

    /// One line of text. The keys come last, so that a truncated line fails the signature check.
    #[must_use]
    pub fn encode(&self) -> Zeroizing<String> {
        let parts: [&[u8]; 5] = [
            &[u8::from(self.read_only)],
            self.volume.as_bytes(),
            &self.key.seed[..],
            &self.cluster.0,
            &self.endorsement,
        ];
        encode(TOKEN_PREFIX, &Zeroizing::new(parts.concat()))
    }

    fn decode(text: &str) -> Option<Self> {
        let bytes = Zeroizing::new(BASE64.decode(text.strip_prefix(TOKEN_PREFIX)?).ok()?);
        let (rest, endorsement) = bytes.split_last_chunk::<64>()?;
        let (rest, cluster) = rest.split_last_chunk::<32>()?;
        let (rest, seed) = rest.split_last_chunk::<32>()?;
        let (flags, volume) = rest.split_first().filter(|(flags, _)| **flags <= 1)?;
        let seed = Zeroizing::new(*seed);
        let token = Self {
            volume: str::from_utf8(volume).ok()?.to_owned(),
            read_only: *flags == 1,
            key: Key { seed },
            cluster: PublicKey(*cluster),
            endorsement: *endorsement,
        };
        is_endorsed(token.public_key(), token.cluster, endorsement).then_some(token)
    }
}

/// The keys in a disk key file, the current one first. They have the form of secrets.
///
/// # Errors
/// When the file cannot be read, or has no valid key.
pub fn load_disk_keys(path: &Path) -> Result<Vec<DiskKey>, CredentialsError> {
    load("disk-key", path, parse_disk_keys)
}

/// As [`load_disk_keys`], for the content of a file. The error is its cause and fix.
///
/// # Errors
/// When it has no valid key.
pub fn parse_disk_keys(bytes: &[u8]) -> Result<Vec<DiskKey>, &'static str> {
    let text = decode(bytes)?;
    let parse = |line| check_secret(line).map(DiskKey::from_text);
    let keys: Vec<DiskKey> = lines(&text).map(parse).collect::<Result<_, _>>()?;
    match keys.is_empty() {
        true => Err("it is empty; create one with `polyfs secret new`"),
        false => Ok(keys),
    }
}

/// A key that exists only in this process's memory.
#[must_use]
pub fn random_disk_key() -> DiskKey {
    DiskKey::new(*Key::random().seed)
}

/// The cluster keys of a secret file: one, or two during a rotation.
pub(super) fn parse_secrets(bytes: &[u8]) -> Result<Vec<Key>, &'static str> {
    let text = decode(bytes)?;
    let parse = |line| check_secret(line).map(Key::derive);
    let keys: Vec<Key> = lines(&text).map(parse).collect::<Result<_, _>>()?;
    match keys.len() {
        0 => Err("it is empty; create one with `polyfs secret new`"),
        1 | 2 => Ok(keys),
        _ => Err("it has more than two lines; it must hold one secret, or two during a rotation"),
    }
}

fn check_secret(line: &str) -> Result<&str, &'static str> {
    let generated = line.strip_prefix(SECRET_PREFIX);
    if line.starts_with(TOKEN_PREFIX) {
        Err("it holds a token; pass it to `polyfs mount MOUNTPOINT --token-file FILE`")
    } else if generated.is_some_and(|random| random.len() != GENERATED_CHARS) {
        Err(
            "the secret is truncated or followed by other text; copy it again, on a line of its own",
        )
    } else if line.len() < SECRET_CHARS_MIN || !line.bytes().all(|byte| byte.is_ascii_graphic()) {
        Err(
            "a secret is at least 32 random ASCII characters without spaces; create one with `polyfs secret new`",
        )
    } else {
        Ok(line)
    }
}

pub(super) fn parse_token(bytes: &[u8]) -> Result<Token, &'static str> {
    const INVALID: &str =
        "it holds no complete token; copy the output of `polyfs token create VOLUME`";
    let text = decode(bytes)?;
    // A token is long, and mail programs and terminals wrap it.
    let joined = Zeroizing::new(lines(&text).collect::<String>());
    if joined.starts_with(SECRET_PREFIX) {
        return Err("it holds a cluster secret; pass it with --secret-file");
    }
    Token::decode(&joined).ok_or(INVALID)
}

/// Reads and parses a file.
pub(super) fn load<T>(
    kind: &'static str,
    path: &Path,
    parse: fn(&[u8]) -> Result<T, &'static str>,
) -> Result<T, CredentialsError> {
    let problem = match read(path) {
        Ok(bytes) => match parse(&bytes) {
            Ok(parsed) => return Ok(parsed),
            Err(problem) => problem.to_owned(),
        },
        Err(_) if is_credential(&path.to_string_lossy()) => {
            return Err(CredentialsError::NotAPath(kind));
        }
        Err(error) => error.to_string(),
    };
    Err(CredentialsError::File {
        kind,
        path: path.to_owned(),
        problem,
    })
}

fn is_credential(text: &str) -> bool {
    let rest = text.strip_prefix(SECRET_PREFIX);
    let rest = rest.or_else(|| text.strip_prefix(TOKEN_PREFIX));
    rest.is_some_and(|rest| rest.len() >= GENERATED_CHARS)
}

pub(super) fn read(path: &Path) -> io::Result<Zeroizing<Vec<u8>>> {
    // A blocking open would hang on a FIFO without a writer.
    let file = File::options()
        .read(true)
        .custom_flags(libc::O_NONBLOCK)
        .open(path)?;
    fcntl(&file, FcntlArg::F_SETFL(OFlag::empty()))?;
    let mut bytes = Zeroizing::new(Vec::with_capacity(1 << 10));
    file.take(FILE_BYTES_MAX as u64 + 1)
        .read_to_end(&mut bytes)?;
    if bytes.len() > FILE_BYTES_MAX {
        return Err(io::Error::other("it is larger than 16 KiB"));
    }
    Ok(bytes)
}
