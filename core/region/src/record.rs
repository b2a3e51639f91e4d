//! Typed access to a region's records, including its descriptor and feature level.

use alloc::format;

use polyfs_schema::command::{Descriptor, RegionRecord};
use polyfs_schema::kv::{Kv, KvError, KvRead};
use polyfs_schema::level::{Level, Levels};
use polyfs_schema::records::key;
use polyfs_schema::stored::Stored;

/// The region's key space, range and epoch, as of the last applied entry.
///
/// # Errors
/// If the state cannot be read or has no descriptor.
pub fn descriptor(state: &dyn KvRead) -> Result<Descriptor, KvError> {
    read::<RegionRecord>(state, "descriptor", &key::descriptor())?
        .map(|record| record.descriptor)
        .ok_or_else(|| KvError::Corrupt("there is no descriptor".into()))
}

/// The highest feature level that an applied command carried. It is replicated, so apply may branch on it. Levels below
/// 4 are not recorded, and read as [`Level::FIRST`].
///
/// # Errors
/// If the state cannot be read.
pub fn level(state: &dyn KvRead) -> Result<Level, KvError> {
    let record = read::<RegionRecord>(state, "descriptor", &key::descriptor())?;
    Ok(record.map_or(Level::FIRST, |record| record.level))
}

/// Raises the region's level. A lower one is ignored: a new leader may not have learned of the latest raise.
///
/// # Errors
/// If the state cannot be read or written, or this build does not support the level.
pub fn raise_level(state: &mut dyn Kv, to: Level) -> Result<(), KvError> {
    if !polyfs_schema::legacy::is_recorded(to) || to <= level(state)? {
        return Ok(());
    }
    Levels::BUILD
        .with_older()
        .check(to)
        .map_err(|error| KvError::Failed(format!("{error}")))?;
    let record = RegionRecord {
        level: to,
        descriptor: descriptor(state)?,
    };
    state.put(&key::descriptor(), &record.to_stored())
}

/// Reads and decodes the value of a key. `what` names the key in errors.
pub(super) fn read<T: Stored>(
    state: &dyn KvRead,
    what: &'static str,
    key: &[u8],
) -> Result<Option<T>, KvError> {
    let value = state.get(key)?.map(|bytes| T::from_stored(&bytes));
    value
        .transpose()
        .map_err(|error| KvError::Corrupt(format!("{what}: {error}")))
}

/// Writes a value in the version that the region's level allows.
pub(super) fn write<T: Stored>(state: &mut dyn Kv, key: &[u8], value: &T) -> Result<(), KvError> {
    let bytes = match T::VERSION {
        1 => value.to_stored(),
        _ => value.encode_at(level(state)?),
    };
    state.put(key, &bytes)
}

#[cfg(test)]
mod tests;
