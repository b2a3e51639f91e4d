//! A region: a contiguous range of places, one Raft group.
//!
//! Owns what a region's log entries do to its state: pure functions of state and entry, the same on every replica.
//! Deliberately knows no consensus: entries arrive in order, from whoever orders them.
//!
//! ```text
//!  command ─► checks (epoch, session, slot) ─┬─ names:   plan ─► steps ─► check all ─► effect all
//!                                            ├─ inodes:  attributes, xattrs, locks, content
//!                                            ├─ data:    chunks and their fences
//!                                            └─ txn:     intents, records, decisions
//! ```

mod acl;
mod apply;
mod attributes;
pub mod audit;
mod authorize;
mod blocks;
mod clock;
mod content;
pub mod cuts;
mod data;
mod entry;
mod fences;
pub mod garbage;
mod inode;
mod intent;
pub mod key;
pub mod kv;
pub mod leader;
pub(crate) mod lock;
pub mod map;
pub mod mem;
pub mod offline;
pub mod orphan;
mod plan;
pub mod query;
mod record;
mod runs;
pub mod session;
mod slot;
pub mod split;
mod step;
mod temporary;
mod touch;
pub mod txn;
mod volume;
mod xattr;

pub use crate::schema::command;
pub use apply::{apply, apply_at};
pub use authorize::restrict_assertion;
pub use lock::delegated_to;
pub use record::{descriptor, level, raise_level};
pub use session::is_over;
pub use volume::boundary::volume_of;
pub use volume::charge::inode_usage;

use crate::attr::FileKind;
use crate::ids::{Fence, VolumeId};
use crate::place::{Ino, Salt};
use crate::time::Timestamp;
use command::{Descriptor, RegionRecord};
use inode::Inode;
use kv::{Kv, KvError};
use record::write;

/// The version of the records that tests encode by hand.
#[cfg(test)]
const VERSION: u8 = 1;

/// The root directory of a volume, as it is founded.
#[derive(Clone, Debug)]
pub struct Root {
    /// Its number.
    pub ino: Ino,
    /// Drawn at random.
    pub salt: Salt,
    /// Permission bits.
    pub mode: u16,
    /// The user who founded.
    pub uid: u32,
    /// Their group.
    pub gid: u32,
    /// Its volume.
    pub volume: VolumeId,
    /// When.
    pub time: Timestamp,
}

/// Writes the first state of a region; with the root directory, if its place is here.
///
/// # Errors
/// As [`KvError`].
pub fn found(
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
    if descriptor.space != crate::request::Space::Meta {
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
        blocks: crate::schema::records::Blocks::Untracked,
    };
    inode::put(state, root.ino, &inode)?;
    entry::put_fragment(
        state,
        descriptor.places,
        root.ino,
        &entry::Fragment::of(&inode),
    )?;
    inode::claim_number(state, root.ino)
}
