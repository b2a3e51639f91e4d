//! Inode records, inode numbers, and the attributes that clients see.
//!
//! `step`, `attributes` and `content` change inodes.

use alloc::string::ToString as _;

use polyfs_schema::attr::{Attr, FileKind, NewInode};
use polyfs_schema::ids::VolumeId;
use polyfs_schema::kv::{Kv, KvError, KvRead};
use polyfs_schema::place::{Bucket, Ino, Place, Places, Salt};
use polyfs_schema::planted;
pub(super) use polyfs_schema::records::Inode;
use polyfs_schema::records::key::{self, Kind};
use polyfs_schema::time::Timestamp;

use super::entry::{self};
use super::fences;
use super::record;

pub(super) fn get(state: &dyn KvRead, ino: Ino) -> Result<Option<Inode>, KvError> {
    record::read(state, "inode", &key::of_inode(Kind::Inode, ino))
}

/// A new inode. It starts with the latest fence, so it is never in doubt.
pub(super) fn create(
    state: &dyn KvRead,
    new: &NewInode,
    salt: Salt,
    (parent, volume): (Ino, VolumeId),
    time: Timestamp,
) -> Result<Inode, KvError> {
    let fence = fences::last(state)?;
    Ok(Inode {
        fence,
        ..Inode::new(new, salt, parent, volume, time)
    })
}

/// An inode that an earlier check has shown to exist.
pub(super) fn expect(state: &dyn KvRead, ino: Ino) -> Result<Inode, KvError> {
    get(state, ino)?.ok_or_else(|| KvError::Corrupt(alloc::format!("inode {ino:?} is missing")))
}

pub(super) fn put(state: &mut dyn Kv, ino: Ino, inode: &Inode) -> Result<(), KvError> {
    record::write(state, &key::of_inode(Kind::Inode, ino), inode)
}

pub(super) fn delete(state: &mut dyn Kv, ino: Ino) -> Result<(), KvError> {
    state.delete(&key::of_inode(Kind::Inode, ino))
}

/// The attributes of an inode in this region.
pub(super) fn attr(
    state: &dyn KvRead,
    places: Places,
    ino: Ino,
    inode: &Inode,
) -> Result<Attr, KvError> {
    let fragment = match inode.kind {
        FileKind::Directory => entry::fragment(state, places, ino)?,
        FileKind::Regular
        | FileKind::Symlink
        | FileKind::Fifo
        | FileKind::Socket
        | FileKind::CharDevice
        | FileKind::BlockDevice => None,
    };
    Ok(inode.attr(ino, fragment.as_ref()))
}

/// The next inode number at a place. Numbers are counted per bucket and never reused (P4). `None` if the bucket has none
/// left, which callers must check first: failing to claim one would stop every replica.
pub(super) fn next_number(state: &dyn KvRead, place: Place) -> Result<Option<Ino>, KvError> {
    let next = counter(state, place.bucket())?;
    Ok((next < u32::MAX).then(|| Ino::new(place, next)))
}

/// Marks the numbers up to that of `ino` as used in its bucket.
pub(super) fn claim_number(state: &mut dyn Kv, ino: Ino) -> Result<(), KvError> {
    if planted!("number_given_twice") {
        return Ok(());
    }
    let number = u32::try_from(ino.0 & 0xffff_ffff).expect("masked to 32 bits");
    let next = number.checked_add(1);
    let next =
        next.ok_or_else(|| KvError::Failed("a bucket has run out of inode numbers".to_string()))?;
    if counter(state, ino.bucket())? < next {
        record::write(state, &key::counter(ino.bucket()), &next)?;
    }
    Ok(())
}

pub(super) fn counter(state: &dyn KvRead, bucket: Bucket) -> Result<u32, KvError> {
    Ok(record::read(state, "counter", &key::counter(bucket))?.unwrap_or(1))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::mem::MemKv;

    #[test]
    fn an_exhausted_bucket_is_reported_before_a_claim_fails() {
        let mut state = MemKv::default();
        let place = Place::new(Bucket(5), 1);
        claim_number(&mut state, Ino::new(place, u32::MAX - 2)).expect("memory");
        let last = next_number(&state, place).expect("memory");
        let last = last.expect("one is left");
        claim_number(&mut state, last).expect("it may be claimed");
        assert_eq!(next_number(&state, place).expect("memory"), None);
    }
}
