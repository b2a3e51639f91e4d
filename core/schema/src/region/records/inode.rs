//! Creates and updates inode records and directory fragments, and derives attributes from them.

use super::{Blocks, Fragment, Inode};
use crate::attr::{self, Attr, FileKind, MODE_SGID, NewInode};
use crate::ids::{Fence, VolumeId};
use crate::limits::{BLOCK_BYTES, CHUNK_BYTES};
use crate::place::{Ino, Salt};
use crate::time::Timestamp;

impl Inode {
    pub fn new(new: &NewInode, salt: Salt, parent: Ino, volume: VolumeId, time: Timestamp) -> Self {
        let is_dir = new.kind == FileKind::Directory;
        Self {
            kind: new.kind,
            mode: new.mode,
            nlink: if is_dir { 2 } else { 1 },
            uid: new.uid,
            gid: new.gid,
            rdev: new.rdev,
            size: new.target.len() as u64,
            mapped: 0,
            atime: time,
            mtime: time,
            ctime: time,
            btime: time,
            change: 1,
            content: 1,
            fence: Fence(0),
            volume,
            salt,
            parent,
            cut: None,
            blocks: Blocks::Untracked,
        }
    }

    /// Records an overwrite whose time is reported only afterwards.
    pub fn overwritten(&mut self, time: Timestamp) {
        // An mtime set to the future with utimensat(2) lasts only until the next change.
        let ends = self.mtime > self.ctime && time > self.ctime;
        self.mtime = if ends { time } else { self.mtime.max(time) };
        // Keep a later ctime, as from a rename(2), which waits for no writer. Otherwise tar(1) would see a change.
        self.change += 1;
        self.ctime = self.ctime.max(time);
        self.drop_set_id();
    }

    /// Records a change at `time`. The ctime always increases, even if the clock is behind.
    pub fn touch(&mut self, time: Timestamp) {
        self.change += 1;
        self.ctime = if time > self.ctime {
            time
        } else {
            self.ctime.next()
        };
    }

    /// Set-id bits do not survive a change of content or owner.
    pub fn drop_set_id(&mut self) {
        self.mode = attr::without_set_id(self.kind, self.mode);
    }

    /// Bytes of storage. Inline content counts in sectors. Without a block count, the chunk map gives an estimate.
    pub fn allocated(&self) -> u64 {
        if let Blocks::Dense(count) | Blocks::Sparse(count) = self.blocks {
            let bytes = count.saturating_mul(BLOCK_BYTES);
            return match self.mapped {
                0 => bytes.min(self.size.next_multiple_of(512)),
                _ if self.blocks == Blocks::Sparse(0) => BLOCK_BYTES,
                _ => bytes,
            };
        }
        let mapped = self.mapped.saturating_mul(CHUNK_BYTES);
        match self.kind {
            FileKind::Regular if self.mapped == 0 => self.size.min(4096).next_multiple_of(512),
            FileKind::Regular => {
                let whole = self.size.div_ceil(CHUNK_BYTES);
                if self.mapped > whole {
                    mapped
                } else {
                    mapped.min(self.size.next_multiple_of(4096))
                }
            }
            FileKind::Directory => 4096,
            FileKind::Symlink
            | FileKind::Fifo
            | FileKind::Socket
            | FileKind::CharDevice
            | FileKind::BlockDevice => 0,
        }
    }

    /// The attributes that clients see. A directory's are merged with its fragment in this region.
    pub fn attr(&self, ino: Ino, fragment: Option<&Fragment>) -> Attr {
        Attr {
            ino,
            kind: self.kind,
            mode: self.mode,
            nlink: self.nlink,
            uid: self.uid,
            gid: self.gid,
            rdev: self.rdev,
            size: fragment.map_or(self.size, |fragment| fragment.entries),
            allocated: self.allocated(),
            atime: self.atime,
            // The fragment's mtime is set with the inode's, and by every entry change, even if it was in the future.
            mtime: fragment.map_or(self.mtime, |fragment| fragment.mtime),
            ctime: fragment.map_or(self.ctime, |fragment| self.ctime.max(fragment.ctime)),
            btime: self.btime,
            change: self.change,
            fence: self.fence,
            volume: self.volume,
            salt: self.salt,
            parent: self.parent,
        }
    }
}

impl Fragment {
    /// The fragment of a new directory.
    pub fn of(inode: &Inode) -> Self {
        let mut fragment = Self {
            mtime: inode.mtime,
            ctime: inode.ctime,
            entries: 0,
            volume: inode.volume,
            gid: None,
            default_acl: None,
        };
        fragment.inherit(inode);
        fragment
    }

    /// Copies from the directory's inode what new entries inherit.
    pub fn inherit(&mut self, inode: &Inode) {
        self.gid = (inode.mode & MODE_SGID != 0).then_some(inode.gid);
    }
}
