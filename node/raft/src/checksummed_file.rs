//! Small checksummed files in a data directory, which are replaced atomically.
//!
//! A file holds a record and then its CRC32C. This format never changes. The record has its own version, so that a
//! newer file can be distinguished from a damaged one.

use crc_fast::crc32_iscsi;
use polyfs_schema::codec::DecodeError;
use polyfs_store::disk::{Dir, Disk, DiskError, OpenMode};
use polyfs_store::state::Reserve;

/// The length of the checksum at the end of a file.
pub const SUM_BYTES: usize = 4;
/// Far larger than any such file.
const FILE_BYTES_MAX: usize = 1 << 20;

/// Reads a file's record; `None` if the file does not exist.
///
/// # Errors
/// When the disk fails. The inner error describes a damaged file.
pub fn read(dir: &impl Dir, name: &str) -> Result<Option<Result<Vec<u8>, DecodeError>>, DiskError> {
    let mode = OpenMode {
        create: false,
        direct: false,
    };
    let file = match dir.open(name, mode) {
        Ok(file) => file,
        Err(DiskError::NotFound(_)) => return Ok(None),
        Err(error) => return Err(error),
    };
    let len = usize::try_from(file.len()?).unwrap_or(usize::MAX);
    if !(SUM_BYTES..=FILE_BYTES_MAX).contains(&len) {
        return Ok(Some(Err(DecodeError::Invalid(
            "record: its length is wrong",
        ))));
    }
    let mut bytes = vec![0; len];
    file.read_at(0, &mut bytes)?;
    let sum = bytes.split_off(len - SUM_BYTES);
    let sound = crc32_iscsi(&bytes).to_le_bytes()[..] == sum[..];
    Ok(Some(if sound {
        Ok(bytes)
    } else {
        Err(DecodeError::Invalid("record: checksum mismatch"))
    }))
}

/// Replaces a file durably.
///
/// # Errors
/// When the disk fails. The old identity then remains.
pub fn write(dir: &impl Dir, name: &str, record: &[u8]) -> Result<(), DiskError> {
    let new = format!("{name}.new");
    let mode = OpenMode {
        create: true,
        direct: false,
    };
    let mut bytes = record.to_vec();
    bytes.extend_from_slice(&crc32_iscsi(record).to_le_bytes());
    let file = dir.open(&new, mode)?;
    file.set_len(0)?;
    file.write_at(0, &bytes)?;
    file.sync_data()?;
    dir.rename(&new, name)?;
    dir.sync()
}

/// Writes such a file. While the disk is full, releases the reserve step by step and retries (P10); otherwise a full
/// disk would keep a node from starting.
///
/// # Errors
/// Those of `write`, which reports a full disk only when the reserve is used up, and failures of the disk.
pub fn with_reserve<D: Dir, T, E: From<DiskError> + PartialEq>(
    reserve: &Reserve<D>,
    mut write: impl FnMut() -> Result<T, E>,
) -> Result<T, E> {
    loop {
        match write() {
            Err(error) if error == E::from(DiskError::Full) && reserve.release_step()? => {}
            written => return written,
        }
    }
}

/// Removes a file durably, if it exists.
///
/// # Errors
/// When the disk fails.
pub fn remove(dir: &impl Dir, name: &str) -> Result<(), DiskError> {
    match dir.remove(name) {
        Ok(()) => dir.sync(),
        Err(DiskError::NotFound(_)) => Ok(()),
        Err(error) => Err(error),
    }
}
