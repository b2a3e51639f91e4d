//! What clients and regions both know about directory leases and deferred changes (P12).

use alloc::vec;
use alloc::vec::Vec;

use super::*;
use crate::attr::FileKind;
use crate::footprint::EntryKey;
use crate::ids::Fence;
use crate::place::{Ino, NameHash, Place, Salt};
use crate::request::MetaOp;
use crate::vfs::RenameMode;

/// The most changes that one entry applies.
pub const CHANGES_MAX: usize = 256;
/// The most spare leases that one entry grants.
pub const SPARES_MAX: usize = 64;
/// The most leases that one entry grants ahead of their use.
pub const AHEAD_DIRS_MAX: usize = 32;
/// The most entries that those directories have together.
pub const AHEAD_ENTRIES_MAX: u64 = 512;
/// The inode numbers that a lease reserves.
pub const NUMBERS_PER_LEASE: u32 = 65_536;

impl DirLease {
    /// Whether other clients must recall the lease to use this inode of the holder's volume.
    #[must_use]
    pub fn covers(&self, ino: Ino) -> bool {
        ino.bucket() == self.dir.bucket()
    }

    /// Whether the inode has a reserved number. The holder then has its exclusive content lease too.
    #[must_use]
    pub fn created(&self, ino: Ino) -> bool {
        self.covers(ino) && (self.first..self.end).contains(&ino.number())
    }

    /// The inode of a new file with a reserved `number`. `salt` is the directory's.
    #[must_use]
    pub fn ino(&self, salt: Salt, name: &[u8], number: u32) -> Ino {
        Ino::new(NameHash::of(salt, name).place(self.dir), number)
    }
}

impl Change {
    /// A place in the region that applies it. No split cuts a leased bucket.
    #[must_use]
    pub const fn place(&self) -> Place {
        match self {
            Self::Make { dir, .. }
            | Self::Remove { dir, .. }
            | Self::Rename { dir, .. }
            | Self::Link { dir, .. } => dir.place(),
            Self::SetAttr { ino, .. } | Self::Content { ino, .. } => ino.place(),
        }
    }

    /// The entries that it changes.
    #[must_use]
    pub fn entries(&self) -> Vec<EntryKey<'_>> {
        let key = |dir: &Ino, salt: &Salt, name| EntryKey {
            dir: *dir,
            salt: *salt,
            name,
        };
        match self {
            Self::Make {
                dir, salt, name, ..
            }
            | Self::Remove {
                dir, salt, name, ..
            }
            | Self::Link {
                dir, salt, name, ..
            } => vec![key(dir, salt, name)],
            Self::Rename {
                dir,
                salt,
                name,
                to_dir,
                to_salt,
                to_name,
                ..
            } => vec![key(dir, salt, name), key(to_dir, to_salt, to_name)],
            Self::SetAttr { .. } | Self::Content { .. } => Vec::new(),
        }
    }

    /// The inodes that it creates or changes, apart from the directories of its entries.
    #[must_use]
    pub fn inodes(&self) -> Vec<Ino> {
        match self {
            Self::Make { ino, .. } | Self::SetAttr { ino, .. } | Self::Content { ino, .. } => {
                vec![*ino]
            }
            Self::Remove { victim: seen, .. } | Self::Link { target: seen, .. } => vec![seen.ino],
            Self::Rename { source, target, .. } => {
                target.iter().chain([source]).map(|seen| seen.ino).collect()
            }
        }
    }

    /// The ordinary operation with the same effect, except that the region chooses its time and a new file's number.
    #[must_use]
    #[rustfmt::skip]
    pub fn to_op(&self) -> MetaOp {
        match self.clone() {
            Self::Make { dir, salt, name, new, ino, new_salt } => {
                let home = (new.kind == FileKind::Directory).then_some((ino, new_salt));
                MetaOp::Make { dir, salt, name, new, home, exclusive: true, lease: None }
            }
            Self::Remove { dir, salt, name, victim } if victim.kind == FileKind::Directory => {
                MetaOp::RemoveDir { dir, salt, name, victim: Some(victim.ino) }
            }
            Self::Remove { dir, salt, name, .. } => MetaOp::Unlink { dir, salt, name },
            Self::Rename { dir, salt, name, source, to_dir, to_salt, to_name, target } => {
                MetaOp::Rename { dir, salt, name, source, to_dir, to_salt, to_name, target, mode: RenameMode::Replace }
            }
            Self::Link { dir, salt, name, target } => MetaOp::Link { dir, salt, name, target },
            Self::SetAttr { ino, set } => MetaOp::SetAttr { ino, set },
            Self::Content { ino, fence, change, effects } => {
                MetaOp::TrackedContent { ino, fence: fence.unwrap_or(Fence(u64::MAX)), change, effects }
            }
        }
    }
}
