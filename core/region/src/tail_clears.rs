//! Records the clearing of truncated tails in both key spaces, so that a recovery can tell whether a replica missed one (P15).
//!
//! A truncation leaves the rest of its chunk in place until the file grows. The client then clears that tail under a
//! serial, and reports the same serial to the file's region. A data replica with a lower serial still holds the truncated
//! bytes. No clocks are compared.

use alloc::vec::Vec;
use core::ops::Range;

use polyfs_schema::codec;
use polyfs_schema::ids::VolumeId;
use polyfs_schema::kv::{Kv, KvError, KvRead};
use polyfs_schema::limits::CHUNK_BYTES;
use polyfs_schema::place::Ino;
use polyfs_schema::records::key;
use polyfs_schema::request::ChunkName;
use polyfs_schema::snapshot::Era;

use super::snapshot::era;
use super::{record, runs};

const RECORD_NAME: &str = "tail clears";
const RECORD_VERSION: u8 = 1;
/// Beyond this many clears of one chunk, the oldest two are merged. A replica that has missed either then loses both ranges.
const CLEARS_MAX: usize = 8;

/// The offset in the chunk, the serial, and the era in which the file's region recorded it.
pub(crate) type Clear = (u32, u64, Era);

/// The chunk's version, and its clears. Offsets and serials both rise, because a clear supersedes those at or above its offset.
pub(crate) fn decode(value: &[u8]) -> Result<(u64, Vec<Clear>), KvError> {
    Ok(codec::decode_versioned(RECORD_NAME, RECORD_VERSION, value)?)
}

/// Records in a metadata region that a file's chunk was cleared from `size` on.
pub(crate) fn add(
    state: &mut dyn Kv,
    (ino, volume): (Ino, VolumeId),
    size: u64,
    serial: u64,
) -> Result<(), KvError> {
    let number = size / CHUNK_BYTES;
    let offset = u32::try_from(size % CHUNK_BYTES).expect("a chunk's offsets fit u32");
    let Some(run) = runs::list(state, ino, number, number + 1, 1)?.pop() else {
        return Ok(());
    };
    let key = key::tail_clears(ino, number);
    let mut clears = match state.get(&key)?.as_deref().map(decode).transpose()? {
        Some((version, clears)) if version == run.version => clears,
        Some(_) | None => Vec::new(),
    };
    clears.retain(|(earlier, ..)| *earlier < offset);
    clears.push((offset, serial, era::of(state, volume)?.era));
    if clears.len() > CLEARS_MAX {
        let (_, later_serial, _) = clears.remove(1);
        clears[0].1 = later_serial;
    }
    let value = codec::encode_versioned(RECORD_VERSION, &(run.version, clears));
    state.put(&key, &value)
}

/// Deletes a metadata region's records of these chunks of a file.
pub(crate) fn drop_range(state: &mut dyn Kv, ino: Ino, numbers: Range<u64>) -> Result<(), KvError> {
    let [from, to] = [numbers.start, numbers.end].map(|it| key::tail_clears(ino, it));
    let records = state.scan(&from, &to, usize::MAX)?;
    records.iter().try_for_each(|(key, _)| state.delete(key))
}

/// The highest serial that a data region has applied to a chunk.
pub(crate) fn last_applied(state: &dyn KvRead, chunk: &ChunkName) -> Result<Option<u64>, KvError> {
    record::read(state, "last tail clear", &key::last_tail_clear(chunk))
}

/// Records in a data region that a chunk has all clears up to `serial`.
pub(crate) fn set_applied(
    state: &mut dyn Kv,
    chunk: &ChunkName,
    serial: u64,
) -> Result<(), KvError> {
    if last_applied(state, chunk)? >= Some(serial) {
        return Ok(());
    }
    record::write(state, &key::last_tail_clear(chunk), &serial)
}

/// Deletes a data region's record of a chunk that is deleted.
pub(crate) fn drop_applied(state: &mut dyn Kv, chunk: &ChunkName) -> Result<(), KvError> {
    match last_applied(state, chunk)? {
        Some(_) => state.delete(&key::last_tail_clear(chunk)),
        None => Ok(()),
    }
}
