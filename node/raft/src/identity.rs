//! The identity file, which is written before a node sends anything (P1).
//!
//! It holds the store ID, the boot number and, after a join, the cluster and node IDs. Each start increments the boot
//! number and syncs it. In an encrypted store its version has the highest bit set, so that releases without encryption
//! refuse the store as newer.

use polyfs_schema::codec::DecodeError;
use polyfs_schema::ids::{BootNumber, ClusterId, StoreId};
pub use polyfs_schema::node::StoreIdentity;
use polyfs_schema::stored::Stored;
use polyfs_store::disk::{Dir, DiskError};
use thiserror::Error;

use crate::checksummed_file;

/// Written before any other file of a data directory.
pub(crate) const FILE: &str = "identity";
/// Exists if the cluster has refused this store as a copy or a restored backup.
const DISOWNED: &str = "disowned";
/// Present when the cluster was recovered without this node.
const FENCED: &str = "fenced";
/// Present while `polyfs recover` changes the directory.
pub const RECOVERY_PLAN: &str = "recovery-plan";
/// Added to the version of an encrypted store's identity.
const ENCRYPTED: u8 = 0x80;

/// Why a store's identity cannot be used.
#[derive(Clone, Debug, PartialEq, Eq, Error)]
pub enum IdentityError {
    /// The disk failed.
    #[error("the identity file: {0}")]
    Disk(#[from] DiskError),
    /// The file is damaged.
    #[error(
        "the file identity is damaged ({0}); keep the directory, and restart with an empty one to rebuild from the other nodes, or restore a backup if there are none"
    )]
    Damaged(DecodeError),
    /// A newer release wrote the file.
    #[error("the data directory was written by a newer polyfs ({0})")]
    Newer(DecodeError),
    /// An earlier start was refused because the store has lost data. Each start increments the boot number, so a later
    /// one would appear current (P1).
    #[error(
        "an earlier start found that this data directory is a copy or a restored backup; move it away and start with an empty one"
    )]
    Disowned,
    /// The cluster was recovered without this node.
    #[error(
        "this node is fenced out: `polyfs recover` rebuilt its cluster without it. Copy any files you need with `polyfs salvage --data DIR --to OUT`, then start it with an empty data directory"
    )]
    Fenced,
    /// A recovery was interrupted.
    #[error("`polyfs recover` was interrupted on this data directory; run the same command again")]
    Recovering,
    /// The store is encrypted, and its directory was opened without the key.
    #[error("it is encrypted; pass its key with --disk-key-file FILE")]
    Encrypted,
    /// The store is plain, and its directory was opened with a key.
    #[error(
        "it has key slots, but is not encrypted; remove keyslot-0 and keyslot-1, which belong to another node"
    )]
    NotEncrypted,
}

impl From<DecodeError> for IdentityError {
    fn from(error: DecodeError) -> Self {
        match error {
            DecodeError::Newer { .. } => Self::Newer(error),
            DecodeError::Invalid(_) | DecodeError::Trailing(..) => Self::Damaged(error),
        }
    }
}

/// Reads the identity, or creates one in an empty directory. Increments the boot number durably.
///
/// # Errors
/// When the file is damaged, the disk fails, or the cluster has refused this store before.
pub fn start(
    dir: &impl Dir,
    draw: impl FnOnce() -> StoreId,
) -> Result<StoreIdentity, IdentityError> {
    check_encryption(dir)?;
    let names = dir.list()?;
    if names.iter().any(|name| name == RECOVERY_PLAN) {
        return Err(IdentityError::Recovering);
    }
    if names.iter().any(|name| name == FENCED) {
        return Err(IdentityError::Fenced);
    }
    if is_disowned(dir)? {
        return Err(IdentityError::Disowned);
    }
    let mut identity = read(dir)?.unwrap_or_else(|| unstarted(draw()));
    identity.boot = BootNumber(identity.boot.0 + 1);
    write(dir, &identity)?;
    Ok(identity)
}

/// The store's ID, before its first start if necessary.
///
/// # Errors
/// When the file is damaged, or the disk fails.
pub fn store_id(dir: &impl Dir, draw: StoreId) -> Result<StoreId, IdentityError> {
    match read(dir)? {
        Some(identity) => Ok(identity.store),
        None => write(dir, &unstarted(draw)).map(|()| draw),
    }
}

const fn unstarted(store: StoreId) -> StoreIdentity {
    StoreIdentity {
        store,
        boot: BootNumber(0),
        member: None,
    }
}

/// Whether [`disown`] has marked the store.
pub fn is_disowned(dir: &impl Dir) -> Result<bool, DiskError> {
    Ok(dir.list()?.iter().any(|name| name.starts_with(DISOWNED)))
}

/// Records that `successor` has replaced this store's cluster, so that it does not start again.
pub fn fence(dir: &impl Dir, successor: ClusterId) -> Result<(), DiskError> {
    checksummed_file::write(dir, FENCED, successor.to_string().as_bytes())
}

/// Lets a store start again after it took part in a recovery.
pub fn reinstate(dir: &impl Dir) -> Result<(), DiskError> {
    let mut marks = dir.list()?;
    marks.retain(|name| name.starts_with(DISOWNED) || name == FENCED);
    marks
        .iter()
        .try_for_each(|name| checksummed_file::remove(dir, name))
}

/// Reads the identity without changing it; `None` if there is no file.
pub fn read(dir: &impl Dir) -> Result<Option<StoreIdentity>, IdentityError> {
    let Some(bytes) = checksummed_file::read(dir, FILE)? else {
        return Ok(None);
    };
    let mut bytes = bytes?;
    if let Some(version) = bytes.first_mut() {
        *version &= !ENCRYPTED;
    }
    Ok(Some(Stored::from_stored(&bytes)?))
}

/// Whether the store is encrypted; `None` if its identity is missing or damaged.
///
/// # Errors
/// When the disk fails.
pub fn is_encrypted(dir: &impl Dir) -> Result<Option<bool>, DiskError> {
    let record = checksummed_file::read(dir, FILE)?.and_then(Result::ok);
    Ok(record.and_then(|it| Some(it.first()? & ENCRYPTED != 0)))
}

/// Checks that the directory was opened as the store was written. Otherwise every block would look damaged.
///
/// # Errors
/// If it was not, or the disk fails.
pub fn check_encryption(dir: &impl Dir) -> Result<(), IdentityError> {
    match (is_encrypted(dir)?, dir.is_encrypted()) {
        (Some(true), false) => Err(IdentityError::Encrypted),
        (Some(false), true) => Err(IdentityError::NotEncrypted),
        _ => Ok(()),
    }
}

/// Writes the identity durably.
///
/// # Errors
/// When the disk fails. The old identity then remains.
pub fn write(dir: &impl Dir, identity: &StoreIdentity) -> Result<(), IdentityError> {
    let mut record = identity.to_stored();
    if dir.is_encrypted() {
        record[0] |= ENCRYPTED;
    }
    checksummed_file::write(dir, FILE, &record)?;
    Ok(())
}

/// Durably marks the store as refused, so that no later start uses it.
///
/// # Errors
/// When the disk fails.
pub fn disown(dir: &impl Dir) -> Result<(), DiskError> {
    checksummed_file::write(dir, DISOWNED, b"")
}

#[cfg(test)]
mod tests {
    use super::*;
    use polyfs_memory_disk::MemoryDir;
    use polyfs_store::encryption::{Key, StoreCipher};

    /// P1: each start has a higher boot number, so after enough starts a restored store would pass for the current one.
    #[test]
    fn a_store_that_was_refused_never_starts_again() {
        let dir = MemoryDir::new(1);
        start(&dir, || StoreId(77)).expect("the disk works");
        disown(&dir).expect("the disk works");
        let dir = dir.restart(2);
        let started = start(&dir, || StoreId(78));
        assert_eq!(started, Err(IdentityError::Disowned));
    }

    #[test]
    fn an_encrypted_store_does_not_start_without_its_key_or_in_an_earlier_release() {
        let (dir, keyless) = (MemoryDir::new(1), MemoryDir::new(1));
        dir.encrypt(StoreCipher::new(Key::new([1; 32])));
        let identity = start(&dir, || StoreId(77)).expect("the disk works");
        keyless.put_image(FILE, dir.image(FILE));
        assert_eq!(
            start(&keyless, || StoreId(78)),
            Err(IdentityError::Encrypted)
        );
        assert_eq!(read(&keyless), Ok(Some(identity)));
        let record = checksummed_file::read(&keyless, FILE).unwrap().unwrap();
        let as_released = StoreIdentity::from_stored(&record.unwrap());
        assert!(matches!(as_released, Err(DecodeError::Newer { .. })));
    }

    #[test]
    fn each_start_counts_even_across_power_cuts() {
        let mut dir = MemoryDir::new(1);
        for boot in 1..20 {
            let identity = start(&dir, || StoreId(77)).expect("the disk works");
            assert_eq!(
                (identity.store, identity.boot),
                (StoreId(77), BootNumber(boot))
            );
            dir = dir.restart(boot);
        }
    }
}
