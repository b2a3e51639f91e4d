//! The records of open tails in both key spaces (P17).
//!
//! While a file's tail is open, its inode may lack acknowledged appends. The last chunk's data region knows where they end.

use alloc::vec::Vec;

use polyfs_schema::attr::Attr;
use polyfs_schema::ids::SessionId;
use polyfs_schema::kv::{Kv, KvError, KvRead};
use polyfs_schema::limits::CHUNK_BYTES;
use polyfs_schema::open_tail::{TailEnd, TailId};
use polyfs_schema::place::Ino;
use polyfs_schema::records::OpenTail;
use polyfs_schema::records::key;
use polyfs_schema::request::ChunkName;
use polyfs_schema::stored::Stored as _;

use super::{record, runs};

/// A file's open tail, in a metadata region.
///
/// # Errors
/// If the state cannot be accessed or is corrupt.
pub fn get(state: &dyn KvRead, ino: Ino) -> Result<Option<OpenTail>, KvError> {
    record::read(state, "open tail", &key::open_tail(ino))
}

/// All open tails of a metadata region. There is at most one for each file that is being appended to.
pub(crate) fn list(state: &dyn KvRead) -> Result<Vec<OpenTail>, KvError> {
    let (from, to) = key::all_of(key::Kind::OpenTail);
    let records = state.scan(&from, &to, usize::MAX)?;
    let decoded = records.iter().map(|(_, it)| OpenTail::from_stored(it));
    Ok(decoded.collect::<Result<_, _>>()?)
}

/// The chunk in which a file of this size ends, if it is written and has space left.
pub(crate) fn last_chunk(
    state: &dyn KvRead,
    ino: Ino,
    size: u64,
) -> Result<Option<ChunkName>, KvError> {
    let number = size / CHUNK_BYTES;
    let run = runs::list(state, ino, number, number + 1, 1)?.pop();
    let run = run.filter(|it| it.written && !size.is_multiple_of(CHUNK_BYTES));
    Ok(run.map(|it| ChunkName {
        ino,
        version: it.version,
        number,
    }))
}

/// Records that a session has opened the tail of the file that now has these attributes.
pub(crate) fn open(state: &mut dyn Kv, session: SessionId, attr: &Attr) -> Result<(), KvError> {
    let chunk = last_chunk(state, attr.ino, attr.size)?.expect("the operation has checked it");
    let id = TailId {
        fence: attr.fence,
        change: attr.change,
    };
    let tail = OpenTail { id, session, chunk };
    record::write(state, &key::open_tail(attr.ino), &tail)
}

pub(crate) fn delete(state: &mut dyn Kv, ino: Ino) -> Result<(), KvError> {
    delete_if_present(state, &key::open_tail(ino))
}

/// Where the appends to a chunk end, in a data region.
///
/// # Errors
/// If the state cannot be accessed or is corrupt.
pub fn end(state: &dyn KvRead, chunk: &ChunkName) -> Result<Option<TailEnd>, KvError> {
    record::read(state, "tail end", &key::tail_end(chunk))
}

/// Records an append. A write below an earlier one of the same opening does not shorten the file.
pub(crate) fn advance_end(
    state: &mut dyn Kv,
    chunk: &ChunkName,
    mut new: TailEnd,
) -> Result<(), KvError> {
    match end(state, chunk)? {
        Some(old) if old.id > new.id => return Ok(()),
        Some(old) if old.id == new.id => {
            new.offset = new.offset.max(old.offset);
            new.mtime = new.mtime.max(old.mtime);
        }
        Some(_) | None => {}
    }
    record::write(state, &key::tail_end(chunk), &new)
}

pub(crate) fn delete_end(state: &mut dyn Kv, chunk: &ChunkName) -> Result<(), KvError> {
    delete_if_present(state, &key::tail_end(chunk))
}

/// Most files never have these records, and a deletion costs a row in the next checkpoint.
fn delete_if_present(state: &mut dyn Kv, key: &[u8]) -> Result<(), KvError> {
    match state.get(key)? {
        Some(_) => state.delete(key),
        None => Ok(()),
    }
}

#[cfg(test)]
mod tests;
