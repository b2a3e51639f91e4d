//! The briefcase's keys, and the files that hold them under the passphrase.

use std::io::{self, BufReader, ErrorKind, Read as _, Write as _};

use age::secrecy::ExposeSecret as _;
use age::stream::StreamReader;
use age::{DecryptError, Decryptor, Encryptor, pq, scrypt};
use unicode_normalization::UnicodeNormalization as _;
use zeroize::Zeroizing;

use crate::Passphrase;
use crate::medium::{Area, Medium, Source};

/// Two equal copies, because nothing can be read without the key.
pub(crate) const FILES: [&str; 2] = ["key", "key.bak"];
/// log2 of scrypt's N: 256 MiB and about a second. It is fixed, since the stick moves between machines.
pub(crate) const WORK_FACTOR: u8 = 18;
const WORK_FACTOR_MAX: u8 = 20;
const MAGIC: &[u8] = b"polyfs-briefcase 1\n";
const FILE_BYTES_MAX: u64 = 64 << 10;

/// Whether a directory holds a briefcase's key, and not just a file of the same name.
#[must_use]
pub fn is_briefcase(directory: &std::path::Path) -> bool {
    let paths = FILES.iter().map(|name| directory.join(name));
    paths
        .filter(|path| path.is_file())
        .flat_map(std::fs::File::open)
        .any(|mut file| {
            let mut start = [0; MAGIC.len()];
            file.read_exact(&mut start).is_ok() && start == MAGIC
        })
}

/// Decrypts any part of a file.
pub(crate) type Plaintext = StreamReader<BufReader<Box<dyn Source>>>;

pub(crate) struct Keys {
    identity: pq::Identity,
    recipient: pq::Recipient,
    /// age does not authenticate the writer, so keyed BLAKE3 does.
    pub(crate) manifest_mac: Zeroizing<[u8; 32]>,
    pub(crate) pack_mac: Zeroizing<[u8; 32]>,
}

impl Keys {
    pub(crate) fn generate() -> Self {
        Self::new(pq::Identity::generate())
    }

    fn new(identity: pq::Identity) -> Self {
        Self {
            manifest_mac: derive(&identity, "polyfs briefcase 1 manifest"),
            pack_mac: derive(&identity, "polyfs briefcase 1 pack"),
            recipient: identity.to_public(),
            identity,
        }
    }

    /// Returns the content of a key file.
    pub(crate) fn wrap(&self, passphrase: &Passphrase, work_factor: u8) -> io::Result<Vec<u8>> {
        self.wrap_as(MAGIC, passphrase, work_factor)
    }

    /// The same for the format whose key files start with `magic`.
    pub(crate) fn wrap_as(
        &self,
        magic: &[u8],
        passphrase: &Passphrase,
        work_factor: u8,
    ) -> io::Result<Vec<u8>> {
        let mut recipient = scrypt::Recipient::new(normalize(passphrase));
        recipient.set_work_factor(work_factor);
        let wrapped = age::encrypt(
            &recipient,
            self.identity.to_string().expose_secret().as_bytes(),
        );
        let mut file = [magic, &wrapped.map_err(io::Error::other)?].concat();
        file.extend(*blake3::hash(&file).as_bytes());
        Ok(file)
    }

    /// Opens an intact key file.
    pub(crate) fn unlock(magic: &[u8], file: &[u8], passphrase: &Passphrase) -> io::Result<Self> {
        let newer = || {
            io::Error::new(
                ErrorKind::Unsupported,
                "its format is newer than this program; upgrade PolyFS",
            )
        };
        let wrapped = payload(file)
            .and_then(|bytes| bytes.strip_prefix(magic))
            .ok_or_else(newer)?;
        let mut identity = scrypt::Identity::new(normalize(passphrase));
        identity.set_max_work_factor(WORK_FACTOR_MAX);
        let secret = Zeroizing::new(age::decrypt(&identity, wrapped).map_err(
            |error| match error {
                DecryptError::DecryptionFailed => {
                    io::Error::new(ErrorKind::PermissionDenied, "wrong passphrase")
                }
                _ => newer(),
            },
        )?);
        let identity = str::from_utf8(&secret)
            .ok()
            .and_then(|text| text.parse().ok());
        identity.map(Self::new).ok_or_else(newer)
    }

    pub(crate) fn derive(&self, context: &str) -> Zeroizing<[u8; 32]> {
        derive(&self.identity, context)
    }

    pub(crate) fn encrypt(&self, plaintext: &[u8]) -> io::Result<Vec<u8>> {
        let mut file = Vec::with_capacity(plaintext.len());
        self.encrypt_into(plaintext, &mut file).map(|()| file)
    }

    pub(crate) fn encrypt_into(&self, plaintext: &[u8], file: &mut Vec<u8>) -> io::Result<()> {
        let recipients = std::iter::once(&self.recipient as &dyn age::Recipient);
        let encryptor = Encryptor::with_recipients(recipients).map_err(io::Error::other)?;
        let mut writer = encryptor.wrap_output(file)?;
        writer.write_all(plaintext)?;
        writer.finish().map(drop)
    }

    pub(crate) fn decrypt(&self, ciphertext: &[u8]) -> io::Result<Vec<u8>> {
        age::decrypt(&self.identity, ciphertext).map_err(io_error)
    }

    pub(crate) fn reader(&self, source: Box<dyn Source>) -> io::Result<Plaintext> {
        let decryptor = Decryptor::new_buffered(BufReader::new(source)).map_err(io_error)?;
        decryptor
            .decrypt(std::iter::once(&self.identity as &dyn age::Identity))
            .map_err(io_error)
    }
}

fn derive(identity: &pq::Identity, context: &str) -> Zeroizing<[u8; 32]> {
    let secret = identity.to_string();
    Zeroizing::new(blake3::derive_key(
        context,
        secret.expose_secret().as_bytes(),
    ))
}

fn io_error(error: DecryptError) -> io::Error {
    match error {
        DecryptError::Io(error) => error,
        _ => ErrorKind::InvalidData.into(),
    }
}

/// Keyboards and editors differ in how they compose accents.
fn normalize(passphrase: &Passphrase) -> Passphrase {
    passphrase.expose_secret().nfc().collect::<String>().into()
}

/// Strips a key file's checksum, which distinguishes damage from a wrong passphrase.
pub(crate) fn payload(file: &[u8]) -> Option<&[u8]> {
    let (payload, checksum) = file.split_last_chunk::<32>()?;
    (blake3::hash(payload) == *checksum).then_some(payload)
}

/// The content of the key files.
pub(crate) struct KeyFiles {
    intact: Vec<u8>,
    /// The files that do not have it.
    pub(crate) damaged: Vec<&'static str>,
}

impl KeyFiles {
    pub(crate) fn unwritten(intact: Vec<u8>) -> Self {
        Self {
            intact,
            damaged: FILES.to_vec(),
        }
    }

    pub(crate) fn read(medium: &dyn Medium) -> io::Result<Self> {
        let (mut intact, mut damaged, mut failure) = (None, Vec::new(), None);
        for name in FILES {
            match medium.read(Area::Root, name, FILE_BYTES_MAX) {
                Ok(file) if payload(&file).is_some() => intact = intact.or(Some(file)),
                other => {
                    failure = other.err();
                    damaged.push(name);
                }
            }
        }
        let message = "key and key.bak are damaged; restore one from a copy of this briefcase";
        let intact = intact.ok_or_else(|| {
            failure.unwrap_or_else(|| io::Error::new(ErrorKind::InvalidData, message))
        })?;
        Ok(Self { intact, damaged })
    }

    pub(crate) fn unlock(&self, passphrase: &Passphrase) -> io::Result<Keys> {
        Keys::unlock(MAGIC, &self.intact, passphrase)
    }

    /// Writes the files that are damaged or missing.
    pub(crate) fn write(&self, medium: &dyn Medium) -> io::Result<()> {
        for name in &self.damaged {
            medium.remove(Area::Root, name)?;
            medium.create(Area::Root, name, &self.intact)?;
        }
        medium.sync(Area::Root)
    }
}
