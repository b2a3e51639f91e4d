//! The two files that hold a repository's key under its passphrase.

use std::io::ErrorKind;

use polyfs_briefcase::{Cipher, Passphrase};

use crate::error::{Error, Result};
use crate::store::{KEY_FILES, Store};

/// The start of a key file, with the version of the whole format.
const MAGIC: &[u8] = b"polyfs-backup 1\n";
/// log2 of scrypt's N: 128 MiB. The briefcase's 256 MiB would exceed what the rest of a backup needs.
const WORK_FACTOR: u8 = if cfg!(test) { 2 } else { 17 };

/// The content of a key file.
pub(crate) fn wrap(cipher: &Cipher, passphrase: &Passphrase) -> Result<Vec<u8>> {
    let file = cipher.key_file(MAGIC, passphrase, WORK_FACTOR);
    file.map_err(|cause| Error::Target("encrypt the key".into(), cause))
}

/// The key files as they are now.
pub(crate) struct KeyFiles {
    /// At least one. There are two different ones only during a change of the passphrase.
    pub(crate) intact: Vec<Vec<u8>>,
    /// The names of those that are damaged, missing or unreadable.
    pub(crate) bad: Vec<&'static str>,
}

impl KeyFiles {
    pub(crate) fn read(store: &Store) -> Result<Self> {
        let (mut intact, mut bad, mut has_magic) = (Vec::new(), Vec::new(), false);
        for name in KEY_FILES {
            match store.read(name) {
                Ok(Some(file))
                    if Cipher::is_intact(&file) && file.starts_with(b"polyfs-backup ") =>
                {
                    intact.push(file);
                    continue;
                }
                Err(Error::Unreadable(..)) => {}
                file => has_magic |= file?.is_some_and(|it| it.starts_with(MAGIC)),
            }
            bad.push(name);
        }
        intact.dedup();
        match (intact.is_empty(), has_magic) {
            (false, _) => Ok(Self { intact, bad }),
            (true, true) => Err(Error::KeyLost),
            (true, false) => Err(Error::NotARepository),
        }
    }

    /// The key, and the file that the passphrase opens.
    pub(crate) fn unlock(self, passphrase: &Passphrase) -> Result<(Cipher, Vec<u8>)> {
        for file in self.intact {
            match Cipher::unlock(MAGIC, &file, passphrase) {
                Ok(cipher) => return Ok((cipher, file)),
                Err(error) if error.kind() == ErrorKind::PermissionDenied => {}
                Err(_) => return Err(Error::NewerFormat),
            }
        }
        Err(Error::WrongPassphrase)
    }

    /// Replaces a bad file with the other.
    pub(crate) fn repair(&self, store: &Store) -> Result<()> {
        for name in &self.bad {
            if store.stat(name)?.is_some() {
                tracing::warn!(name, "replacing a damaged copy of the repository's key");
                store.replace(name, &self.intact[0])?;
            } else {
                store.create(name, &self.intact[0])?;
            }
        }
        Ok(())
    }
}
