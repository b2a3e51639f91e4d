//! Decides whether a data directory is encrypted, and unlocks it with this process's disk keys.

use std::path::Path;
use std::sync::OnceLock;

use anyhow::{Context as _, ensure};
use polyfs_raft::identity;
use polyfs_raft::store::STATE_FILE;
use polyfs_runtime_tokio::{DiskKey, ReadOnlyDir, TokioDir, random_disk_key};
use polyfs_store::disk::{Dir, DiskError};
use polyfs_store::encryption::StoreCipher;
use polyfs_store::encryption::key_slots;
pub use polyfs_store::encryption::key_slots::KeyError;

#[derive(Default)]
struct Settings {
    /// The current key first.
    keys: Vec<DiskKey>,
    allows_plain: bool,
}

static SETTINGS: OnceLock<Settings> = OnceLock::new();

/// Sets the keys of this process, once. With `allows_plain`, a node also starts on data that is not encrypted.
pub fn install(keys: Vec<DiskKey>, allows_plain: bool) {
    SETTINGS.get_or_init(|| Settings { keys, allows_plain });
}

/// The keys of this process, the current one first.
pub fn keys() -> &'static [DiskKey] {
    &settings().keys
}

fn settings() -> &'static Settings {
    SETTINGS.get_or_init(Settings::default)
}

/// Whether the directory holds an encrypted store, or the beginning of one.
pub fn is_encrypted(data: &Path) -> Result<bool, DiskError> {
    has_encrypted_store(&ReadOnlyDir::new(data))
}

fn has_encrypted_store(dir: &impl Dir) -> Result<bool, DiskError> {
    identity::is_encrypted(dir)?.map_or_else(|| key_slots::exist(dir), Ok)
}

/// The cipher of a stopped node's directory, if it is encrypted. Changes nothing.
pub fn unlock(data: &Path) -> Result<Option<StoreCipher>, KeyError> {
    let unlock = || key_slots::unlock(&ReadOnlyDir::new(data), &settings().keys);
    is_encrypted(data)?.then(unlock).transpose()
}

/// The cipher for a node that has locked `data`. Encrypts a new store, and applies a change of keys.
pub(crate) fn unlock_for_node(data: &Path) -> anyhow::Result<Option<StoreCipher>> {
    let (dir, Settings { keys, allows_plain }) = (TokioDir::open(data)?, settings());
    let is_new = !has_store(&dir)?;
    if !has_encrypted_store(&dir)? && (keys.is_empty() || !is_new) {
        ensure!(
            keys.is_empty() || *allows_plain,
            "it is not encrypted, and --disk-key-file encrypts only a new node. Replace this node with an empty one, as docs/guides/encryption.md describes, or add --allow-plain-disks"
        );
        if !keys.is_empty() {
            tracing::warn!(data = %data.display(), "the data directory is not encrypted; replace its node with an empty one");
        }
        return Ok(None);
    }
    let (cipher, is_created) = match key_slots::unlock(&dir, keys) {
        Err(KeyError::SlotsLost) if is_new => (StoreCipher::new(random_disk_key()), true),
        unlocked => (unlocked?, false),
    };
    match key_slots::store(&dir, &cipher, keys) {
        Ok(true) if !is_created => {
            tracing::warn!(data = %data.display(), "the data directory now opens with the first disk key only");
        }
        Err(error) if !is_new => {
            tracing::warn!(data = %data.display(), %error, "cannot write the key slots; keep every key in the key file");
        }
        stored => _ = stored.context("cannot write its key slots")?,
    }
    Ok(Some(cipher))
}

/// Whether anything is stored that a new key would make unreadable, or that would stay plain.
fn has_store(dir: &impl Dir) -> Result<bool, DiskError> {
    let is_of_store = |name: &String| {
        ["identity", STATE_FILE].contains(&name.as_str())
            || ["log-", "data-", "store-"]
                .iter()
                .any(|it| name.starts_with(it))
    };
    Ok(dir.list()?.iter().any(is_of_store))
}
