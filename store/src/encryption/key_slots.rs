//! The two files that hold a store's key, wrapped by the operator's *disk key*.
//!
//! They are overwritten in place and in turn. That needs no free space, destroys the earlier content on most
//! filesystems, and leaves one of them valid after a power cut.

use crc_fast::crc32_iscsi;
use polyfs_cipher::WRAPPED_BYTES;
use thiserror::Error;

use super::{Key, StoreCipher};
use crate::disk::{Dir, Disk as _, DiskError, OpenMode};

const FILES: [&str; 2] = ["keyslot-0", "keyslot-1"];
const VERSION: u8 = 1;
const SUM_BYTES: usize = 4;
/// Far more than any version needs.
const FILE_BYTES_MAX: u64 = 4096;

/// Why an encrypted store cannot be opened.
#[derive(Clone, Debug, PartialEq, Eq, Error)]
pub enum KeyError {
    /// No disk key was given.
    #[error("it is encrypted; pass its key with --disk-key-file FILE")]
    Missing,
    /// None of the disk keys opens a slot.
    #[error(
        "it is encrypted with another key than that of --disk-key-file; after a change of keys, the file needs the old key as a second line until this node has started once"
    )]
    Wrong,
    /// No slot is intact.
    #[error(
        "it is encrypted, and both keyslot-0 and keyslot-1 are missing or damaged; put a copy of either back, or keep the directory and restart with an empty one to rebuild from the other nodes"
    )]
    SlotsLost,
    /// A slot has an unknown version.
    #[error("it was encrypted by a newer polyfs")]
    Newer,
    /// The disk failed.
    #[error("cannot use its key slots: {0}")]
    Disk(#[from] DiskError),
}

/// The content of one file.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Slot {
    /// The wrapped store key.
    Wrapped([u8; WRAPPED_BYTES]),
    /// A later version.
    Newer,
    /// The file is missing, torn or damaged.
    Invalid,
}

impl Slot {
    /// Reads a version, the wrapped key and their CRC32C.
    #[must_use]
    pub fn decode(bytes: &[u8]) -> Self {
        let record = bytes
            .split_last_chunk::<SUM_BYTES>()
            .filter(|(record, sum)| crc32_iscsi(record).to_le_bytes() == **sum);
        match record.and_then(|(record, _)| record.split_first()) {
            Some((&VERSION, key)) => key.try_into().map_or(Self::Invalid, Self::Wrapped),
            Some((version, _)) if *version > VERSION => Self::Newer,
            _ => Self::Invalid,
        }
    }

    fn read(dir: &impl Dir, name: &str) -> Result<Self, DiskError> {
        let file = match dir.open(name, buffered(false)) {
            Err(DiskError::NotFound(_)) => return Ok(Self::Invalid),
            opened => opened?,
        };
        let len = file.len()?.min(FILE_BYTES_MAX);
        let mut bytes = vec![0; usize::try_from(len).expect("it is small")];
        file.read_at(0, &mut bytes)?;
        Ok(Self::decode(&bytes))
    }
}

const fn buffered(create: bool) -> OpenMode {
    OpenMode {
        create,
        direct: false,
    }
}

/// Whether the directory has a slot, valid or not.
///
/// # Errors
/// When it cannot be listed.
pub fn exist(dir: &impl Dir) -> Result<bool, DiskError> {
    Ok(dir.list()?.iter().any(|name| FILES.contains(&&**name)))
}

/// Unwraps the store key with one of `keys`. Changes nothing.
///
/// # Errors
/// When no key opens a slot.
pub fn unlock(dir: &impl Dir, keys: &[Key]) -> Result<StoreCipher, KeyError> {
    if keys.is_empty() {
        return Err(KeyError::Missing);
    }
    let mut error = KeyError::SlotsLost;
    for name in FILES {
        match Slot::read(dir, name) {
            Ok(Slot::Wrapped(wrapped)) => match keys.iter().find_map(|it| it.unwrap(&wrapped)) {
                Some(key) => return Ok(StoreCipher::new(key)),
                None => error = KeyError::Wrong,
            },
            Ok(Slot::Newer) => return Err(KeyError::Newer),
            Err(failure) if error == KeyError::SlotsLost => error = failure.into(),
            Ok(Slot::Invalid) | Err(_) => {}
        }
    }
    Err(error)
}

/// Makes both slots hold the store's key, wrapped by the first of `keys`. Returns whether one had to change.
///
/// # Errors
/// When the disk fails. One of `keys` then still opens the store, if one did before.
///
/// # Panics
/// If there are no keys.
pub fn store(dir: &impl Dir, cipher: &StoreCipher, keys: &[Key]) -> Result<bool, DiskError> {
    let wrap = |key: &Key| key.wrap(cipher.key());
    let wrapped = wrap(keys.first().expect("a store is encrypted with a key"));
    let mut bytes = [&[VERSION], &wrapped[..]].concat();
    bytes.extend(crc32_iscsi(&bytes).to_le_bytes());
    let mut slots = FILES.map(|name| (name, Slot::read(dir, name).unwrap_or(Slot::Invalid)));
    // The slot that opens the store may be the only one, so it is overwritten last.
    slots.sort_by_key(|(_, slot)| keys.iter().any(|key| *slot == Slot::Wrapped(wrap(key))));
    if slots.iter().all(|it| it.1 == Slot::Wrapped(wrapped)) {
        // A killed process may have left them unsynced.
        return slots
            .iter()
            .try_for_each(|it| sync(dir, it.0))
            .map(|()| false);
    }
    if slots[1].1 != Slot::Invalid {
        sync(dir, slots[1].0)?;
    }
    for (name, _) in slots {
        let file = dir.open(name, buffered(true))?;
        file.write_at(0, &bytes)?;
        file.set_len(bytes.len() as u64)?;
        sync(dir, name)?;
    }
    Ok(true)
}

fn sync(dir: &impl Dir, name: &str) -> Result<(), DiskError> {
    dir.open(name, buffered(false))?.sync_data()?;
    dir.sync()
}
