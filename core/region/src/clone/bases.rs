//! The stored origins of a cloned file's chunks. Like runs, they are keyed by their last chunk.

use alloc::vec::Vec;

use polyfs_schema::clone::{Base, Origin};
use polyfs_schema::ids::VolumeId;
use polyfs_schema::kv::{Kv, KvError, KvRead};
use polyfs_schema::place::Ino;
use polyfs_schema::records::key::{self, Kind};
use polyfs_schema::request::Run;
use polyfs_schema::stored::Stored as _;

use crate::{inode, runs};

/// The bases that hold chunk `from` or later ones, in order.
pub(crate) fn list(
    state: &dyn KvRead,
    ino: Ino,
    from: u64,
    limit: usize,
) -> Result<Vec<Base>, KvError> {
    let (_, end) = key::prefix(&key::of_inode(Kind::Base, ino));
    let pairs = state.scan(&key::base(ino, from), &end, limit)?;
    pairs
        .iter()
        .map(|(_, value)| Ok(Base::from_stored(value)?))
        .collect()
}

/// The origin of a chunk that a file borrows or once borrowed.
///
/// # Errors
/// If the state cannot be accessed or is corrupt.
pub fn origin(state: &dyn KvRead, ino: Ino, number: u64) -> Result<Option<Origin>, KvError> {
    Ok(list(state, ino, number, 1)?
        .pop()
        .filter(|base| base.first <= number)
        .map(|base| base.origin))
}

/// The same, if the file belongs to `volume` and still borrows the chunk.
pub(super) fn current_origin(
    state: &dyn KvRead,
    volume: VolumeId,
    ino: Ino,
    number: u64,
) -> Result<Option<Origin>, KvError> {
    let borrows = inode::get(state, ino)?.is_some_and(|inode| inode.volume == volume)
        && runs::list(state, ino, number, number.saturating_add(1), 1)?
            .iter()
            .any(Run::is_borrowed);
    Ok(origin(state, ino, number)?.filter(|_| borrows))
}

pub(crate) fn drop_all(state: &mut dyn Kv, ino: Ino) -> Result<(), KvError> {
    let (from, to) = key::prefix(&key::of_inode(Kind::Base, ino));
    state
        .scan(&from, &to, usize::MAX)?
        .iter()
        .try_for_each(|(key, _)| state.delete(key))
}
