//! Inode records, and the attributes that clients see.
//!
//! `step`, `attributes` and `content` change inodes.

use polyfs_schema::attr::{Attr, FileKind, NewInode};
use polyfs_schema::ids::VolumeId;
use polyfs_schema::kv::{Kv, KvError, KvRead};
use polyfs_schema::place::{Ino, Places, Salt};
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
