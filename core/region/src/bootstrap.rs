//! The initial state of a region.

use polyfs_schema::attr::FileKind;
use polyfs_schema::command::{Descriptor, RegionRecord};
use polyfs_schema::ids::{Fence, VolumeId};
use polyfs_schema::kv::{Kv, KvError};
use polyfs_schema::place::{Ino, Salt};
use polyfs_schema::records::key;
use polyfs_schema::time::Timestamp;

use super::entry;
use super::inode::{self, Inode};
use super::record::{level, write};
use crate::numbers;

/// The initial root directory.
#[derive(Clone, Debug)]
pub struct Root {
    /// The inode number.
    pub ino: Ino,
    /// A random key for its name hashes.
    pub salt: Salt,
    /// Permission bits.
    pub mode: u16,
    /// The owner.
    pub uid: u32,
    /// The group.
    pub gid: u32,
    /// Its volume.
    pub volume: VolumeId,
    /// The creation time.
    pub time: Timestamp,
}

/// Writes a region's initial state, including the root directory if that is in its range.
///
/// # Errors
/// If the state cannot be accessed or is corrupt.
pub fn bootstrap(
    state: &mut dyn Kv,
    descriptor: &Descriptor,
    root: Option<&Root>,
) -> Result<(), KvError> {
    // Recovery rewrites the descriptor of an existing region, which keeps its level.
    let record = RegionRecord {
        level: level(state)?,
        descriptor: descriptor.clone(),
    };
    write(state, &key::descriptor(), &record)?;
    let Some(root) = root.filter(|root| descriptor.places.contains(root.ino.place())) else {
        return Ok(());
    };
    if descriptor.space != polyfs_schema::request::Space::Meta {
        return Ok(());
    }
    let inode = Inode {
        kind: FileKind::Directory,
        mode: root.mode,
        nlink: 2,
        uid: root.uid,
        gid: root.gid,
        rdev: 0,
        size: 0,
        mapped: 0,
        atime: root.time,
        mtime: root.time,
        ctime: root.time,
        btime: root.time,
        change: 1,
        content: 1,
        fence: Fence(0),
        volume: root.volume,
        salt: root.salt,
        parent: root.ino,
        cut: None,
        blocks: polyfs_schema::records::Blocks::Untracked,
    };
    inode::put(state, root.ino, &inode)?;
    entry::put_fragment(
        state,
        descriptor.places,
        root.ino,
        &entry::Fragment::of(&inode),
    )?;
    numbers::claim(state, root.ino)
}
